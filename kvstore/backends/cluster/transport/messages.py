"""The HTTP messages that all transports share: the encoding of a request, and the types of a response."""

import sys
from collections.abc import Mapping
from enum import Enum
from typing import Any
from urllib.parse import urlsplit

import msgspec

from kvstore.api.bodies.shared_calls import Call
from kvstore.api.headers.user_agent import USER_AGENT
from kvstore.errors import KvstoreError

READ_METHODS = frozenset({"GET", "HEAD"})


class NodeResponse(msgspec.Struct, frozen=True):
    """A complete HTTP response from a node."""

    status: int
    headers: Mapping[str, str]
    """The response headers. Their names are case-insensitive."""
    body: bytes
    endpoint: str

    def json(self) -> Any:
        """Decode the body as JSON. Raise ValueError if the body is not valid JSON."""
        try:
            return msgspec.json.decode(self.body)  # orjson would round a counter beyond 64 bits
        except (msgspec.DecodeError, RecursionError) as error:
            raise ValueError(str(error)) from None


class Pending(Enum):
    """The reason why a pipelined request has neither a response nor an error yet."""

    SLOW = "slow"
    """The request is still in progress."""
    NOT_SENT = "not sent"
    """The request had no effect, and the caller should send it with Connections.send() instead."""


ExchangeResult = NodeResponse | KvstoreError | Pending
"""The result of sending one request: a response, an error, or the reason why there is neither yet."""


def fixed_headers_for(endpoint: str) -> str:
    """Return the header lines that are the same in all requests to an endpoint."""
    return f"Host: {urlsplit(endpoint).netloc}\r\nUser-Agent: {USER_AGENT}\r\n"


def encode_request(call: Call, base_path: str, fixed_headers: str, credentials: Mapping[str, str]) -> bytes:
    """Encode an HTTP/1.1 request. The caller has checked that its target and headers need no escaping."""
    header_section = f"{call.method} {base_path}{call.target} HTTP/1.1\r\n{fixed_headers}"
    for name, value in ({**credentials, **call.headers} if credentials else call.headers).items():
        header_section += f"{name}: {value}\r\n"
    header_section += "\r\n" if call.method == "GET" else f"Content-Length: {len(call.body)}\r\n\r\n"
    return header_section.encode() + call.body


def trace_headers() -> dict[str, str]:
    """Return the `traceparent` and `tracestate` headers for the caller's OpenTelemetry span.

    If the application has not imported OpenTelemetry, return no headers and do not import it.
    """
    headers: dict[str, str] = {}
    if "opentelemetry.trace" in sys.modules:
        from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator  # noqa: PLC0415

        TraceContextTextMapPropagator().inject(headers)
    return headers
