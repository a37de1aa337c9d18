"""The `backup` command, which saves a consistent snapshot of a running cluster to a file.

Start reading at `command.py`. `save.py` writes single, rotating and periodic backups, and `check.py` verifies a backup
file. The file format is in `kvstore/tools/backup/`.
"""
