"""Durable storage for one node (sqlite/) and for the embedded file backend (shared_file/).

A storage engine stores the records, promises and metadata of one node. It makes no decisions: it writes what the Paxos
acceptor gives it, and returns only committed data. Every storage engine makes these guarantees:

- When `write` returns, the batch is on disk. It survives kill -9, and a power failure if the disk honours fsync.
- Batches are atomic and are written in the order of the calls. If the disk is full, nothing of the batch is written,
  and the write may be retried.
- A write that has not returned yet may or may not be on disk, but it is never partly there.
- After a failed commit the engine rejects all calls, because memory may no longer match the disk.
- A corrupt row is reported as CorruptState or as an error that names its key. It never looks like a missing key.

Start with record.py (the data) and engine.py (the interface and its errors). group_commit.py lets many requests share
one fsync. DESIGN.md explains the design, and tests/support/memory_engine.py implements the interface with dictionaries.

This file imports nothing, so that a client can use ballot.py and record.py without loading SQLite.
"""
