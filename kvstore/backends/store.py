"""The interface between the client and a backend, which is whatever holds the data.

Three backends implement Store: `kvstore.backends.cluster` talks to the nodes of a kvstore cluster over HTTP,
`kvstore.backends.file` uses a file that the processes of one host share, and `kvstore.backends.engines` uses etcd or
another existing store.

Everything that is the same for all backends is written once on top of this interface, in `kvstore.client`. That
includes self-renewing lock objects, value comparison, iteration over listings, and the synchronous client.
"""

from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from msgspec import Struct, UnsetType

from kvstore import values
from kvstore.backends.events import EventBatch, Freshness
from kvstore.cluster.model.locks.outcomes import BreakResult
from kvstore.cluster.model.sessions import SessionVersions
from kvstore.errors import KvstoreError

if TYPE_CHECKING:
    from kvstore.backends.copy_state import CopyState
    from kvstore.cluster.model.usage import UsagePage, UsageQuery

BatchResults = list[values.Value | values.Written | int | KvstoreError | None]
"""The results of a batch: one result or error per operation, in order."""
LeaderReport = values.Leader | KvstoreError | None
"""The leader of an election, None if it has none, or the error of a failed attempt to reach the store."""
PageCount = tuple[int, str | None]
"""The number of keys in one page, and the `after` argument for the next page, which is None after the last page."""

TIMEOUT_S = 5.0
"""The default timeout of one call."""
WAIT_S_MAX = 600.0
"""The longest wait that a node accepts in one request, and the default wait of a lock."""


class Snapshot(Struct):
    """The moment that all pages of one listing or count show. The store fills it in when it reads the first page.

    A store that cannot read a later page from that moment raises the error `snapshot-gone`. See snapshots.py.
    """

    id: str = ""
    """The store's own description of the moment."""
    last_version: int | None = None
    """The version of the last write before the moment. It is None in a cluster, where each key has its own order."""
    release: Callable[[], Awaitable[object]] | None = None
    """Frees what the store keeps for the remaining pages, if it keeps anything."""


class ListOptions(Struct, frozen=True):
    """The bounds, the order and the delimiter of a listing. An empty string means that the option is not set."""

    start: str = ""
    """The lowest key to list, in either order."""
    end: str = ""
    """The key below which all listed keys lie, in either order."""
    reverse: bool = False
    delimiter: str = ""
    """The keys that contain this text after the listing's prefix are listed as their common prefixes."""


PLAIN_LISTING = ListOptions()
"""The options of a listing of all keys with a prefix, in ascending order."""


class CallOptions(Struct, frozen=True):
    """The options of one call, such as its consistency level and its timeout. None selects the store's default."""

    consistency: values.Consistency | None = None
    r: values.Count | None = None
    w: values.Count | None = None
    timeout_s: float | None = None
    idempotency_key: str | None = None
    """The caller's own identifier for a write. A repeat with the same identifier only returns the first result."""
    at_least: str | None = None
    """The oldest version of the key that a read may return."""
    newer_than: str | None = None
    """A version that the caller already has. A read returns None unless the key has a newer version."""
    session: SessionVersions | None = None
    """The key versions that the caller has seen so far, which guarantee read-your-writes and monotonic reads."""
    snapshot: Snapshot | None = None
    """The moment from which page() and count_page() read, instead of the current state."""
    is_renewal: bool = False
    """True if the call keeps a key alive, so a rate limit must not reject it. A put must repeat the key's value."""
    waits_for_rate_limit: bool = True
    """False if a call for a single key must fail at once when it exceeds a rate limit."""
    is_registration: bool = False
    """True if the write belongs to a registered key, which its history then notes."""
    follows_change: bool = False
    """True if `at_least` is the provisional version of a weak increment or append, which the read must include."""
    listing: ListOptions = PLAIN_LISTING
    with_values: bool = False
    """True if the entries that page() returns must have their values."""
    exempt_policies: tuple[bytes, ...] = ()
    """The prefixes whose quota and size limit do not apply to the puts of a strong batch. Only a copy sets this."""
    max_staleness_s: float | None = None
    """The bound on the staleness of a read or a batch of reads. A store may ignore it, and read at the strong level."""
    ignores_policy_r: bool = False
    """True if a read without `r` needs only as many replicas as its level does, whatever the policies' defaults are.

    Tools and watches set it, because one prefix with `r=all` would otherwise stop them while a member is down.
    """


class ReceivedPage(Struct, frozen=True):
    """A page of a listing whose entries may not be built yet, so that the next page can be requested first."""

    next: str | None
    """The `after` argument for the next page, or None on the last page."""
    entry_count: int
    largest_value_bytes: int
    """The size of the largest value that the page contains, or 0 if it has no values."""
    decode: Callable[[], values.ListPage]
    """Builds the entries and returns the page. Raises KvstoreError if the response is malformed."""

    @classmethod
    def of(cls, page: values.ListPage) -> ReceivedPage:
        """Wrap a page whose entries are already built."""
        largest = max((len(entry.value or b"") for entry in page.entries), default=0)
        return cls(page.next, len(page.entries), largest, lambda: page)


class PageReader(Protocol):
    async def page(self, prefix: str, after: str | None, limit: int, is_large: bool) -> ReceivedPage:
        """Read a page like Store.page(). With `is_large`, it may have LARGE_PAGE_FACTOR times `limit` entries."""


class PrefetchingStore(Protocol):
    """A store from which a listing may request its next page early, because cancelling that request is cheap."""

    def page_reader(self, options: CallOptions) -> PageReader: ...


class StoreIdentity(NamedTuple):
    address: tuple[str, ...]
    """Texts that are equal for two stores that hold the same keys."""
    token: str = ""
    """The secret, or the path of its file. It decides which of the keys the client may read."""


class Store(Protocol):
    """The operations that the client needs from a backend.

    A store is created without an event loop, and all of its methods then run on the loop that called open(). Each call
    has one deadline, `timeout_s` seconds after the call starts; None selects the store's default. The arguments have
    already passed the type checks in arguments.py.

    The methods raise KvstoreError. They raise ValueError or TypeError only for arguments that no backend accepts.

    optional_members.py declares the members that only some stores have.
    """

    timeout_s: float
    """The timeout of calls that do not specify one."""

    def identity(self) -> StoreIdentity: ...

    async def open(self) -> None:
        """Prepare the store for use on the running event loop. The client calls open() before any other method.

        The client calls open() again on a new loop if the previous loop has ended or belongs to a parent process. The
        store must then not use or wait for anything that belonged to the previous loop.
        """

    async def close(self) -> None:
        """Close the store after the last call. Held locks are not released; their leases expire by themselves."""

    async def read(self, operation: values.Get, options: CallOptions) -> values.Value | None:
        """Return the value of a key, or None if the key does not exist."""

    async def write(self, operation: values.Put | values.Delete, options: CallOptions) -> values.Written:
        """Put or delete one key. Deleting a key that does not exist succeeds."""

    async def exists(self, key: str, options: CallOptions) -> bool:
        """Return True if the key has a value. The backend does not have to fetch the value."""

    async def edit(self, operation: values.AtomicUpdate, options: CallOptions) -> Any:
        """Run an atomic operation on one key, and return the result that its row in kvstore/api/operations.py names."""

    async def txn(
        self, compare: Sequence[values.Compare], steps: Sequence[values.TxnStep], options: CallOptions
    ) -> list[Any]:
        """Apply all operations of a transaction or none of them.

        Return one result per operation, of the same type that read(), write() or edit() returns. Raise ConditionFailed,
        which names the key, if a comparison or a condition fails.
        """

    async def count_page(self, prefix: str, after: str | None, options: CallOptions) -> PageCount:
        """Count one page of the keys that start with `prefix` and sort after the key `after`."""

    async def usage_page(self, query: UsageQuery, *, timeout_s: float | None) -> UsagePage:
        """Add up one page of what takes the space under a prefix. Nothing is changed, not even an expired value."""

    async def delete_page(self, prefix: str, after: str | None, options: CallOptions) -> PageCount:
        """Delete one page of the keys that start with `prefix` and sort after the key `after`."""

    async def page(self, prefix: str, after: str | None, limit: int, options: CallOptions) -> values.ListPage:
        """Return up to `limit` (1 to 1,000) entries that start with `prefix` and follow `after` in the listing's order.

        A page may be short or empty even though more pages follow. Only `next` tells whether it is the last one.
        With `options.snapshot`, `limit` may be higher, and the store chooses the size of the page.
        """

    def changes(
        self, prefix: str, after: str | None, *, with_values: bool, freshness: Freshness | None = None
    ) -> AsyncGenerator[EventBatch]:
        """Stream the changes to the keys that start with `prefix`, without end.

        The stream resumes after the event id `after`. Without an id, the store yields a first batch at once, and
        reports the changes from then on. An event may be delivered twice, or be older than a value that was read in the
        meantime. During an outage, the store keeps retrying and yields a batch with an `error` after each failed
        attempt. `freshness` cannot be combined with `after`.
        """

    async def batch(self, operations: Sequence[values.BatchStep], options: CallOptions) -> BatchResults:
        """Run independent operations, and return one result per operation, in order.

        A failed operation has its error in the list and does not affect the others. Operations on the same key take
        effect in the order given. The method raises only if it has no result for any operation.
        """

    async def acquire(
        self, name: str, *, owner: str, ttl_s: float, wait_s: float, permits: int, timeout_s: float | None
    ) -> values.LockLease:
        """Acquire a lock. Raise LockHeld if others still hold the lock after `wait_s` seconds, which may be infinite.

        `timeout_s` limits each request, not the whole wait. Once the store has been reached, an outage does not end the
        wait. If the call fails or is cancelled, the store releases any grant that the call may have caused, in the
        background.
        """

    async def renew(self, name: str, token: str, *, timeout_s: float | None) -> None:
        """Restart the lease of a held lock. Raise LockLost if the caller's lock token no longer holds it."""

    async def release(self, name: str, token: str, *, timeout_s: float | None) -> None:
        """Release a held lock. Raise LockLost if the caller's lock token no longer holds it."""

    async def break_lock(self, name: str, fences: Sequence[int], *, timeout_s: float | None) -> BreakResult:
        """Remove the holders that have these fencing tokens, and raise the lock's fencing token if there were any.

        A repeated call cannot remove a later holder. With no fencing tokens, the call only reports the holders.
        """

    async def lock_info(self, name: str, *, timeout_s: float | None) -> values.LockInfo | None:
        """Return the holders of a lock and the number of its waiters, or None if the lock is free."""

    def leaders(self, name: str) -> AsyncGenerator[LeaderReport]:
        """Stream the current leader of an election and then each change. The same report may be repeated.

        A failure before the first report is raised. After it, the stream yields the errors of an outage and keeps
        retrying, and then continues with the current leader.
        """

    async def locks(self, prefix: str, *, timeout_s: float | None) -> list[values.LockInfo]:
        """Return all held locks whose names start with `prefix`, in byte order."""

    async def propose(
        self, name: str, candidate: str, value: Any, *, ttl_s: float | None = None, timeout_s: float | None
    ) -> values.Decision:
        """Propose a candidate in a vote, and return the vote's result. The first proposal wins.

        `value` must be serializable as JSON. The decision expires after the winner's `ttl_s`, if that is given.
        """

    async def decision(self, name: str, *, timeout_s: float | None) -> values.Decision | None:
        """Return the result of a vote, or None if no candidate has been proposed yet."""

    def copy_state(self, prefix: str, timeout_s: float) -> CopyState:
        """Return the data that `kvstore copy` keeps in this store for a prefix. Each of its calls has this timeout."""

    def reject_writes_if_promoted(self) -> None:
        """Make this object's later writes fail with the error code `promoted` whenever the store is promoted."""


class BlockingStore(Protocol):
    """A backend that a synchronous client can call on the caller's thread, without an event loop.

    Its methods for keys, listings, votes and lock information wait only through scheduling/waits.py, and work without
    open(). Any number of threads may run them at once, beside an event loop and after a fork.
    """

    works_between_calls: bool
    """Whether the store must also be open on an event loop, because it has work to do in the background."""

    def close_blocking(self) -> None:
        """Close the connections that blocking calls have used. A second call has no effect."""


class DirectReads(Protocol):
    """The interface of a backend that can read a key synchronously from local data, on any thread."""

    def read_direct(self, key: str, options: CallOptions) -> values.Value | UnsetType | None:
        """Return the value of a key, or None if the key does not exist, without waiting for another process.

        Return UNSET if that is not possible or if anything fails. The caller then uses read(), which raises the proper
        error. Sessions, `at_least` and `newer_than` are not applied.
        """


StoreOpener = Callable[[], Awaitable[Store]]
"""A function that returns a client's store, and opens the store first if necessary."""
