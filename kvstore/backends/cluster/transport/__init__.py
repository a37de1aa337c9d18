"""Sends one HTTP request to one node, once. Retries and the choice of the node belong to the layers above.

Start with connections.py. There are three ways to send a request: pipeline.py is a small HTTP client for ordinary
requests, blocking.py sends from the thread of a synchronous caller, and aiohttp_session.py handles streams and unusual
requests. connection_errors.py describes the errors that all three raise.
"""
