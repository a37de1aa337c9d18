"""Handles the requests with which operators inspect and manage a cluster.

Each module serves one group of routes. Start with status.py.
"""
