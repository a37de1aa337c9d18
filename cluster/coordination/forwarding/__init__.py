"""Takes a strong write from its coordinator to the key's primary, and moves that role between nodes."""
