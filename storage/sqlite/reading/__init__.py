"""The read-only connections to a node's database, and their queries.

Start with reader.py. read_connection.py wraps one aiosqlite connection, inline_reader.py looks up a few keys without a
thread, and purgeable.py finds the rows that garbage collection may delete. Key ranges are read in ../ranges.
"""
