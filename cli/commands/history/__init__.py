"""The `history` command.

`command.py` has its options, `render.py` prints entries and changes, and `diff.py` compares two values.
"""
