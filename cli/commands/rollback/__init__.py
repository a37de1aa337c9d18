"""The `rollback` command. `command.py` has its options, `prefix.py` plans for a prefix, and `writer.py` writes."""
