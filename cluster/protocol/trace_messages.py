"""What nodes tell one another afterwards of a request that was slow or traced: see cluster/tracing."""

from __future__ import annotations

from enum import StrEnum
from typing import ClassVar

import msgspec

FETCH_SPANS_TIMEOUT_S = 3.0
"""How long a coordinator waits for the others to tell their parts."""


class DelayCause(StrEnum):
    """What time is spent on."""

    DOOR = "door"
    """Before the request begins: it lies unread, its body is on its way, or its token is looked up."""
    STALL = "stall"
    """The process does not get to it: paused, short of CPU, or busy with others."""
    DISK = "disk"
    NETWORK = "network"
    SILENCE = "silence"
    """A node that was asked does not answer."""
    PRIMARY = "primary"
    """Its work, and the wait behind others at the same key."""
    REPLICA = "replica"
    COORDINATOR = "coordinator"


class TraceSpan(msgspec.Struct, frozen=True):
    """A stretch of a request's way."""

    what: str
    node: str
    cause: DelayCause
    """Of the time that none of the spans within it accounts for."""
    start_ms: float
    end_ms: float
    awaited: bool = True
    """Whether the span around it waited for it."""
    spans: tuple[TraceSpan, ...] = ()


class FetchSpansReply(msgspec.Struct, frozen=True, array_like=True, tag=80):
    """What it did, in milliseconds from when it read the request; None where it does not remember."""

    span: TraceSpan | None


class FetchSpans(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=80):
    """What did you do between my request of this number and your reply?"""

    reply_type: ClassVar[type] = FetchSpansReply
    requester: str
    number: int
    key: bytes | None
    as_primary: bool
    replied_s: float | None
    """By your clock, as the frame of the reply said; None where none has come."""
    took_s: float
    """How long I have waited."""
    budget_s: float
    """How long you may ask others."""
