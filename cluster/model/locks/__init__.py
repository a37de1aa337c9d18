"""The algorithms for locks, semaphores and votes, written against an abstract linearizable register.

The cluster and the file backend each provide their own register. Start with register.py for the interface, then read
state.py for what a lock stores and lock.py for how a lock is acquired, renewed and released.
"""
