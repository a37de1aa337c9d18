"""The wire format of POST /v1/calls, with which a client bundles several concurrent API calls into one HTTP request."""

from typing import Annotated

from msgspec import Meta, Struct

from kvstore.api.operations import ATOMIC_PATHS
from kvstore.api.paths import KEYS, LOCKS, TXN

CALLS_MAX = 128
"""The most API calls that a client may bundle into one POST /v1/calls request."""
CALL_BODY_BYTES_MAX = 16 << 10
"""The largest body of an API call that a client bundles with other calls into one HTTP request.

A larger call is sent alone, so that it does not delay the others.
"""
RESPONSE_BYTES_MAX = 64 << 10
"""The largest value that a node returns for a read that was bundled with other API calls in POST /v1/calls.

The limit bounds the memory that the response takes.
"""
SEND_ALONE = 0
"""The status code for a read in POST /v1/calls whose value is too large to be bundled with other responses.

The client repeats that read in a separate HTTP request.
"""
HEADERS = frozenset(
    {"Content-Type", "If-Match", "If-None-Match", "Idempotency-Key", "KV-Turn", "KV-Lock-Token", "KV-New-Token"}
    | {"KV-Registration", "traceparent", "tracestate"}
)
"""The headers that an API call may have inside POST /v1/calls. Host and Authorization come from the outer request."""
PATHS = {
    "GET": (KEYS,),
    "PUT": (KEYS, LOCKS),
    "PATCH": (KEYS,),
    "DELETE": (KEYS, LOCKS),
    "POST": (*ATOMIC_PATHS, TXN, LOCKS),
}
"""The path prefixes of the API calls that may be bundled into POST /v1/calls, by HTTP method."""
TARGET_PATTERN = r"[A-Za-z0-9._~!$&'()*+,;=:@%/?-]{1,4000}"
"""Matches the percent-encoded path and query of an API call inside POST /v1/calls."""
HEADER_VALUE_PATTERN = r"[ -~]{0,1024}"
"""Matches the value of a header of an API call inside POST /v1/calls."""
_HEADERS_SCHEMA = {
    "propertyNames": {"enum": sorted(HEADERS)},
    "additionalProperties": {"type": "string", "pattern": f"^{HEADER_VALUE_PATTERN}$"},
}


class Call(Struct, array_like=True, gc=False):
    """One API call inside a POST /v1/calls request, which bundles several calls."""

    method: Annotated[str, Meta(extra_json_schema={"enum": list(PATHS)})]
    target: Annotated[str, Meta(extra_json_schema={"pattern": f"^{TARGET_PATTERN}$"})]
    """The path and the query, percent-encoded."""
    headers: Annotated[dict[str, str], Meta(extra_json_schema={"override": _HEADERS_SCHEMA})] = {}
    body: bytes = b""


class CallResponse(Struct, array_like=True, gc=False):
    """The response to one of the API calls in POST /v1/calls.

    Responses are sent one per line, in order of completion.
    """

    index: int
    """The index of the API call that this response belongs to, among the calls in the POST /v1/calls request."""
    status: int
    headers: str
    """The response headers, as lines that each end with CRLF."""
    body: bytes


def may_share(method: str, target: str) -> bool:
    """Return True if an API call to this route may be bundled with others into POST /v1/calls.

    The caller must also check that a lock request does not ask to wait.
    """
    return target.startswith(PATHS.get(method, ()))
