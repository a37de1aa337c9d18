"""Confines any backend to the names that start with a prefix. Start reading at store.py."""
