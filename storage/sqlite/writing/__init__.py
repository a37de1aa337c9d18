"""The one connection that writes to a node's database.

Start with writer.py. startup.py creates or upgrades the database, statements.py builds the SQL of a transaction, and
checkpoints.py manages the write-ahead log. reserve.py and in_place_promises.py keep writes possible on a full disk.
"""
