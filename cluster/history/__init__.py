"""Policies for prefixes, and the history of the keys under them.

policies.py keeps each node's copy of the policies, lease.py says when that copy is current, enforcement.py applies it
to writes, service.py reads and erases history, and cleaner.py deletes old entries. The entries are written by
cluster/transactions/history_transaction.py.
"""
