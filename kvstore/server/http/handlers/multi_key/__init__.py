"""Handles the requests for several keys: listings, prefix deletes, batches, transactions and shared calls.

Start with batch.py, which parses a request with batch_parsing.py and builds its response with batch_results.py.
"""
