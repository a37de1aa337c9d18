"""The `restore` command, which loads a backup into a new, empty cluster.

Start reading at `command.py`. `run.py` verifies the backup files and sends their contents to the nodes.
"""
