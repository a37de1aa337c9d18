"""Reads key ranges from a node's database in blocks, with SQLite doing the work for each row.

Start with scanner.py, which walks through a range piece by piece. pieces.py has the SQL that reads one piece,
columns.py concatenates its columns, and live_rows.py decodes and verifies its rows. summary_cache.py remembers the
summaries of pieces, summary_updates.py keeps them valid under writes, and preparation.py fills that cache when many
keys are deleted or given a TTL. storage/ranges.py defines the results. sizes.py lists only the sizes of rows.
"""
