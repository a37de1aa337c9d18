"""Engine: what the client needs of an existing store. Ordered keys with revisions, commits, leases, and changes.

All else is built on that once, by the other modules here. An engine tries each call once and needs no deadline: its
caller cancels what takes too long, and repeats what is safe to repeat. What it raises says what became of the call:

    Unavailable, NoNodeReachable    not applied, and never will be; worth another try, unless is_lasting=True
    DiskFull, any other NotApplied  not applied, and final: TooLarge, NotAllowed, Unsupported
    OutcomeUnknown                  no answer, or one that leaves it open; of reads, too

After a call that failed or was cancelled it should turn to another member.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Mapping, Sequence
from typing import NamedTuple, Protocol

from kvstore.errors import Unavailable


class Cell(NamedTuple):
    """A key with its value."""

    key: bytes
    value: bytes
    revision: int
    """Of the commit that wrote it. Revisions are above 0, and grow with each commit of the whole engine."""
    lease: int = 0
    """The key is deleted when this lease ends; 0 is none."""


class Found(NamedTuple):
    """What was there at one revision."""

    cells: list[Cell]
    revision: int
    next: bytes | None = None
    """Of a scan: the key at which the rest begins; None where there is no rest."""


class Write(NamedTuple):
    """A part of a commit."""

    key: bytes
    value: bytes | None
    """None deletes."""
    lease: int = 0


class Change(NamedTuple):
    """What a commit, or the end of a lease, did to a key."""

    key: bytes
    value: bytes | None
    revision: int
    before: Cell | None = None
    """What the change deleted or overwrote. Without it, a watch is reset when it reconnects or resumes."""


class LeasedPut(Change):
    """A put that binds its key to a lease. An engine whose leases never last longer than granted need not use it."""

    __slots__ = ()


class Lease(NamedTuple):
    """A time to live that keys can be bound to."""

    id: int
    ttl_s: float


class Compacted(Unavailable):
    """The engine no longer remembers that revision."""

    code = "compacted"


class Engine(Protocol):
    """Made of an Address (address.py) on the event loop that uses it, without any I/O.

    An engine may also have an attribute `clock_offset_ms`, which says how far the store's clock is ahead of this
    machine's. Expiry times then follow the store's clock.
    """

    writes_max: int
    bytes_max: int
    """What one commit usually takes: batches are cut to that."""
    replicas: int
    """How many members hold a key, once ready() has returned. A majority of them has each commit."""

    async def ready(self) -> None:
        """Connects and logs in, if need be. Called before each of the other calls, by many tasks at once."""
        ...

    async def close(self) -> None:
        """Called last, unless its loop has ended or is a parent process's."""
        ...

    async def read(self, keys: Sequence[bytes], *, is_strong: bool = True, at: int = 0) -> Found:
        """Those of the keys that have a value, all at one revision: `at` if it is given. Raises Compacted.

        is_strong: linearizable; else any member's state will do.
        """
        ...

    async def scan(
        self, first: bytes, end: bytes, limit: int, *, is_strong: bool = True, at: int = 0, with_values: bool = True
    ) -> Found:
        """The same of first <= key < end, in byte order. It may stop before `limit` keys, even before the first."""
        ...

    async def commit(self, expected: Mapping[bytes, int], writes: Sequence[Write]) -> int | None:
        """Makes all writes, durably and at one new revision, which it returns. No key is written twice.

        None, and no write, unless each expected key has that revision (0: no value) and each lease lives.
        """
        ...

    def changes(self, first: bytes, end: bytes, after: int) -> AsyncGenerator[list[Change]]:
        """Every change of first <= key < end behind that revision, in order, for ever. Raises Compacted.

        Those of one revision come together. Nobody cancels it for being silent: it must notice a member that hangs.
        An empty list says that the stream is established, which ends a watch's outage.
        While nothing changes, it should yield an empty list about once a second, so that the watch can check expiries.
        """
        ...

    async def lease(self, ttl_s: float) -> Lease:
        """A new one: the shortest that the engine has of at least so many seconds."""
        ...

    async def renew(self, lease: int) -> bool:
        """Begins its time anew; False where it has ended."""
        ...

    async def revoke(self, lease: int) -> None:
        """Ends it now, unless it has ended."""
        ...

    async def left_s(self, lease: int) -> float:
        """Until it ends; 0 where it has."""
        ...
