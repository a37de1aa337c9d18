"""The StorageEngine interface, with the data types and errors that it uses.

There are two implementations: SqliteEngine, and an in-memory engine that tests and the simulator can crash at any
commit (tests/support/memory_engine.py). Both must pass tests/contracts/storage_engines. A storage engine knows nothing
about Paxos and writes unconditionally whatever it is given. Its asynchronous methods never block the event loop.
"""

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Protocol

import msgspec

from kvstore.storage.disk_usage import DiskUsage
from kvstore.storage.ranges import KeyRange, RangeBlock, RangeQuery
from kvstore.storage.record import Hint, Record, ReplicaState
from kvstore.storage.row_sizes import SizeBlock
from kvstore.storage.scan_entry import ScanEntry as ScanEntry  # noqa: PLC0414 - the interface exports its types


class StorageBatch(msgspec.Struct, gc=False):
    """The changes that one storage transaction writes atomically."""

    states: dict[bytes, ReplicaState] = msgspec.field(default_factory=dict)
    """The new state of each key, which replaces the stored state."""
    displaced: dict[tuple[bytes, int], Record] = msgspec.field(default_factory=dict)
    """The overwritten weak writes to store until they are proposed again, by (key, version)."""
    drop_displaced: set[tuple[bytes, int]] = msgspec.field(default_factory=set)
    """The (key, version) of overwritten weak writes that no longer need to be kept. Never overlaps `displaced`."""
    metadata: dict[str, bytes] = msgspec.field(default_factory=dict)
    """Node metadata entries to write, such as the cluster id, the topology and the upper bound of the ballot clock."""
    metadata_writes: int = 0
    """How often `metadata` was set. Many requests can write one entry, and they make the batch worth a wait."""
    drop_metadata: set[str] = msgspec.field(default_factory=set)
    """The names of the node metadata entries to delete. Never overlaps `metadata`."""
    drop: set[bytes] = msgspec.field(default_factory=set)
    """Keys to delete completely, including their Paxos promises. None of them is also in `states`."""
    leaves: dict[int, int] = msgspec.field(default_factory=dict)
    """The new checksum of each hash tree leaf that changed, by leaf number (see cluster/replica/hash_trees.py)."""
    replaces_all_leaves: bool = False
    """If True, `leaves` replaces all stored hash tree leaves, and every leaf that it omits becomes empty."""
    hints: dict[int, Hint] = msgspec.field(default_factory=dict)
    """The hints (writes kept for unreachable replicas) to store, by hint number.

    Numbers increase in order of arrival, and reusing a number replaces that hint.
    """
    drop_hints: set[int] = msgspec.field(default_factory=set)
    """The numbers of the hints (writes kept for unreachable replicas) to delete. Never overlaps `hints`."""


MEMBERS_CHANGED_METADATA = "members_changed"
"""The name of the metadata entry that records that the cluster's membership has changed.

Writing this entry raises the schema version from 4 to 5.
"""

OUTBOX_METADATA = "outbox/"
"""The prefix of the outbox's metadata entries. The outbox has them in memory, so an engine need not keep a copy."""

INLINE_KEYS_MAX = 64
"""The most keys that StorageEngine.try_load reads. For more keys, a thread costs little compared with the read."""
PURGEABLE_KEYS_MAX = 32_000
"""The default number of keys that StorageEngine.purgeable returns. It bounds the memory that a purge uses."""


class CorruptState(msgspec.Struct, frozen=True):
    """Returned instead of a key's state when its row fails the checksum. It must never be treated as a missing key."""

    reason: str
    is_unreadable: bool = False
    """True if the row could not be read at all. It may be intact, so the next read may succeed."""


class RowSummary(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The ballots and digests of a stored key without its value, which replicas use to compare their data."""

    key: bytes
    promised: int
    ballot: int
    """The ballot of the accepted record, or NONE if the key has a Paxos promise but no record."""
    version: int
    tombstone: bool
    """True if the key was deleted. False if it has a value, or if it has a Paxos promise but no record."""
    expires_at_ms: int
    fences: int = 0
    """The digest of the key's fencing tokens, or 0 if it has none."""
    requests: int = 0
    """The digest of the key's request log. Replicas can have different logs under the same ballot."""


@dataclass(frozen=True, slots=True)
class RowPage:
    """One page of the rows in a range of key hashes, ordered by (hash, key)."""

    rows: list[RowSummary]
    complete: bool
    """False if the range has more rows after this page."""


class DeadRow(msgspec.Struct, frozen=True, gc=False):
    """A tombstone or an expired value that has fencing tokens."""

    key: bytes
    promised: int
    record: Record
    """The record without its value. It has an expiry time unless it is a tombstone."""
    size: int


@dataclass(frozen=True, slots=True)
class HintPage:
    """One page of stored hints (writes kept for unreachable replicas), by hint number and in order of arrival."""

    hints: dict[int, Hint]
    complete: bool
    """False if more hints follow this page. An incomplete page contains at least one hint."""
    corrupt: dict[int, str] = field(default_factory=dict)
    """The error text for each hint that fails its checksum, by hint number. Such hints can only be dropped."""


class CorruptRow(msgspec.Struct, frozen=True):
    """A corrupt row that the scrub (the background integrity check) found."""

    row: int
    """The SQLite rowid to pass to `repair_rows`, or one of two special values.

    0 means that the row is not a key's record, but a weak write that is kept for later delivery or for proposing again.
    -1 means that the database pages are unreadable, so only a new database helps.
    """
    key: bytes | None
    """The key of the corrupt row, or None if the key itself is corrupt and cannot be recovered from the index."""
    reason: str
    is_index_fault: bool = False
    """True if the row passes its checksums, but a lookup through one of the indexes does not find it."""


@dataclass(frozen=True, slots=True)
class ScrubPage:
    """The result of one step of the scrub, the background check of all rows for corruption."""

    checked: int
    """The number of rows that this step of the background corruption check examined."""
    corrupt: list[CorruptRow]
    last: int | None
    """The rowid after which the background corruption check continues, or None if all rows have been checked."""
    marks: Sequence[tuple[bytes, bytes]] = ()
    """The key and the marks of each checked row that JSON patches have changed."""


RecordVersion = tuple[bytes, int, int]
"""What a hash tree covers of a record: its key, its ballot and the digest of its fencing tokens."""
SumLeaves = Callable[[Iterable[RecordVersion]], Mapping[int, int]]
"""A function that returns the sum of each hash tree leaf that has any of these records."""


@dataclass(frozen=True, slots=True)
class LeafComparison:
    """The result of comparing consecutive hash tree leaves with their rows."""

    end: int
    """The first leaf that was not compared."""
    rows: int
    differences: dict[int, int]
    """What must be added to each leaf that does not match its rows."""

    @classmethod
    def of(cls, end: int, rows: int, stored: Mapping[int, int], actual: Mapping[int, int]) -> LeafComparison:
        differences = {leaf: actual.get(leaf, 0) - stored.get(leaf, 0) for leaf, _ in actual.items() ^ stored.items()}
        return cls(end, rows, {leaf: difference for leaf, difference in differences.items() if difference})


@dataclass(frozen=True, slots=True)
class ScanPage:
    """One page of a key listing, in byte order. `complete` is False if more keys may follow."""

    entries: list[ScanEntry]
    complete: bool


class DatabasePreview(msgspec.Struct, frozen=True):
    """What a node can read from its database before it decides to use it."""

    incarnation: str
    commit_sequence: int
    metadata: Mapping[str, bytes]
    """The node's metadata, with what this start has found out about lost commits (log_finding.py)."""
    is_empty: bool
    """True if the database holds no record and no hint."""


DatabaseCheck = Callable[[DatabasePreview], Awaitable[None]]
IsOnlyCopy = Callable[[Mapping[str, bytes]], bool]
"""Tells from a node's metadata whether no other node has replicas of its keys."""


class StorageError(Exception):
    """The base class of all storage errors.

    StorageError
    ├── DataDirectoryLocked       another process uses the data directory; nothing was changed
    ├── DataDirectoryUnusable     foreign database, unsupported schema or rejected setting; nothing was changed
    │   ├── StaleLog              the write-ahead log does not belong to the database, which is sound
    │   └── DataDirectoryCorrupt  the whole database is unreadable or unreliable and must be replaced
    ├── RetryableWriteError       the transaction was rolled back and may be retried
    │   ├── OutOfDiskSpace        the disk is full
    │   └── WriteLocked           another program holds the database's write lock
    ├── RepairFailed              corrupt rows could not be removed; nothing was changed
    │   └── RepairHitCorruption   the repair met malformed pages
    ├── DiskReadFailed            the disk failed a read; the stored data may be intact
    ├── CorruptPages              the requested data is on malformed pages; other reads may succeed
    └── CommitFailed              the write may or may not be on disk; the process must restart
        └── CommitHitCorruption   the database is corrupt, so the commit would also fail after a restart
    """


class DataDirectoryLocked(StorageError):
    """Another process is using the data directory. Nothing was changed."""


class DataDirectoryUnusable(StorageError):
    """The data directory cannot be used, for example because of its permissions or schema. Nothing was changed."""


class DataDirectoryCorrupt(DataDirectoryUnusable):
    """The database is corrupt in a way that is not limited to individual records. Nothing was changed."""


class StaleLog(DataDirectoryUnusable):
    """The database is sound, but the write-ahead log beside it is older or belongs to another database."""


class RetryableWriteError(StorageError):
    """A transaction failed for a temporary reason. Nothing was written, and the same batch may be retried."""


class OutOfDiskSpace(RetryableWriteError):
    """A transaction was rolled back because the disk is full."""


class WriteLocked(RetryableWriteError):
    """A transaction could not start because another program holds the database's write lock."""


class RepairFailed(StorageError):
    """Corrupt rows could not be removed from the database. Nothing was changed."""


class RepairHitCorruption(RepairFailed):
    """A repair met malformed pages, so only a new database gets rid of the corrupt rows."""


class CommitFailed(StorageError):
    """A commit or fsync failed. The write may or may not be on disk, so the state in memory is no longer reliable."""


class DiskReadFailed(StorageError):
    """The disk failed a read. The stored data may be intact."""


class CorruptPages(StorageError):
    """The requested data is on malformed database pages, so it is unknown which keys are affected."""


class CommitHitCorruption(CommitFailed):
    """A commit failed because of malformed database pages, and it would fail again after a restart."""


Pause = Callable[[], Awaitable[None]]
"""An async function that a long operation awaits between two steps, so that its caller can limit its speed."""


async def no_pause() -> None:
    """Let a long operation continue at once."""


class StorageEngine(Protocol):
    """The durable storage of one node. Each data directory has one engine, which runs one write at a time."""

    @property
    def incarnation(self) -> str:
        """The random id of the data directory, as 32 hexadecimal digits. A new directory gets a new id."""

    @property
    def commit_sequence(self) -> int:
        """The number of transactions ever committed in this data directory, counted across restarts."""

    @property
    def metadata(self) -> Mapping[str, bytes]:
        """The node's committed metadata entries, by name. Those of the outbox may be missing.

        They include what `open` found out about lost commits, which LogFinding.load() reads.
        """

    def take_outbox_metadata(self) -> dict[str, bytes]:
        """Return the outbox's metadata entries as open() found them. Call this method only once."""

    async def open(self, check: DatabaseCheck | None = None) -> None:
        """Lock and check the data directory, and load its incarnation, its commit count and the node's metadata.

        `check` sees an existing database before anything is written, and refuses it by raising an error.
        Raises DataDirectoryLocked, DataDirectoryUnusable or DataDirectoryCorrupt. The last is also raised for a
        directory on which `mark_corrupt` was called.
        """

    async def write(self, batch: StorageBatch) -> None:
        """Commit a batch as one transaction, and return when it is durable.

        Writes must not overlap, and the caller must not modify the batch afterwards. The transaction finishes even if
        the calling task is cancelled.

        Raises:
            RetryableWriteError: Nothing was written, and the same batch may be retried.
            CommitFailed: The outcome is unknown, and the engine rejects all further calls.
        """

    async def load(self, keys: Sequence[bytes]) -> dict[bytes, ReplicaState | CorruptState]:
        """Return the committed state of each key, or an empty ReplicaState for an unknown key.

        Checksums are verified, and a key whose row fails the check maps to CorruptState.
        """

    def try_load(self, keys: Sequence[bytes]) -> dict[bytes, ReplicaState] | None:
        """Return what `load` would return, but at once, or return None if the caller must use `load` instead.

        The call blocks the event loop, so an engine returns None unless it expects the read to be very fast. It also
        returns None instead of reporting an error or a corrupt row. The keys should have small values.
        """

    async def describe(self, keys: Sequence[bytes]) -> list[ScanEntry]:
        """Return the committed records of these keys with the sizes of their values, without reading the values.

        Keys without a record and corrupt rows are left out. Raises StorageError.
        """

    async def scan(
        self,
        prefix: bytes,
        after: bytes | None,
        limit: int,
        values: bool,
        value_bytes_max: int,
        as_of_commit: int | None = None,
    ) -> ScanPage:
        """List the committed records whose keys start with `prefix` and sort after `after`, in byte order.

        Tombstones are included, but keys with a Paxos promise and no record are not. The page has at most `limit`
        entries. If `values` is True, it also ends with the entry that reaches `value_bytes_max` bytes of values.
        With `as_of_commit`, a `commit_sequence`, the page need not show what later commits have changed.

        A listing never returns or skips a corrupt row. It raises a StorageError that names the key.
        """

    async def read_range(self, query: RangeQuery, as_of_commit: int | None = None) -> RangeBlock:
        """Describe the committed records in the first part of a key range, as storage/ranges.py specifies.

        With `as_of_commit`, a `commit_sequence`, the block need not show what later commits have changed.

        A digest may still cover dead records that have been dropped since. The checksums of all returned rows are
        verified. Raises StorageError if one of them is corrupt.
        """

    async def read_sizes(self, ranges: Sequence[KeyRange], limit: int, *, may_lag: bool = False) -> SizeBlock:
        """List the sizes of about `limit` committed rows in these ascending ranges, without verifying them.

        With `may_lag`, the latest writes may be missing, and the call never causes a commit.
        """

    def expect_range_slices(self, slices: int) -> None:
        """Say which `slices` the coming range queries will have. Call this whenever the topology changes."""

    async def displaced_writes(self) -> dict[tuple[bytes, int], Record]:
        """Return all overwritten weak writes that are stored for proposing again, by (key, version)."""

    @property
    def recent_read_error(self) -> str | None:
        """A sentence about the disk error or corrupt page that a lookup or a scan met in the last minutes, or None."""

    @property
    def leaves(self) -> Mapping[int, int]:
        """The checksum of each hash tree leaf when the engine was opened, by leaf number. A missing leaf is 0."""

    @property
    def leaves_are_corrupt(self) -> bool:
        """True if the stored hash tree leaves are corrupt. `leaves` is then empty, also after a restart.

        The caller must recompute the leaves from `rows` and write them in a batch with `replaces_all_leaves`. Until
        then, the engine ignores the leaves of other batches.
        """

    async def keys(self, after: bytes, limit: int) -> list[bytes]:
        """Return up to `limit` keys that sort after `after`, in byte order. An empty list marks the end.

        A pass that starts with `after=b""` sees every key that was committed before that first call, including keys
        that have only a promise. This method and large_keys() are for background scans, and may yield to listings.
        """

    async def large_keys(self, cursor: int, rows_max: int, bytes_max: int) -> tuple[list[bytes], int | None]:
        """Examine the next `rows_max` rows, in any order, and return the keys whose values exceed `bytes_max` bytes.

        Also return the cursor for the next call, or None at the end. A pass that starts with the cursor 0 examines
        every row that was committed before that first call and has not changed since.
        """

    async def rows(self, start: int, end: int, after: tuple[int, bytes] | None, limit: int) -> RowPage:
        """List the committed rows whose key hash is in the range [start, end), including those with only a Paxos
        promise.

        The page has up to `limit` rows that sort after `after`, a (hash, key) pair. An incomplete page has at least one
        row. A corrupt row is listed with its readable fields if its key still matches its stored hash. Other corrupt
        rows are left to the background corruption check.
        """

    async def estimate_size(self, start: int, end: int, *, may_wait: bool = False) -> tuple[int, int]:
        """Return the number of rows with key hashes in [start, end), tombstones too, and their keys' and values' bytes.

        For a large range, both numbers are extrapolated from the first rows. With `may_wait`, the engine may take a
        second longer in order not to delay concurrent writes.
        """

    async def expiring(
        self, prefix: bytes, after: bytes, from_ms: int, until_ms: int, limit: int
    ) -> list[tuple[bytes, int]]:
        """Return (key, expiry time) for keys that expire between `from_ms` and `until_ms`, in byte order.

        Only keys that start with `prefix` and sort after `after` are listed. Checksums are not verified, so the result
        says only which keys are worth reading. Raises StorageError.
        """

    async def purgeable(
        self,
        hash_ranges: Sequence[tuple[int, int]],
        ballot_max: int,
        expired_before_ms: int,
        limit: int = PURGEABLE_KEYS_MAX,
    ) -> dict[bytes, int]:
        """Return the keys that garbage collection may purge, up to `limit` for each range [start, end) of key hashes.

        These are tombstones, values that expired before `expired_before_ms`, and rows with only a promise. Neither
        their ballot nor their promise exceeds `ballot_max`. Keys with fencing tokens are left to `dead_fenced`. A row
        whose header is corrupt is excluded too.

        The result maps each key to the ballot of its record, or to NONE if it has no record. It is not sorted.
        """

    async def expired(self, hashes: tuple[int, int], since_ms: int, before_ms: int, limit: int) -> dict[bytes, int]:
        """Return the sizes of up to `limit` expired values without fencing tokens in a range of key hashes.

        A value is listed if the later of its expiry time and its ballot's time is in [since_ms, before_ms). Checksums
        are not verified, so the result says only which keys are worth reading. Raises StorageError.
        """

    async def count_fenced(self, hashes: tuple[int, int]) -> int:
        """Estimate how many rows `dead_fenced` examines: those with fencing tokens, and with a TTL or no value."""

    async def dead_fenced(
        self, hashes: tuple[int, int], version_max: int, expired_before_ms: int, limit: int
    ) -> list[DeadRow]:
        """Return the first `limit` dead rows with fencing tokens in a range of key hashes, in the order of the hashes.

        These are tombstones with a version up to `version_max`, and values that expired before `expired_before_ms`.
        Rows with a corrupt header are left out, and recent writes may be. Raises StorageError.
        """

    async def hints(self, after: int, limit: int, value_bytes_max: int) -> HintPage:
        """Return up to `limit` hints (writes kept for unreachable replicas) with numbers above `after`, in order.

        The page also ends with the hint that reaches `value_bytes_max` bytes of values.
        """

    async def scrub(self, after: int, limit: int, pause: Pause = no_pause) -> ScrubPage:
        """Check the next `limit` rows for corruption: verify their checksums and that every index finds them.

        Pass 0 as `after` to start, and the previous page's `last` to continue. The final call also checks the weak
        writes that are kept for later delivery or for proposing again. If corruption obscures the order of rows, a row
        may be reported twice.

        The final call may also have to search the whole key index for lost rows. It awaits `pause` between its queries.

        Only corruption that repeated reads confirm is reported. Raises DiskReadFailed if the disk fails a read.
        """

    async def compare_leaves(self, leaves: range, leaf_count: int, rows_max: int, sums_of: SumLeaves) -> LeafComparison:
        """Compare the first of these committed hash tree leaves with their committed rows. Raises StorageError.

        The key hashes are divided into `leaf_count` leaves. The call covers as many as have `rows_max` rows, and at
        least one. Concurrent writes never cause a difference.
        """

    async def versions(self, start: int, end: int) -> list[RecordVersion]:
        """List the committed records whose key hash is in the range [start, end). Recently added keys may be missing.

        Raises StorageError if a row in the range cannot be read, or if a lookup or a listing could miss it.
        """

    async def repair_rows(self, rows: Sequence[int]) -> None:
        """Delete the given rows if they are still corrupt, and rebuild the indexes.

        Afterwards, the keys of deleted rows look as if they had never been written. The caller must therefore reject
        requests for those keys until they are recovered from other replicas, and must then reload them. An intact row
        that was only missing from an index is kept and can be found again. Rowids below 1 are ignored.

        The repair reads the whole table and blocks writes, so pass many rows in one call. It must not overlap a write.
        Raises RepairFailed or RetryableWriteError if nothing was changed, and CommitFailed otherwise.
        """

    async def compact(self, remaining: range | None, limit: int) -> range:
        """Move up to `limit` rows into densely filled pages, so that the space of deleted rows can be reclaimed.

        Pass None as `remaining` to start, and then pass the returned range until it is empty. Only the rowids change.
        The call must not overlap a write. Raises RetryableWriteError or CorruptPages if nothing was changed, and
        CommitFailed otherwise.
        """

    async def reclaim(self, bytes_max: int, spare_share: float = 0.0) -> int:
        """Return up to about `bytes_max` bytes of unused database space to the file system, and report the amount.

        Unused space stays as long as it is no more than `spare_share` of the database. The write-ahead log is
        emptied as well, if it is large or the disk is nearly full. The call must not overlap a write. Moving pages
        needs some temporary disk space, so it can raise RetryableWriteError, in which case nothing was changed. It can
        also raise CommitFailed.
        """

    def free_bytes(self) -> tuple[int, int]:
        """Return the bytes available to this user and the total bytes of the data directory's disk."""

    def disk_usage(self) -> DiskUsage:
        """Measure the files in the data directory. Files that cannot be read are left out."""

    def log_bytes(self) -> int:
        """Return the size of the write-ahead log, which grows while another program holds a read transaction."""

    def mark_corrupt(self, reason: str) -> None:
        """Mark the database as corrupt, so that the next `open` raises DataDirectoryCorrupt.

        The call is quick and works in any state of the engine, even after a failed commit. Raises OSError.
        """

    async def close(self) -> None:
        """Finish the write in progress and unlock the data directory. Safe to call twice."""
