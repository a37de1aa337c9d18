"""What a node tells of a request that is over."""

from __future__ import annotations

import msgspec

from kvstore.cluster.protocol.trace_messages import DelayCause, TraceSpan
from kvstore.cluster.tracing.attribution import TimeShare

HEADER = "KV-Trace"
"""With `true`, a request for a key is answered with its story."""
_DESCRIPTIONS = {
    DelayCause.DOOR: "waiting at the door of {}",
    DelayCause.STALL: "{} was paused or busy",
    DelayCause.DISK: "the disk of {}",
    DelayCause.NETWORK: "the network between {1} and {0}",
    DelayCause.SILENCE: "no answer from {}",
    DelayCause.PRIMARY: "at the primary {}",
    DelayCause.REPLICA: "at the replica {}",
    DelayCause.COORDINATOR: "at the coordinator {}",
}


class RequestTrace(msgspec.Struct, frozen=True):
    """Times are in milliseconds from when the request reached the node."""

    request_id: str
    consistency: str
    status: int
    took_ms: float
    spent: list[TimeShare]
    """All of took_ms, the largest part first."""
    span: TraceSpan


def describe_time_share(share: TimeShare) -> str:
    """Such as `the disk of n2`."""
    return _DESCRIPTIONS[share.cause].format(share.node, share.asked_by)
