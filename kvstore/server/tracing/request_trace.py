"""What a node tells of a request that is over."""

from __future__ import annotations

import msgspec

from kvstore.cluster.protocol.trace_messages import Cause, Span
from kvstore.cluster.tracing.attribution import TimeShare

HEADER = "KV-Trace"
"""With `true`, a request for a key is answered with its story."""
_IN_WORDS = {
    Cause.DOOR: "waiting at the door of {}",
    Cause.STALL: "{} was paused or busy",
    Cause.DISK: "the disk of {}",
    Cause.NETWORK: "the network between {1} and {0}",
    Cause.SILENCE: "no answer from {}",
    Cause.PRIMARY: "at the primary {}",
    Cause.REPLICA: "at the replica {}",
    Cause.COORDINATOR: "at the coordinator {}",
}


class Story(msgspec.Struct, frozen=True):
    """Times are in milliseconds from when the request reached the node."""

    request_id: str
    consistency: str
    status: int
    took_ms: float
    spent: list[TimeShare]
    """All of took_ms, the largest part first."""
    span: Span


def in_words(share: TimeShare) -> str:
    """Such as `the disk of n2`."""
    return _IN_WORDS[share.cause].format(share.node, share.asked_by)
