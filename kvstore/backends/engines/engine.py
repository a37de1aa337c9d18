"""The interface that an engine implements, and the types that its methods take and return.

An engine provides ordered keys with revisions, conditional commits, leases, and a stream of changes. The other modules
of this package build transactions, locks, watches and everything else on those operations.

Engine declares the required members. The protocols after it declare the optional ones.
"""

from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from typing import NamedTuple, Protocol, cast, runtime_checkable

from kvstore.errors import Unavailable


class Cell(NamedTuple):
    """A key and its value, as stored in an engine."""

    key: bytes
    """The key. Keys are arbitrary bytes, and are ordered byte by byte."""
    value: bytes
    """The value of the key. It may be left empty in a scan that was made without values."""
    revision: int
    """The revision of the commit that last wrote the key.

    Revisions are positive, and each commit anywhere in the engine gets a higher revision than the previous commit.
    """
    lease: int = 0
    """The id of the lease that the key is attached to, or 0 for none. The engine deletes the key when its lease ends.
    """


class Found(NamedTuple):
    """The result of Engine.read() or Engine.scan(): a consistent snapshot of some keys at one revision."""

    cells: list[Cell]
    """The keys that exist, with their values. A scan returns them in byte order."""
    revision: int
    """The revision of the engine at which the keys were read."""
    next: bytes | None = None
    """The key at which an incomplete scan continues. It is None if the scan reached the end of its range, and for a
    read.
    """


class RangeSummary(NamedTuple):
    """What a range of keys holds at one revision. It is the result of SummarizesRanges.summarize()."""

    revision: int
    keys: int
    newest: int
    """The highest revision of any key in the range. It may be 0 if that is no higher than the caller's `known`."""


class Write(NamedTuple):
    """A put or a delete of one key, as part of Engine.commit()."""

    key: bytes
    """The key to put or delete."""
    value: bytes | None
    """The new value, or None to delete the key."""
    lease: int = 0
    """The id of the lease to attach the key to, or 0 for a key that does not expire."""


class Change(NamedTuple):
    """A change to one key, caused by a commit or by the end of a lease. Engine.changes() yields these."""

    key: bytes
    """The key that changed."""
    value: bytes | None
    """The new value, or None if the key was deleted."""
    revision: int
    """The revision at which the key changed."""
    before: Cell | None = None
    """The key's previous value and revision, or None if the key did not exist before the change.

    An engine may leave this field out. A watch then reads the previous value itself, unless the engine has the
    attribute `reports_previous_values = True`.
    """


class LeasedPut(Change):
    """A Change that writes a value and attaches the key to a lease.

    A watch tracks the expiry time of such values, so that it can report an expiry even if the lease ends late. An
    engine whose leases never last longer than granted can yield a plain Change instead.
    """

    __slots__ = ()


class Lease(NamedTuple):
    """A time to live that keys can be attached to. The engine deletes the keys when the lease ends."""

    id: int
    """The engine's identifier for the lease. It must not be 0, which means "no lease"."""
    ttl_s: float
    """The duration that the engine granted, in seconds. It may be longer than the requested duration."""


class Compacted(Unavailable):
    """Raised by an engine when it has discarded the history that a read or a watch at an old revision needs."""

    code = "compacted"


class Engine(Protocol):
    """The operations that kvstore needs from an existing store, such as etcd, in order to keep its data there.

    The client constructs an engine class with one argument, an Address, on the event loop that will use the engine. The
    constructor must not do any I/O.

    An engine makes one attempt per call and needs no timeouts. The client cancels a call that takes too long, and
    retries when that is safe. After a call has failed or was cancelled, the engine should send the next call to a
    different member. Every method reports the outcome of a failed call through the type of its exception:

    - Unavailable or NoNodeReachable: the call was not applied and never will be. The client retries,
      unless the error was created with `is_lasting=True`.
    - DiskFull, or any other NotApplied such as TooLarge, NotAllowed or Unsupported: the call was not
      applied, and a retry would fail too. The client passes the error on to the application.
    - OutcomeUnknown: there was no response, or the response does not say whether the call was applied.
      Reads raise this error too.

    An engine may also implement any of the protocols that FullEngine lists. It does not need to inherit from them.
    """

    writes_max: int
    """The number of writes that one commit normally accepts. The client splits batches to stay within this number."""
    bytes_max: int
    """The bytes of keys and values that one commit normally accepts. The client splits larger batches."""
    replicas: int
    """The number of members that store each key. It must be set by the time that ready() returns.

    Each commit must be stored on a majority of those members.
    """

    async def ready(self) -> None:
        """Connect and log in, unless that has already been done.

        The client calls ready() before each of the other calls, often from many tasks at once, so it should be cheap
        when there is nothing to do.

        Raises:
            NoNodeReachable: No member accepts a connection.
            NotAllowed: The store rejected the login.
        """

    async def close(self) -> None:
        """Close all connections to the store.

        This is the last call. The client skips it if the engine's event loop has ended or belongs to a parent process.
        """

    async def read(self, keys: Sequence[bytes], *, is_strong: bool = True, at: int = 0) -> Found:
        """Read several keys at a single revision.

        Args:
            keys: The keys to read. There may be more of them than `writes_max`.
            is_strong: If True, the read must be linearizable. If False, any member may answer from its own state.
            at: The revision to read at, or 0 for the current revision.

        Returns:
            The cells of the keys that exist, and the revision at which they were read.

        Raises:
            Compacted: The store no longer has the revision `at`.
        """

    async def scan(
        self, first: bytes, end: bytes, limit: int, *, is_strong: bool = True, at: int = 0, with_values: bool = True
    ) -> Found:
        """Read a range of keys in byte order, at a single revision.

        The scan may return fewer than `limit` keys, or none at all, as long as `Found.next` says where to continue.

        Args:
            first: The start of the range, inclusive.
            end: The end of the range, exclusive.
            limit: The maximum number of keys to return.
            is_strong: If True, the read must be linearizable. If False, any member may answer from its own state.
            at: The revision to read at, or 0 for the current revision.
            with_values: If False, the engine may leave out all values and all leases. Revisions are still needed.

        Returns:
            The cells, the revision at which they were read, and the key at which to continue, if any.

        Raises:
            Compacted: The store no longer has the revision `at`.
        """

    async def commit(self, expected: Mapping[bytes, int], writes: Sequence[Write]) -> int | None:
        """Apply all writes atomically and durably at one new revision, if some keys still have the expected revisions.

        Args:
            expected: The revision that each of these keys must have. 0 means that the key must not exist.
            writes: The puts and deletes to apply. No key occurs twice.

        Returns:
            The new revision. None if nothing was written, because a key had another revision or a lease had ended.

        Raises:
            TooLarge: The commit exceeds a limit of the store. The client then splits a batch in two.
            OutcomeUnknown: The commit may or may not have been applied.
        """

    def changes(self, first: bytes, end: bytes, after: int) -> AsyncGenerator[list[Change]]:
        """Stream every change to a range of keys after a given revision, in order and without end.

        The client never cancels a stream for being silent, so the engine must detect a member that hangs and raise an
        error.

        Args:
            first: The start of the range, inclusive.
            end: The end of the range, exclusive.
            after: The stream starts with the first change whose revision is higher than this one.

        Yields:
            Lists of changes. All changes of one revision must be in the same list. An empty list confirms that the
            stream is established, which ends a watch's outage. While nothing changes, the engine should yield an
            empty list about once a second, so that the watch can check for expired values.

        Raises:
            Compacted: The store no longer has all changes after the revision `after`.
        """

    async def lease(self, ttl_s: float) -> Lease:
        """Create a new lease.

        Args:
            ttl_s: The minimum duration of the lease, in seconds.

        Returns:
            A lease with the shortest duration that the store supports and that is at least `ttl_s`.
        """

    async def renew(self, lease: int) -> bool:
        """Restart the countdown of a lease from its full duration.

        Args:
            lease: The id of the lease.

        Returns:
            True if the lease was renewed, and False if it had already ended.
        """

    async def revoke(self, lease: int) -> None:
        """End a lease now, which deletes the keys attached to it. Revoking a lease that has already ended succeeds.

        Args:
            lease: The id of the lease.
        """

    async def left_s(self, lease: int) -> float:
        """Return the remaining time of a lease.

        Args:
            lease: The id of the lease.

        Returns:
            The number of seconds until the lease ends, or 0 if it has already ended.
        """


class HasClock(Protocol):
    """An engine with a clock of its own. Expiry times follow that clock instead of the client's."""

    clock_offset_ms: int
    """How far the store's clock is ahead of the local clock."""


class HasClusterId(Protocol):
    """An engine whose store `kvstore copy` can recognise under another address."""

    cluster_id: str
    """The id of the store, which must be set once a read has returned."""


class HasUsers(Protocol):
    """An engine whose users can be limited to ranges of keys."""

    async def permissions(self) -> tuple[str, Sequence[tuple[bytes, bytes]]] | None:
        """Return the client's user name and the key ranges that it may read, or None if the client has no user.

        Each range is its first key and its exclusive end. All keys lie below the byte 0xff.
        """


class ReportsPreviousValues(Protocol):
    """An engine that saves a watch from reading the previous values of changed keys."""

    reports_previous_values: bool
    """True if changes() fills in `Change.before` for every key that existed."""


class SummarizesRanges(Protocol):
    """An engine that lets a mirror prove that it is current without scanning its keys."""

    async def summarize(self, first: bytes, end: bytes, *, at: int, known: int) -> RangeSummary:
        """Count the keys of a range at the revision `at`, and find the highest revision above `known` among them.

        The read must be linearizable.
        """


class StreamsAllChanges(Protocol):
    """An engine that lets a mirror prove that it is current without reading its prefix after writes to other keys.

    Each revision of the store must change at least one key.
    """

    def all_changes(self, after: int) -> AsyncGenerator[tuple[list[Change], int]]:
        """Stream the changes to all keys after a revision, in order. `Change.before` is not needed.

        Each list of changes comes with the number of bytes received for it, so that the client can end a costly stream.
        """


@runtime_checkable
class ComparesRanges(Protocol):
    """An engine that lets a mirror reconnect without listing its prefix.

    The client uses these members only if the engine has all of them. The reads must be linearizable, and a backup of
    the store must have its keys and its leases from the same moment.
    """

    outages: int
    """The number of requests that have lost their connection or found the server unavailable."""

    async def written_since(self, first: bytes, end: bytes, limit: int, *, at: int, since: int) -> Found:
        """Scan the keys whose revision is at least `since`, without their values."""

    async def count_ranges(self, spans: Sequence[tuple[bytes, bytes]], *, at: int) -> list[int]:
        """Return the number of keys in each range `(first, end)` at the revision `at`."""

    async def has_leases(self, first: bytes, end: bytes) -> bool:
        """Return True if any key of a range is attached to a lease now."""

    async def random_lease(self, ttl_s: int) -> int:
        """Grant a lease with a random id, which a restored engine will not issue again, and return the id."""


class FullEngine(
    Engine,
    HasClock,
    HasClusterId,
    HasUsers,
    ReportsPreviousValues,
    SummarizesRanges,
    StreamsAllChanges,
    ComparesRanges,
    Protocol,
):
    """An engine that has every optional member."""


def optional_member[T](engine: Engine, select: Callable[[FullEngine], T]) -> T | None:
    """Return the member that `select` reads from the engine, or None if the engine lacks it or has set it to None.

    Unlike a name in a string, `select` is checked by mypy. isinstance() with a protocol is too slow for every call, and
    it misses the members that a wrapper forwards with `__getattr__`.
    """
    try:
        return select(cast("FullEngine", engine))
    except AttributeError:
        return None
