"""The messages between nodes for locks.

Two nodes take part when a client waits for a lock (the cluster.locks package). The *lock proxy* runs on the node that
the client is connected to. The *lock manager* runs on the primary of the lock's key.

    proxy to manager    LockAcquire, LockStep, RegisterWaiters, LockWithdraw, InspectLocks
    manager to proxy    LockConfirm, LockOffer, CollectWaiters
"""

from typing import Annotated

import msgspec

from kvstore.cluster.model.locks.leadership import Leadership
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
from kvstore.storage.ranges import KeyRange

LockKey = Annotated[bytes, msgspec.Meta(min_length=1, max_length=1_024)]
LockStepOutcome = (
    LockGranted | LockReleased | LockBusy | LockNotHeld | LockQueued | ReplicasUnavailable | NodeOverloaded | Unknown
)


class WaiterEntry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Describes a client that waits for a lock, in messages between the client's node and the node that manages the
    lock.
    """

    key: LockKey
    node_id: int
    """The id of the node that the client is connected to."""
    number: int
    """The id of the waiter on the node that the client is connected to."""
    ticket: int
    """The waiter's queue ticket, or 0 if no lock manager has assigned one yet. Lower tickets are served first."""
    request: LockRequest

    @property
    def sort_key(self) -> tuple[int, int, int]:
        """Return the key by which the lock's queue of waiters is sorted."""
        return self.ticket, self.node_id, self.number


# -- replies ---------------------------------------------------------------------------------------------------


class LockStepReply(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=41):
    """The lock manager's reply to LockAcquire and LockStep."""

    outcome: LockStepOutcome


class LockQueueReply(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=42):
    """The reply to RegisterWaiters and LockWithdraw: the lock manager has updated its queue of waiters."""

    tickets: list[tuple[int, int]]
    """The queue ticket of each registered waiter, as (waiter number, ticket) pairs."""


class LockWaiterReply(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=43):
    """The reply from a waiting client's node to the node that manages the lock."""

    yes: bool | None
    """For LockConfirm, whether the client is still waiting for the lock. For LockOffer, whether the client received the
    lock. None means that the client's node cannot tell, because it has restarted or the wait ended long ago.
    """


class CollectWaitersReply(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=44):
    """The reply to CollectWaiters: all clients on the replying node that wait for locks in the partition."""

    waiting: list[WaiterEntry]


class InspectLocksReply(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=45):
    """The reply to InspectLocks: the waiters and the remaining leases of each lock, in the order of the request."""

    queues: list[tuple[int, list[tuple[int, float]]]]
    """For each lock, the number of waiters and a (fencing token, seconds left on the lease) pair for each grant."""
    first_waiters: list[list[WaiterStatus]] = []
    """For each lock, the waiters at the front of its queue."""


# -- requests --------------------------------------------------------------------------------------------------


class LockAcquire(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=41):
    """Asks the lock manager to grant a lock.

    If the lock is busy and `waits` is set, the manager queues the request and replies immediately with LockQueued.
    """

    waiting: WaiterEntry
    waits: bool
    budget_ms: int
    """The time that was left for this attempt when the request was sent. It does not limit the wait in the queue."""
    witness_id: int | None = None
    """A replica near the sender, if the sender wants an EarlyReply."""
    more_witnesses: tuple[int, ...] = ()
    """Further such replicas, if a majority needs them."""


class LockStep(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=42):
    """Asks the node that manages a lock to renew or release it for the holder that the secret `token` identifies."""

    key: LockKey
    token: bytes
    is_release: bool
    budget_ms: int
    witness_id: int | None = None
    """A replica near the sender, if the sender wants an EarlyReply."""
    more_witnesses: tuple[int, ...] = ()
    """Further such replicas, if a majority needs them."""


class RegisterWaiters(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=43):
    """Tells the lock manager which clients on the sending node are waiting for its locks."""

    waiting: list[WaiterEntry]


class LockWithdraw(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=44):
    """Tells the lock manager that a client has stopped waiting for a lock."""

    key: LockKey
    node_id: int
    number: int


class InspectLocks(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=45):
    """Asks the node that manages some locks for their queue lengths and remaining lease times.

    Each lock's key comes with the lock's stored state, which the sender has just read.
    """

    locks: list[tuple[LockKey, bytes]]


class LockConfirm(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=46):
    """Asks a client's node whether the client is still waiting, before the lock is granted to that client."""

    number: int


class LockOffer(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=47):
    """Tells a waiting client's node that the client has been granted the lock, so that the node can respond to it."""

    number: int
    granted: LockGranted


class CollectWaiters(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=48):
    """Asks a node for its clients that wait for locks in a partition, so that a new lock manager can queue them."""

    partition: int


class ListHeldLocks(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=49):
    """Asks a replica for the first keys in a range that it knows as held locks."""

    keys: KeyRange
    limit: int


class HeldLockKeys(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=58):
    """The reply to ListHeldLocks, in key order."""

    keys: list[LockKey]


class ObserveElections(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=64):
    """Asks a member to send LeaderChanged for these locks to a node during the next few seconds."""

    node_id: int
    keys: list[LockKey]


class LeaderChanged(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=65):
    """Reports a committed change of an election's leader."""

    key: LockKey
    leadership: Leadership


class ElectionAck(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=66):
    """The reply to ObserveElections and LeaderChanged."""


LockPeerRequest = (
    LockAcquire
    | LockStep
    | RegisterWaiters
    | LockWithdraw
    | InspectLocks
    | LockConfirm
    | LockOffer
    | CollectWaiters
    | ListHeldLocks
    | ObserveElections
    | LeaderChanged
)
LockPeerReply = (
    LockStepReply
    | LockQueueReply
    | LockWaiterReply
    | CollectWaitersReply
    | InspectLocksReply
    | HeldLockKeys
    | ElectionAck
)
