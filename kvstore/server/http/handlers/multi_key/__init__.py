"""Handles the requests for several keys: listings, prefix deletes, batches, transactions and shared calls."""
