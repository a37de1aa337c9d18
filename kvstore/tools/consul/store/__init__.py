"""Implements Consul's keys, sessions, locks and transactions with the calls of the kvstore client.

Start with entries.py for the stored form of a key, and then read operations.py and writer.py.
"""
