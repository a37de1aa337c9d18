"""Assembles and runs one node.

Start with process.py, the entry point of `kvstore serve`, and node.py, which connects the components.
"""
