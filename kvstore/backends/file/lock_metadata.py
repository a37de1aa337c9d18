"""The metadata that a shared file stores next to the state of each lock: lease start times and the queue of waiters.

The start times let a new process take over from a dead holder without first observing a whole lease. Otherwise a
process that starts every minute and tries only once would never get the lock.

The queue makes the lock fair. Without it, a process that releases a lock and requests it again would nearly always win.

Mutual exclusion does not depend on the queue, or on start times being present. The lock is granted only if a permit is
free or a lease has expired, so lost metadata or a queue of dead waiters only costs time. Start times and heartbeats are
readings of one monotonic clock, and those from a different clock are discarded.
"""

from collections.abc import Mapping

import msgspec
from msgspec.structs import replace

from kvstore.cluster.model.locks.state import GrantId, LockState

HEARTBEAT_MS = 400
"""The interval at which a waiter records that it is still waiting."""
WAITER_TIMEOUT_MS = 1_500
"""A waiter without a heartbeat for this long has died or was suspended, and is removed from the queue."""


class QueuedWaiter(msgspec.Struct, frozen=True, array_like=True):
    """An entry in the queue of a lock."""

    token: bytes
    """The hash of the secret lock token with which the waiter will hold the lock."""
    owner: str
    heartbeat_ms: int


class LockMetadata(msgspec.Struct, frozen=True, array_like=True):
    """The lease start times and the queue of waiters of one lock in a shared file."""

    clock_id: str = ""
    """The id of the monotonic clock that the start times and heartbeats were read from."""
    lease_starts: tuple[tuple[int, int, int], ...] = ()
    """One tuple per lock holder: its fencing token, its number of renewals, and its lease's start in milliseconds."""
    queue: tuple[QueuedWaiter, ...] = ()
    """The waiters, in order of arrival."""
    changed_ms: int = 0
    """The Unix time of the last grant, renewal or release, or 0 if the row was stored without this field."""

    def lease_starts_ms(self) -> Mapping[GrantId, int]:
        """Return the start time of each lock holder's lease, keyed by its fencing token and number of renewals."""
        return {(fence, renewals): since_ms for fence, renewals, since_ms in self.lease_starts}

    def is_heartbeat_due(self, token: bytes, now_ms: int) -> bool:
        """Return True if the waiter with this lock token needs to record a heartbeat, or is not in the queue."""
        waiter = next((waiter for waiter in self.queue if waiter.token == token), None)
        return waiter is None or now_ms - waiter.heartbeat_ms >= HEARTBEAT_MS

    def position(self, token: bytes) -> int:
        """Return how many waiters are ahead of this lock token in the lock's queue. If it is not queued, all are."""
        return next((position for position, waiter in enumerate(self.queue) if waiter.token == token), len(self.queue))

    def with_grants(self, state: LockState, now_ms: int) -> LockMetadata:
        """Return a copy with lease start times for the lock's current holders.

        New or renewed leases start at `now_ms`.
        """
        known = self.lease_starts_ms()
        lease_starts = tuple((*grant.identity, known.get(grant.identity, now_ms)) for grant in state.grants)
        return replace(self, lease_starts=lease_starts)

    def with_heartbeat(self, token: bytes, owner: str, now_ms: int) -> LockMetadata:
        """Return the metadata with a waiter's heartbeat recorded. A new waiter joins the end of the queue."""
        if not self.is_heartbeat_due(token, now_ms):
            return self
        refreshed = QueuedWaiter(token, owner, now_ms)
        position = self.position(token)
        return replace(self, queue=(*self.queue[:position], refreshed, *self.queue[position + 1 :]))

    def without(self, token: bytes) -> LockMetadata:
        """Return the metadata with a waiter removed from the queue."""
        return replace(self, queue=tuple(waiter for waiter in self.queue if waiter.token != token))


encode_metadata = msgspec.msgpack.Encoder().encode
"""Encodes LockMetadata for storage in the lock's row of the SQLite file."""
_decoder = msgspec.msgpack.Decoder(LockMetadata)


def decode_metadata(encoded: bytes | None, clock_id: str, now_ms: int) -> LockMetadata:
    """Decode a lock's metadata and drop the waiters that have timed out.

    Times that come from another monotonic clock, as after a reboot, are discarded.
    """
    metadata = LockMetadata() if encoded is None else _decoder.decode(encoded)
    if metadata.clock_id != clock_id:
        return LockMetadata(clock_id, changed_ms=metadata.changed_ms)
    alive = tuple(waiter for waiter in metadata.queue if now_ms - waiter.heartbeat_ms <= WAITER_TIMEOUT_MS)
    return replace(metadata, queue=alive)
