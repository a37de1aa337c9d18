"""The connection level of the HTTP server: accepts TCP connections and turns their bytes into requests.

`listening_sockets.py` accepts connections, and `listener.py` limits their number. Start reading at `connection.py`,
which gives each request either to aiohttp's parser or, if its headers are cached (`header_cache.py`), to a faster path
that skips parsing.
"""
