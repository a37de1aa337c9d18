"""Looks for damage in a folder that no node uses, and changes no byte of it."""
