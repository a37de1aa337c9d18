"""The HTTP server of a node, built on aiohttp's low-level server.

A request passes through these subpackages. Each one imports only from those that are listed after it.

- `handlers`: one module for each group of routes. `routes.py` maps methods and paths to the handlers.
- `connections`: listening sockets, connection limits and timeouts, and the fast path that bypasses aiohttp's parser.
- `pipeline`: the dispatcher, which runs the checks that all requests share, and the context of one request.
- `access`: the Host and Origin checks, authentication and authorization.
- `admission`: admission control, which rejects requests when the node is overloaded.
- `parsing`: turns the path, query, headers and body of a request into validated values.
- `responses`: responses, RFC 9457 problem documents and the KV-Receipt header.

Start reading at `server.py`, which puts the parts together, and continue with `pipeline/dispatcher.py`.
"""
