"""The messages that collect the spans of a slow or traced request from other nodes (the cluster.tracing package)."""

from enum import StrEnum

import msgspec

FETCH_SPANS_TIMEOUT_S = 3.0
"""How long a coordinator waits for other nodes to send their spans of a trace."""


class DelayCause(StrEnum):
    """The category to which a trace attributes part of a request's latency. The values are part of the HTTP API."""

    DOOR = "door"
    """Time before the request starts: it is waiting to be read, its body is arriving, or its access token is being
    checked.
    """
    STALL = "stall"
    """Time in which the process did not run the request, because it was paused, short of CPU or busy with other work.
    """
    DISK = "disk"
    NETWORK = "network"
    SILENCE = "silence"
    """Time spent waiting for a node that did not reply."""
    PRIMARY = "primary"
    """Time spent on the key's primary, including the wait behind other writes to the same key."""
    REPLICA = "replica"
    COORDINATOR = "coordinator"


class TraceSpan(msgspec.Struct, frozen=True):
    """One timed step in the trace of a request. The field names are part of the HTTP API."""

    what: str
    """A short description of what happened during this span of the trace."""
    node: str
    cause: DelayCause
    """The cause of delay, such as disk or network, to which this span's time is attributed, apart from its child spans.
    """
    start_ms: float
    end_ms: float
    awaited: bool = True
    """True if the parent span waited for this span to finish."""
    spans: tuple[TraceSpan, ...] = ()


class FetchSpansReply(msgspec.Struct, frozen=True, array_like=True, tag=80):
    """The reply to FetchSpans. `span` is None if the node has no record of the request.

    The times are in milliseconds since the node read the request.
    """

    span: TraceSpan | None


class FetchSpans(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=80):
    """Asks a peer for the trace spans that it recorded while it handled the earlier request with this number."""

    requester: str
    number: int
    key: bytes | None
    as_primary: bool
    replied_s: float | None
    """The time, by the peer's clock, at which the peer replied to the traced request, or None if no reply has arrived.
    """
    took_s: float
    """How long the requester waited for the reply."""
    budget_s: float
    """How long the peer may spend on collecting spans from further nodes."""
