"""What nodes say to one another about locks. Part of messages.py.

Two nodes have a part in each wait (cluster/locks/): the desk, on the node that the client is connected to, and the
keeper, on the primary of the lock's key.

    desk to keeper      LockAcquire, LockStep, RegisterWaiters, LockWithdraw, InspectLocks
    keeper to desk      LockConfirm, LockOffer, CollectWaiters
"""

from __future__ import annotations

from typing import Annotated, ClassVar

import msgspec

from kvstore.cluster.model.locks.outcomes import (
    LockBusy,
    LockGranted,
    LockNotHeld,
    LockQueued,
    LockReleased,
    WaiterStatus,
)
from kvstore.cluster.model.locks.state import LockRequest
from kvstore.cluster.model.requests import NodeOverloaded, ReplicasUnavailable, Unknown

LockKey = Annotated[bytes, msgspec.Meta(min_length=1, max_length=1_024)]
LockStepOutcome = (
    LockGranted | LockReleased | LockBusy | LockNotHeld | LockQueued | ReplicasUnavailable | NodeOverloaded | Unknown
)


class WaiterEntry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Somebody who waits."""

    key: LockKey
    node_id: int
    """Of the node that the client is connected to."""
    number: int
    """By which that node knows it."""
    ticket: int
    """Its place in the line; 0 where no keeper has given it one yet."""
    request: LockRequest

    @property
    def sort_key(self) -> tuple[int, int, int]:
        """What the line is sorted by."""
        return self.ticket, self.node_id, self.number


# -- replies ---------------------------------------------------------------------------------------------------


class LockStepReply(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=41):
    """What became of a step."""

    outcome: LockStepOutcome


class LockQueueReply(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=42):
    """Those who wait stand in the line, at these places."""

    tickets: list[tuple[int, int]]
    """(number, stamp)"""


class LockWaiterReply(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=43):
    """Whether the client still waits, or was told."""

    yes: bool | None
    """None: nobody can say whether it was told, for an earlier run of this node knew it, or it was long ago."""


class CollectWaitersReply(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=44):
    """All who wait here for the locks of a partition."""

    waiting: list[WaiterEntry]


class InspectLocksReply(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=45):
    """In the order in which they were asked for: how many wait, and how long each grant still stands."""

    queues: list[tuple[int, list[tuple[int, float]]]]
    """(waiters, [(fence, seconds left)])"""
    first_waiters: list[list[WaiterStatus]] = []
    """Who stands first in each line; older nodes don't say."""


# -- requests --------------------------------------------------------------------------------------------------


class LockAcquire(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=41):
    """Grant the wish; if others hold the lock, put it in the line if it waits, and say so at once."""

    reply_type: ClassVar[type] = LockStepReply
    waiting: WaiterEntry
    waits: bool
    budget_ms: int
    """Milliseconds left when it was sent, for the attempt, not for the wait."""


class LockStep(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=42):
    """Renew what this token holds, or give it back."""

    reply_type: ClassVar[type] = LockStepReply
    key: LockKey
    token: bytes
    is_release: bool
    budget_ms: int


class RegisterWaiters(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=43):
    """These wait here for locks that you keep."""

    reply_type: ClassVar[type] = LockQueueReply
    waiting: list[WaiterEntry]


class LockWithdraw(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=44):
    """This one waits no longer."""

    reply_type: ClassVar[type] = LockQueueReply
    key: LockKey
    node_id: int
    number: int


class InspectLocks(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=45):
    """How long are the lines, and the leases? With the value of each lock's register, as it was just read."""

    reply_type: ClassVar[type] = InspectLocksReply
    locks: list[tuple[LockKey, bytes]]


class LockConfirm(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=46):
    """Does it still wait? Its turn may have come."""

    reply_type: ClassVar[type] = LockWaiterReply
    number: int


class LockOffer(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=47):
    """Its wish is granted: tell its client."""

    reply_type: ClassVar[type] = LockWaiterReply
    number: int
    granted: LockGranted


class CollectWaiters(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=48):
    """I keep the locks of this partition from now on: who waits for them with you?"""

    reply_type: ClassVar[type] = CollectWaitersReply
    partition: int


LockPeerRequest = (
    LockAcquire | LockStep | RegisterWaiters | LockWithdraw | InspectLocks | LockConfirm | LockOffer | CollectWaiters
)
LockPeerReply = LockStepReply | LockQueueReply | LockWaiterReply | CollectWaitersReply | InspectLocksReply
