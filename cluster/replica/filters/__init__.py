"""The Bloom filters that save a replica disk reads for keys that are not in its cache."""
