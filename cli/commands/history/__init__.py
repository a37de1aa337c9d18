"""The `history` command.

`command.py` has its options, `key.py` shows the entries of a key, `diff.py` compares their values, and `prefix.py`
lists the changes under a prefix.
"""
