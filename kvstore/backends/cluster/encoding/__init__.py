"""Converts between the types of the Python API and the HTTP API. The package does no I/O.

Start with requests.py and responses.py. operation_bodies.py encodes batches and transactions, and sessions.py adds
session guarantees to a request.
"""
