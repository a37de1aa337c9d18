"""The methods that read and write keys, as base classes of the asynchronous client and its sessions.

Start with keys.py, which has the methods for one key. atomic_operations.py adds counters and transactions, batches.py
handles many given keys, and prefixes.py handles all keys with a prefix. base.py has what these classes share.
"""
