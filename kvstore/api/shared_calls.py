"""The wire format of POST /v1/calls, in which concurrent calls of a client share one HTTP request."""

from __future__ import annotations

from msgspec import Struct

from kvstore.api.paths import APPEND, GETSET, INCR, KEYS, LOCKS, TOUCH, TXN

CALLS_MAX = 128
CALL_BODY_BYTES_MAX = 16 << 10
"""A larger call is sent alone, so that the others do not wait for its bytes."""
RESPONSE_BYTES_MAX = 64 << 10
"""A node does not put a larger value into a shared response. That bounds the memory that the response takes."""
SEND_ALONE = 0
"""The status of a read whose value is larger. The client repeats that read in a request of its own."""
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
"""The routes that a call may have, by method."""


class Call(Struct, array_like=True, gc=False):
    """One HTTP request inside a shared request."""

    method: str
    target: str
    """The path and the query, percent-encoded."""
    headers: dict[str, str] = {}
    body: bytes = b""


class CallResponse(Struct, array_like=True, gc=False):
    """The response to one call. Responses are sent one per line, in the order in which the calls end."""

    index: int
    status: int
    headers: str
    """Header lines, each ending with CRLF."""
    body: bytes


def may_share(method: str, target: str) -> bool:
    """Return True if a request to this route may be a call. A call for a lock must not ask to wait."""
    return target.startswith(PATHS.get(method, ()))
