"""Defines the trace that a node returns for a finished request, and describes the causes of its latency in words."""

import msgspec

from kvstore.cluster.protocol.messages.traces import DelayCause, TraceSpan
from kvstore.cluster.tracing.attribution import TimeShare

HEADER = "KV-Trace"
"""The request header that turns on tracing. If it is `true`, the response to a key request is the request's trace."""
_DESCRIPTIONS = {
    DelayCause.DOOR: "waiting to start on {}",
    DelayCause.STALL: "{} was paused or busy",
    DelayCause.DISK: "disk I/O on {}",
    DelayCause.NETWORK: "network between {1} and {0}",
    DelayCause.SILENCE: "no reply from {}",
    DelayCause.PRIMARY: "at the primary {}",
    DelayCause.REPLICA: "at the replica {}",
    DelayCause.COORDINATOR: "at the coordinator {}",
}


class RequestTrace(msgspec.Struct, frozen=True):
    """Shows where one request spent its time. All times are milliseconds since the request reached the node."""

    request_id: str
    consistency: str
    status: int
    took_ms: float
    spent: list[TimeShare]
    """The request's total time, broken down by cause and node, largest part first. The parts add up to `took_ms`."""
    span: TraceSpan


def describe_time_share(share: TimeShare) -> str:
    """Return a short phrase for one cause of a request's latency, such as `disk I/O on n2`."""
    return _DESCRIPTIONS[share.cause].format(share.node, share.asked_by)
