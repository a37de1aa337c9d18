"""The HTTP headers that clients and nodes exchange, with one module for each feature.

The modules are independent. Start with sessions.py.
"""
