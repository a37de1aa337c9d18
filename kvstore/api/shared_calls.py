"""The wire format of POST /v1/calls, which carries several concurrent calls of a client in one HTTP request."""

from __future__ import annotations

from msgspec import Struct

from kvstore.api.paths import APPEND, GETSET, INCR, KEYS, LOCKS, TOUCH, TXN

CALLS_MAX = 128
"""The most calls in one shared request."""
CALL_BODY_BYTES_MAX = 16 << 10
"""The largest body of a call in a shared request. A larger call is sent alone, so that it does not delay others."""
RESPONSE_BYTES_MAX = 64 << 10
"""The largest value that a node puts into a shared response. This limit bounds the memory that the response takes."""
SEND_ALONE = 0
"""The status of a read whose value exceeds RESPONSE_BYTES_MAX. The client repeats that read in a separate request."""
HEADERS = frozenset(
    {"Content-Type", "If-Match", "If-None-Match", "Idempotency-Key", "KV-Turn", "KV-Lock-Token", "KV-New-Token"}
    | {"traceparent", "tracestate"}
)
"""The headers that a call may have. It inherits Host and Authorization from the shared request."""
PATHS = {
    "GET": (KEYS,),
    "PUT": (KEYS, LOCKS),
    "DELETE": (KEYS, LOCKS),
    "POST": (INCR, APPEND, TOUCH, GETSET, TXN, LOCKS),
}
"""The path prefixes of the routes that a call in a shared request may use, by HTTP method."""


class Call(Struct, array_like=True, gc=False):
    """One HTTP request inside a shared request."""

    method: str
    target: str
    """The path and the query, percent-encoded."""
    headers: dict[str, str] = {}
    body: bytes = b""


class CallResponse(Struct, array_like=True, gc=False):
    """The response to one call of a shared request. Responses are sent one per line, in order of completion."""

    index: int
    """The position of the call in the shared request."""
    status: int
    headers: str
    """The response headers, as lines that each end with CRLF."""
    body: bytes


def may_share(method: str, target: str) -> bool:
    """Return True if a shared request may carry a call to this route. A lock request must also not ask to wait."""
    return target.startswith(PATHS.get(method, ()))
