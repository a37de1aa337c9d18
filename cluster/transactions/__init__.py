"""Multi-key transactions, single atomic operations, and writes that carry an idempotency key.

A transaction locks each key by writing an intent, a provisional record, to it. Start with transaction.py, which has the
commit protocol for one attempt. service.py is the entry point, and retries the attempts that attempts.py runs. group.py
lets transactions on distinct keys share a transaction record, and write_batcher.py combines those on the same keys into
one member of such a group. abandoned.py cleans up after failed coordinators. outcomes.py has the request and result
types.
"""
