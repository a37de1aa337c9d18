"""Multi-key transactions, single atomic operations, and writes that carry an idempotency key.

A transaction locks each key by writing an intent, a provisional record, to it. Start with transaction.py, which has the
commit protocol for one attempt. service.py is the entry point, which retries attempts. write_batcher.py lets
transactions on the same keys share a run, and abandoned.py cleans up after failed coordinators. outcomes.py has the
request and result types.
"""
