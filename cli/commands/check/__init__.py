"""The `check` command, which looks for corruption in the data directory of a stopped node and suggests a remedy.

Start reading at `command.py`. It calls `diagnosis.py` (what is corrupt), `other_replicas.py` (what the other members
still have), `advice.py` (what to do) and `render.py` (the report), in that order.
"""
