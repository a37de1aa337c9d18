"""Handles the requests that read or write one key.

Start with kv.py, which handles gets, puts and deletes, and then read atomic_operations.py.
"""
