"""The `rollback` command.

`command.py` has its options. For a prefix, `prefix.py` talks to the user, `plan.py` holds the plan, and `writer.py`
applies it.
"""
