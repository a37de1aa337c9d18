"""x"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from enum import Enum
from typing import Any

import msgspec

from kvstore.api.shared_calls import Call
from kvstore.errors import KvstoreError

READ_METHODS = frozenset({"GET", "HEAD"})


class NodeResponse(msgspec.Struct, frozen=True):
    """What a node answered."""

    status: int
    headers: Mapping[str, str]
    """Case-insensitive."""
    body: bytes
    endpoint: str
    """The node that answered."""

    def json(self) -> Any:
        """The body as JSON. Raises ValueError when it is none."""
        try:
            return msgspec.json.decode(self.body)  # orjson would round a counter beyond 64 bits
        except (msgspec.DecodeError, RecursionError) as error:
            raise ValueError(str(error)) from None


class Pending(Enum):
    """Why a request has no response."""

    SLOW = "slow"
    """The request is still in progress. Await `Exchange.result` again."""
    NOT_SENT = "not sent"
    """The request had no effect, and the caller should send it by other means."""


ExchangeResult = NodeResponse | KvstoreError | Pending
"""The result of sending one request: a response, an error, or the reason why there is neither yet."""


def encode_request(call: Call, host: str, credentials: Mapping[str, str]) -> bytes:
    """Encode an HTTP/1.1 request. The caller has checked that its target and headers need no escaping."""
    head = f"{call.method} {call.target} HTTP/1.1\r\nHost: {host}\r\nUser-Agent: kvstore-python\r\n"
    for name, value in ({**credentials, **call.headers} if credentials else call.headers).items():
        head += f"{name}: {value}\r\n"
    head += "\r\n" if call.method == "GET" else f"Content-Length: {len(call.body)}\r\n\r\n"
    return head.encode() + call.body


def trace_headers() -> dict[str, str]:
    """`traceparent` and `tracestate` of the caller's span. An application without OpenTelemetry does not import it."""
    headers: dict[str, str] = {}
    if "opentelemetry.trace" in sys.modules:
        from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator  # noqa: PLC0415

        TraceContextTextMapPropagator().inject(headers)
    return headers
