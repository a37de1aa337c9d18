"""The SQLite storage engine, which keeps a node's data in one database inside its data directory.

Start with engine.py, which connects the parts, and schema.py, which has the tables and queries. writing/ commits
transactions, reading/ runs queries, and ranges/ reads key ranges. rows.py and integrity.py encode rows and their
checksums. journals/ makes small writes cheaper. scrub.py and log_inspection.py detect corruption, and checking/
implements `kvstore check`. migrations.py converts older layouts. ../DESIGN.md explains the design.
"""
