"""The connection level of the HTTP server: accepts TCP connections and turns their bytes into requests.

`listening_sockets.py` accepts connections, and `listener.py` limits their number. Start reading at `connection.py`,
which gives each request either to the fast path (`header_cache.py`) or to aiohttp's parser.
"""
