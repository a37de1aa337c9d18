"""Builds HTTP responses.

Start reading at `response.py`, which serializes a response. `problems.py` has the RFC 9457 error documents,
`receipts.py` formats the KV-Receipt header, and `failures.py` maps a failed cluster operation to such an error.
"""
