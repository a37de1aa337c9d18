"""Parses and validates the parts of an HTTP request. Invalid input raises an error that becomes a 4xx response.

- The URL: `key_path.py` for the key or name in the path, and `parameters.py` for the query. Start reading there.
  `options.py` loads the table of query parameters.
- The headers: `conditions.py` for preconditions and fencing tokens, and `media_types.py` for content negotiation.
- The body: `bodies.py` reads it. `json_bodies.py`, `json_outline.py` and `lock_bodies.py` decode JSON.
- Bytes that are not an HTTP request at all: `malformed.py`.
"""
