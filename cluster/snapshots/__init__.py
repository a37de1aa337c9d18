"""Takes consistent snapshots of the whole cluster for backups, and restores a backup into an empty cluster.

Start with service.py, which takes and reads a snapshot. preimages.py is each replica's side of that protocol, and
restore.py writes a backup back. See docs/design/protocol.md#snapshots.
"""
