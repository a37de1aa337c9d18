"""Policies for prefixes, and the history of the keys under them.

policies.py keeps each node's copy of the policies, enforcement.py applies them to writes, and service.py reads and
removes history. The entries are written by cluster/transactions/history_transaction.py.
"""
