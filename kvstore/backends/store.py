"""Store: what the client needs of whatever keeps the data, written by its consumer.

    message passing   client/over_http: the nodes of a cluster, over HTTP
    shared memory     kvstore/embedded: a file that several processes of a host have open
    an engine         kvstore/engines: etcd, or another existing store

Everything that is the same for all (lock objects that renew themselves, comparing values, walking a listing, the
client without `await`) stands above this interface, and is written once: `AsyncClient(store)` (client/asynchronous.py)
and `Client(store)` (client/facade.py). A store is made without an event loop; open() is where it meets its own.

All methods belong to one event loop. Each call has one deadline, `timeout_s` seconds from when it is made; None is the
store's own. Operations come as client/arguments.py has checked them. What they raise is a KvstoreError; ValueError and
TypeError for arguments that no store could take.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextvars import ContextVar
from typing import Any, Protocol

from msgspec import Struct, UnsetType

from kvstore import values
from kvstore.api.sessions import Versions
from kvstore.backends.events import EventBatch
from kvstore.errors import KvstoreError, NoNodeReachable, OutcomeUnknown, Unavailable

BatchResults = list[values.Value | values.Written | KvstoreError | None]
"""Of a batch: one for each operation, in order."""
PageCount = tuple[int, str | None]
"""How many keys, and behind which the next part begins; None after the last."""

TIMEOUT_S = 5.0
"""One call's deadline, unless it says otherwise."""
WAIT_S_MAX = 600.0
"""The longest wait that a node accepts in one request, and the default wait of a lock."""
TEMPORARY_ERRORS = (Unavailable, NoNodeReachable, OutcomeUnknown)
"""The errors of an outage: the same lock operation may succeed later."""
CALLER: ContextVar[object] = ContextVar("caller", default=None)
"""The thread that waits for the call; None where the task that makes it is the caller."""


class CallOptions(Struct, frozen=True):
    """How much agreement a call pays for, and how long it may take; None is the store's own."""

    consistency: values.Consistency | None = None
    r: values.Count | None = None
    w: values.Count | None = None
    timeout_s: float | None = None
    idempotency_key: str | None = None
    """The caller's own name for a write."""
    at_least: str | None = None
    newer_than: str | None = None
    """Versions, of a read: nothing older is shown; nothing is shown unless it is newer."""
    session: Versions | None = None
    """A store whose reads can fall behind keeps up with these, and adds what the call writes or sees."""


class Store(Protocol):
    """Where the data is."""

    timeout_s: float
    """The deadline of calls that name none."""

    async def open(self) -> None:
        """Called before the first of the other calls, on the loop that they will run on.

        Anew for another loop, where the one before has ended or is a parent process's: nothing that belonged to that
        may be used or waited for.
        """
        ...

    async def close(self) -> None:
        """Called after the last; once. Locks that are held are not released: their leases end by themselves."""
        ...

    async def read(self, operation: values.Get, options: CallOptions) -> values.Value | None:
        """The value; None where there is none."""
        ...

    async def write(self, operation: values.Put | values.Delete, options: CallOptions) -> values.Written:
        """Puts or deletes; deleting what is not there succeeds."""
        ...

    async def exists(self, key: str, options: CallOptions) -> bool:
        """Whether it has a value, which is not fetched."""
        ...

    async def edit(self, operation: values.Edit, options: CallOptions) -> Any:
        """Of Incr the sum, of Append a Written, of Touch True, of GetSet the Value that was there or None."""
        ...

    async def txn(
        self, compare: Sequence[values.Compare], steps: Sequence[values.Step], options: CallOptions
    ) -> list[Any]:
        """All or nothing; each result is what read(), write() or edit() gives. Raises ConditionFailed, with its key."""
        ...

    async def count_page(self, prefix: str, after: str | None, options: CallOptions) -> PageCount:
        """Counts a page of the keys with this prefix."""
        ...

    async def delete_page(self, prefix: str, after: str | None, options: CallOptions) -> PageCount:
        """Deletes a page of the keys with this prefix."""
        ...

    async def page(
        self, prefix: str, after: str | None, limit: int, options: CallOptions, *, with_values: bool
    ) -> values.Page:
        """A part of the keys with this prefix, in byte order, those behind `after`; limit: 1 to 1,000 of them."""
        ...

    def changes(self, prefix: str, after: str | None, *, with_values: bool) -> AsyncGenerator[EventBatch]:
        """What happens to the keys with this prefix behind that id, or from the first news on, which comes at once.

        It has no end. An event may come again, or be older than what was read meanwhile. During an outage, the store
        keeps retrying and yields news with an `error` after each failed attempt.
        """
        ...

    async def batch(self, operations: Sequence[values.Operation], options: CallOptions) -> BatchResults:
        """One result for each, in order: what was refused is an error in the list and leaves the rest alone.

        Those on one key take effect in the order they stand in. Raises where nothing is known of any of them.
        """
        ...

    async def acquire(
        self, name: str, *, owner: str, ttl_s: float, wait_s: float, permits: int, timeout_s: float | None
    ) -> values.Lease:
        """Acquire the lock. Raise LockHeld if others still hold it after `wait_s` seconds, which may be infinite.

        `timeout_s` limits each step, not the wait. Once the store was reached, an outage does not end the wait. If the
        call fails or is cancelled, the store releases any grant that it may have caused, in the background.
        """
        ...

    async def renew(self, name: str, token: str, *, timeout_s: float | None) -> None:
        """Begins the lease anew. Raises LockLost where the token holds nothing any more."""
        ...

    async def release(self, name: str, token: str, *, timeout_s: float | None) -> None:
        """Gives the lock back. Raises LockLost where the token held nothing any more."""
        ...

    async def lock_info(self, name: str, *, timeout_s: float | None) -> values.LockInfo | None:
        """The lock as it stands; None where nobody holds it."""
        ...

    async def locks(self, prefix: str, *, timeout_s: float | None) -> list[values.LockInfo]:
        """All locks with this prefix that somebody holds, in byte order."""
        ...

    async def propose(self, name: str, candidate: str, value: Any, *, timeout_s: float | None) -> values.Decision:
        """Decides the vote if nobody has, and tells what was decided. `value` is JSON."""
        ...

    async def decision(self, name: str, *, timeout_s: float | None) -> values.Decision | None:
        """What the vote decided; None while nothing is."""
        ...


class DirectReads(Protocol):
    """An optional method of a store whose data is local. Any thread may call it, with or without an event loop."""

    def read_direct(self, key: str, options: CallOptions) -> values.Value | UnsetType | None:
        """Return the value, or None if there is none, without waiting for another process.

        Return UNSET if that is not possible, or if anything is wrong; the caller then uses read(), which says what.
        Sessions, `at_least` and `newer_than` are not applied.
        """
        ...


StoreOpener = Callable[[], Awaitable[Store]]
"""The store of a client, opened if it was not."""
