"""The `history` command. `command.py` reads or erases the entries of a key, and `diff.py` compares their values."""
