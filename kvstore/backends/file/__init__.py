"""The file backend: a store in one SQLite file that several processes on the same host use at once.

Start with store.py. entries.py runs operations on keys inside a transaction, and transaction_runner.py schedules those
transactions. Locks and votes are in register.py, lock_metadata.py and lock_waiter.py, and sweeper.py removes what is no
longer needed. The SQL is in `kvstore.storage.shared_file`.
"""
