"""`check`: what is damaged in a stopped node's folder, what the others have, and what to do."""
