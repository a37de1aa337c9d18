"""Sends one HTTP request to one node, once. Retries and the choice of the node belong to the layers above.

Start with connections.py. Requests to nodes use a small HTTP client (small_client.py), which pipeline.py implements for
an event loop and blocking.py for the thread of a synchronous caller. aiohttp_session.py handles streams and etcd.
connecting.py opens the connections of the small client, and known_addresses.py resolves host names for all of them.
connection_errors.py describes the errors that they raise.
"""
