"""The storage behind `kvstore.open()`: one SQLite file that several processes on a host can use at the same time.

`SharedFile.write(work)` runs a function inside a transaction under SQLite's own locks, so no other process writes
between its first read and its commit. The meaning of the stored entries and registers is defined in
kvstore/backends/file. This package guarantees:

- When `write` returns, the changes are on disk. If it raises, nothing was changed, except that after CommitFailed the
  outcome is unknown.
- A corrupt row raises EntryCorrupt. It never looks like a missing key.
- Another program's file, or a file with a newer schema, is rejected before anything in it is changed.

Start with file.py, then transaction.py and schema.py. direct.py speeds up reads and group_commit.py speeds up writes.
storage/DESIGN.md explains why the file has no write-ahead log.
"""
