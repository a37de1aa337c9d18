"""Takes snapshots of the whole cluster for backups and of key ranges for listings, and restores a backup.

Start with service.py, which takes and reads a snapshot. preimages.py is each replica's side of that protocol, and
restore.py writes a backup back. See docs/design/protocol.md#snapshots.

listings.py takes the snapshot of a listing, and marks.py is each replica's side of it. Both kinds of snapshot save and
read their old records in open_snapshots.py.
"""
