"""Enforces the quotas of prefixes on a cluster. cluster/model/quotas.py says what counts.

tally.py counts what this node's replica holds, and ledger.py combines the counts of all members with the writes that
this node has admitted since. guard.py admits or refuses a request, whose growth forecast.py predicts.
"""
