"""Journals that let a transaction append one entry instead of updating many rows.

Start with state_journal.py, which defers the writing of record rows. journal_slots.py stores its entries in reusable
rows, replay.py replays them at startup, and flusher.py runs the transactions that copy them to the records table.
leaf_sums.py is a similar journal for the hash tree leaves.
"""
