"""The client's locks, semaphores and elections.

Start with async_locks.py, which sync_locks.py wraps for code without `await`. lease_holder.py acquires and releases the
lease behind a lock, and lease_renewer.py renews that lease in the background.
"""
