"""The HTTP headers that clients and nodes exchange, with one module for each feature."""
