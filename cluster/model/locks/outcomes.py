"""The outcomes of lock requests. Lock requests fail in the same ways as writes (cluster/model/requests.py).

Outcome               Did the lock change?
LockGranted           Yes. The lock was acquired or renewed.
LockReleased          Yes.
LockBusy              No. Others hold the lock, and the wait timed out.
LockNotHeld           No. The token does not hold the lock.
ReplicasUnavailable   No.
NodeOverloaded        No.
NoDiskSpace           No.
Unknown               Possibly, now or later. A grant that reached no client is released.
"""

from collections.abc import Callable, Iterable
from typing import Protocol

import msgspec

from kvstore.cluster.model.locks.state import LockGrant
from kvstore.cluster.model.requests import NodeOverloaded, NoDiskSpace, ReplicasUnavailable, TimedOut, Unknown


class LockGranted(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=11):
    """Reports that the client holds the lock. The lease lasts `ttl_ms` from when the request was sent."""

    owner: str
    fence: int
    ttl_ms: int
    permits: int


class LockReleased(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=12):
    """Reports that the client held the lock and has released it."""

    fence: int
    """The fencing token of the released grant, or 0 if the node that released the grant could not determine it."""


class LockBusy(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=13):
    """Reports that the lock was not acquired because other clients hold it."""

    owner: str
    """The owner name of one of the lock's current holders."""
    retry_after_s: float
    """The seconds until the first of the current leases expires, unless it is renewed."""
    permits: int
    """The maximum number of clients that may hold the lock at once, as set by its current holders."""


class LockNotHeld(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=14):
    """Reports that the client does not hold the lock: it never did, it has released the lock, or its lease expired."""


class LockQueued(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=15):
    """Reports that the request is waiting in the lock manager's queue. Clients never see this outcome."""

    ticket: int
    """The waiter's number in the lock's queue. Lower numbers are served first, even if the queue moves to another node.
    """


class HolderStatus(msgspec.Struct, frozen=True, gc=False):
    """Describes one holder of a lock, without revealing its secret token."""

    owner: str
    fence: int
    ttl_ms: int
    left_s: float | None
    """The seconds left on the lease according to the lock manager, or None if the lock manager did not report them."""
    renewals: int = 0


class WaiterStatus(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Describes one client that is waiting for a lock."""

    owner: str
    node: str
    """The name of the node that the client is connected to."""
    since_ms: int
    """When the client started to wait, in Unix milliseconds."""


class LockStatus(msgspec.Struct, frozen=True, gc=False):
    """The current holders and waiters of a lock."""

    name: str
    fence: int
    """The highest fencing token that the lock has ever granted."""
    permits: int
    holders: tuple[HolderStatus, ...]
    """The current holders. The tuple is empty if the lock is free."""
    waiters: int
    waiting: tuple[WaiterStatus, ...] = ()
    """The clients at the front of the lock's queue, in order. The list may be shorter than the total count `waiters`.
    """


class LockList(msgspec.Struct, frozen=True, gc=False):
    """One page of the locks that are currently held, sorted by name in byte order."""

    locks: list[LockStatus]
    next_after: str | None
    """The `after` argument that fetches the next page, or None if this is the last page."""


class HolderIdentity(msgspec.Struct, frozen=True, gc=False):
    """The owner name and the fencing token of one holder of a lock."""

    owner: str
    fence: int


class BreakResult(msgspec.Struct, frozen=True, gc=False):
    """The result of a request to break a lock. The fields have the same names in the HTTP response."""

    fence: int
    """The highest fencing token that the lock has issued."""
    broken: tuple[HolderIdentity, ...]
    """The holders that the request removed."""
    holders: tuple[HolderIdentity, ...]
    """The holders that remain."""

    @classmethod
    def of(cls, fence: int, broken: Iterable[LockGrant], holders: Iterable[LockGrant]) -> BreakResult:
        """Build the result from stored grants, without their secret tokens."""
        return cls(
            fence,
            tuple(HolderIdentity(grant.owner, grant.fence) for grant in broken),
            tuple(HolderIdentity(grant.owner, grant.fence) for grant in holders),
        )


class WaiterConnection(Protocol):
    """The connection of a client that is waiting for a lock."""

    @property
    def is_connected(self) -> bool:
        """Return True if the connection is still open, as far as this node can tell."""

    def on_disconnect(self, callback: Callable[[], None]) -> None:
        """Call `callback` once when the connection closes, or immediately if it is already closed."""


LockFailure = ReplicasUnavailable | NodeOverloaded | NoDiskSpace | Unknown
AcquireOutcome = LockGranted | LockBusy | LockFailure
RenewOutcome = LockGranted | LockNotHeld | LockFailure
ReleaseOutcome = LockReleased | LockNotHeld | LockFailure
LockReadFailure = ReplicasUnavailable | NodeOverloaded | TimedOut
