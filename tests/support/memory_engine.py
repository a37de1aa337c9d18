"""An in-memory StorageEngine that tests and the simulator can crash at any commit.

The engine uses no threads and no clock. Its only random value is the incarnation, which the caller can supply, so a run
on a deterministic event loop is repeatable. MemoryDirectory holds the data that survives a crash, and MemoryEngine
holds the rest. See storage/engine.py for what each method of the interface does.
"""

import asyncio
import secrets
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from types import MappingProxyType

from kvstore.process.redaction import key_for_error
from kvstore.storage.ballot import NONE, unix_ms_of
from kvstore.storage.disk_usage import DiskUsage
from kvstore.storage.engine import (
    OUTBOX_METADATA,
    PURGEABLE_KEYS_MAX,
    CommitFailed,
    CorruptRow,
    CorruptState,
    DatabaseCheck,
    DatabasePreview,
    DataDirectoryCorrupt,
    DataDirectoryLocked,
    DeadRow,
    HintPage,
    LeafComparison,
    OutOfDiskSpace,
    Pause,
    RecordVersion,
    RowPage,
    RowSummary,
    ScanEntry,
    ScanPage,
    ScrubPage,
    StorageBatch,
    StorageError,
    SumLeaves,
    no_pause,
)
from kvstore.storage.fences import fences_digest
from kvstore.storage.keyspace import hash_of, hash_range_of
from kvstore.storage.ranges import KeyRange, RangeBlock, RangeQuery, block_of
from kvstore.storage.record import Hint, Record, ReplicaState
from kvstore.storage.request_log import request_log_digest
from kvstore.storage.row_sizes import SizeBlock

_UNKNOWN_KEY = ReplicaState()


def _new_incarnation() -> str:
    return secrets.token_hex(16)


async def _one_tick() -> None:
    await asyncio.sleep(0)


@dataclass(slots=True)
class MemoryDirectory:
    """The committed data of a MemoryEngine. The directory outlives its engine, and one engine uses it at a time."""

    incarnation: str = field(default_factory=_new_incarnation)
    commit_sequence: int = 0
    metadata: dict[str, bytes] = field(default_factory=dict)
    states: dict[bytes, ReplicaState] = field(default_factory=dict)
    displaced_writes: dict[tuple[bytes, int], Record] = field(default_factory=dict)
    leaves: dict[int, int] = field(default_factory=dict)
    leaves_are_corrupt: bool = False
    """A test sets this flag to simulate corruption of the stored hash tree leaves."""
    hints: dict[int, Hint] = field(default_factory=dict)
    numbers: dict[bytes, int] = field(default_factory=dict)
    """The row number of each key. As with SQLite's rowids, a new row gets the highest number plus one."""
    corrupt_rows: dict[bytes, str] = field(default_factory=dict)
    """The error text for each key whose row is corrupt. Writing the key again repairs the row."""
    corrupt_hints: dict[int, str] = field(default_factory=dict)
    """The error text for each corrupt hint, by hint number."""
    corruption_reason: str | None = None
    """The reason that was passed to `mark_corrupt`. If it is set, opening the directory fails."""
    bytes_free: int = 1 << 40
    """The free disk space. If it is zero or less, every write fails with OutOfDiskSpace."""
    bytes_total: int = 1 << 40
    in_use: bool = False

    def apply(self, batch: StorageBatch) -> None:
        """Commit the batch atomically."""
        self.states.update((key, _as_stored(state)) for key, state in batch.states.items())
        for key in batch.states:
            self.number_of(key)
            self.corrupt_rows.pop(key, None)
        for key in batch.drop:
            self.remove(key)
        if batch.replaces_all_leaves:
            self.leaves.clear()
            self.leaves_are_corrupt = False
        if not self.leaves_are_corrupt:
            self.leaves.update(batch.leaves)
        self.hints.update(batch.hints)
        for number in batch.drop_hints:
            self.hints.pop(number, None)
        for number in (*batch.hints, *batch.drop_hints):
            self.corrupt_hints.pop(number, None)
        self.displaced_writes.update(batch.displaced)
        for displaced_id in batch.drop_displaced:
            self.displaced_writes.pop(displaced_id, None)
        self.metadata.update(batch.metadata)
        for name in batch.drop_metadata:
            self.metadata.pop(name, None)
        self.commit_sequence += 1

    def number_of(self, key: bytes) -> int:
        """Return the row number of a key, assigning a new number if the key has none."""
        number = self.numbers.get(key)
        if number is None:
            number = self.numbers[key] = next(reversed(self.numbers.values()), 0) + 1
        return number

    def remove(self, key: bytes) -> None:
        """Remove the key's row, if there is one."""
        self.states.pop(key, None)
        self.numbers.pop(key, None)
        self.corrupt_rows.pop(key, None)


class MemoryEngine:
    """A StorageEngine that keeps its data in a MemoryDirectory.

    The engine awaits `commit_delay` between the start of a write and its commit. A crash in that interval loses the
    write.
    """

    def __init__(
        self, directory: MemoryDirectory | None = None, *, commit_delay: Callable[[], Awaitable[None]] = _one_tick
    ) -> None:
        self.directory = directory if directory is not None else MemoryDirectory()
        self.loads_inline = False
        """Whether try_load() returns states. By default, every read of an uncached key has to wait for load()."""
        self._commit_delay = commit_delay
        self._last_write: asyncio.Task[None] | None = None
        self._unusable: StorageError | None = StorageError(
            "The storage engine is not open. Nothing was read or written."
        )
        self._next_failure: tuple[str, bool] | None = None
        self._leaves: dict[int, int] = {}

    @property
    def incarnation(self) -> str:
        return self.directory.incarnation

    @property
    def commit_sequence(self) -> int:
        return self.directory.commit_sequence

    @property
    def metadata(self) -> Mapping[str, bytes]:
        return MappingProxyType(self.directory.metadata)

    def take_outbox_metadata(self) -> dict[str, bytes]:
        return {name: value for name, value in self.metadata.items() if name.startswith(OUTBOX_METADATA)}

    async def open(self, check: DatabaseCheck | None = None) -> None:
        if self.directory.in_use:
            raise DataDirectoryLocked("Data directory locked by another engine. Nothing was changed.")
        if self.directory.corruption_reason is not None:
            raise DataDirectoryCorrupt(
                f"Corrupt data directory, as detected when it was last used: {self.directory.corruption_reason}"
            )
        if check is not None and self.commit_sequence:
            is_empty = not (self.directory.hints or any(self.directory.leaves.values()))
            await check(DatabasePreview(self.incarnation, self.commit_sequence, self.metadata, is_empty))
        self.directory.in_use = True
        self._unusable = None
        if not self.directory.leaves_are_corrupt:
            self._leaves = {leaf: total for leaf, total in self.directory.leaves.items() if total}

    async def write(self, batch: StorageBatch) -> None:
        """Commit the batch in a separate task, so that cancelling the caller does not undo the write."""
        self._check_usable()
        self._last_write = asyncio.get_running_loop().create_task(self._commit(batch, self._last_write))
        await asyncio.shield(self._last_write)

    async def load(self, keys: Sequence[bytes]) -> dict[bytes, ReplicaState | CorruptState]:
        self._check_usable()
        corrupt = self.directory.corrupt_rows
        return {
            key: CorruptState(corrupt[key]) if key in corrupt else self.directory.states.get(key, _UNKNOWN_KEY)
            for key in keys
        }

    def try_load(self, keys: Sequence[bytes]) -> dict[bytes, ReplicaState] | None:
        if not self.loads_inline or self._unusable or not self.directory.corrupt_rows.keys().isdisjoint(keys):
            return None
        return {key: self.directory.states.get(key, _UNKNOWN_KEY) for key in keys}

    async def describe(self, keys: Sequence[bytes]) -> list[ScanEntry]:
        self._check_usable()
        records = {key: self.directory.states.get(key, _UNKNOWN_KEY).record for key in keys}
        corrupt = self.directory.corrupt_rows
        return [
            ScanEntry.from_record(key, record, values=False)
            for key, record in records.items()
            if record and key not in corrupt
        ]

    async def scan(
        self,
        prefix: bytes,
        after: bytes | None,
        limit: int,
        values: bool,
        value_bytes_max: int,
        as_of_commit: int | None = None,
    ) -> ScanPage:
        self._check_usable()
        entries: list[ScanEntry] = []
        value_bytes = 0
        for key in sorted(key for key in self.directory.states if key.startswith(prefix)):
            if after is not None and key <= after:
                continue
            record = self.directory.states[key].record
            reason = self.directory.corrupt_rows.get(key)
            if record is None and reason is None:
                continue
            if len(entries) >= limit or (values and entries and value_bytes >= value_bytes_max):
                return ScanPage(entries, complete=False)
            if record is None or reason is not None:
                raise StorageError(f"Listing failed at key {key_for_error(key)}: {reason}")
            entry = ScanEntry.from_record(key, record, values)
            entries.append(entry)
            value_bytes += entry.size
        return ScanPage(entries, complete=True)

    async def read_range(self, query: RangeQuery, as_of_commit: int | None = None) -> RangeBlock:
        self._check_usable()
        states = self.directory.states
        keys = sorted((key for key in states if key in query.keys), reverse=query.keys.reverse)
        block = block_of((ScanEntry.from_record(k, r, True) for k in keys if (r := states[k].record)), query)
        covered = query.keys if block.last is None else query.keys.through(block.last)
        for key, reason in self.directory.corrupt_rows.items():
            if key in covered and key in states:
                raise StorageError(f"Listing failed at key {key_for_error(key)}: {reason}")
        return block

    async def read_sizes(self, ranges: Sequence[KeyRange], limit: int, *, may_lag: bool = False) -> SizeBlock:
        self._check_usable()
        return SizeBlock([]).with_states(self.directory.states, ranges, limit)

    def expect_range_slices(self, slices: int) -> None:
        pass

    async def displaced_writes(self) -> dict[tuple[bytes, int], Record]:
        self._check_usable()
        return dict(self.directory.displaced_writes)

    @property
    def leaves(self) -> Mapping[int, int]:
        return self._leaves

    @property
    def recent_read_error(self) -> str | None:
        return None

    @property
    def leaves_are_corrupt(self) -> bool:
        return self.directory.leaves_are_corrupt

    async def keys(self, after: bytes, limit: int) -> list[bytes]:
        self._check_usable()
        return sorted(key for key in {*self.directory.states, *self.directory.corrupt_rows} if key > after)[:limit]

    async def large_keys(self, cursor: int, rows_max: int, bytes_max: int) -> tuple[list[bytes], int | None]:
        self._check_usable()
        states = self.directory.states
        return [
            key for key, state in states.items() if state.record and len(state.record.value or b"") > bytes_max
        ], None

    async def rows(self, start: int, end: int, after: tuple[int, bytes] | None, limit: int) -> RowPage:
        self._check_usable()
        positions = sorted(
            (key_hash, key)
            for key in self.directory.states
            if start <= (key_hash := hash_of(key)) < end and (after is None or (key_hash, key) > after)
        )
        rows = [_summarize(key, self.directory.states[key]) for _, key in positions[:limit]]
        return RowPage(rows, complete=len(positions) <= limit)

    async def estimate_size(self, start: int, end: int, *, may_wait: bool = False) -> tuple[int, int]:
        self._check_usable()
        records = {key: state.record for key, state in self.directory.states.items() if start <= hash_of(key) < end}
        sizes = [len(key) + len((record and record.value) or b"") for key, record in records.items()]
        return len(sizes), sum(sizes)

    async def expiring(
        self, prefix: bytes, after: bytes, from_ms: int, until_ms: int, limit: int
    ) -> list[tuple[bytes, int]]:
        page = await self.scan(prefix, after, len(self.directory.states), False, 0)
        expiries = [(entry.key, entry.record.expires_at_ms) for entry in page.entries]
        return [expiry for expiry in expiries if from_ms <= expiry[1] <= until_ms][:limit]

    async def purgeable(
        self,
        hash_ranges: Sequence[tuple[int, int]],
        ballot_max: int,
        expired_before_ms: int,
        limit: int = PURGEABLE_KEYS_MAX,
    ) -> dict[bytes, int]:
        ballots: dict[bytes, int] = {}
        for start, end in hash_ranges:
            page = await self.rows(start, end, None, len(self.directory.states))
            found = [
                (row.key, row.ballot)
                for row in page.rows
                if max(row.ballot, row.promised) <= ballot_max
                and (row.ballot == NONE or row.tombstone or 0 < row.expires_at_ms < expired_before_ms)
                and not row.fences
                and row.key not in self.directory.corrupt_rows
            ]
            ballots.update(found[:limit])
        return ballots

    def _intact_records(self, hashes: tuple[int, int], *, fenced: bool) -> list[tuple[bytes, Record]]:
        """Return the tombstones and the values with a TTL in a range of hashes, in the order of the hashes."""
        self._check_usable()
        found = [
            (key, record)
            for key, state in self.directory.states.items()
            if (record := state.record) and bool(record.fences) == fenced
            if (record.value is None or record.expires_at_ms) and hashes[0] <= hash_of(key) < hashes[1]
            if key not in self.directory.corrupt_rows
        ]
        return sorted(found, key=lambda item: hash_of(item[0]))

    async def expired(self, hashes: tuple[int, int], since_ms: int, before_ms: int, limit: int) -> dict[bytes, int]:
        found = [
            (key, len(record.value))
            for key, record in self._intact_records(hashes, fenced=False)
            if record.value is not None and since_ms <= max(record.expires_at_ms, unix_ms_of(record.ballot)) < before_ms
        ]
        return dict(found[:limit])

    async def count_fenced(self, hashes: tuple[int, int]) -> int:
        return len(self._intact_records(hashes, fenced=True))

    async def dead_fenced(
        self, hashes: tuple[int, int], version_max: int, expired_before_ms: int, limit: int
    ) -> list[DeadRow]:
        return [
            DeadRow(key, self.directory.states[key].promised, record.without_value(), len(record.value or b""))
            for key, record in self._intact_records(hashes, fenced=True)
            if (record.version <= version_max if record.value is None else record.expires_at_ms < expired_before_ms)
        ][:limit]

    async def hints(self, after: int, limit: int, value_bytes_max: int) -> HintPage:
        self._check_usable()
        found: dict[int, Hint] = {}
        corrupt: dict[int, str] = {}
        size = 0
        for number in sorted(number for number in self.directory.hints if number > after):
            if len(found) >= limit or (found and size >= value_bytes_max):
                return HintPage(found, complete=False, corrupt=corrupt)
            if number in self.directory.corrupt_hints:
                corrupt[number] = self.directory.corrupt_hints[number]
                continue
            found[number] = self.directory.hints[number]
            size += len(found[number].record.value or b"")
        return HintPage(found, complete=True, corrupt=corrupt)

    async def scrub(self, after: int, limit: int, pause: Pause = no_pause) -> ScrubPage:
        self._check_usable()
        keys = {self.directory.number_of(key): key for key in self.directory.states}
        rows = sorted(number for number in keys if number > after)
        checked = rows[:limit]
        corrupt = self.directory.corrupt_rows
        corrupt_found = [CorruptRow(row, keys[row], corrupt[keys[row]]) for row in checked if keys[row] in corrupt]
        records = ((keys[row], self.directory.states[keys[row]].record) for row in checked if keys[row] not in corrupt)
        marks = [(key, record.marks) for key, record in records if record and record.marks]
        if len(rows) > limit:
            return ScrubPage(len(checked), corrupt_found, checked[-1], marks)
        corrupt_found += [
            CorruptRow(0, self.directory.hints[number].key, reason)
            for number, reason in sorted(self.directory.corrupt_hints.items())
        ]
        other_rows = len(self.directory.displaced_writes) + len(self.directory.hints)
        return ScrubPage(len(checked) + other_rows, corrupt_found, None, marks)

    async def compare_leaves(self, leaves: range, leaf_count: int, rows_max: int, sums_of: SumLeaves) -> LeafComparison:
        versions = await self.versions(
            hash_range_of(leaves[0], leaf_count)[0], hash_range_of(leaves[-1], leaf_count)[1]
        )
        stored = {leaf: total for leaf, total in self.directory.leaves.items() if leaf in leaves}
        return LeafComparison.of(leaves.stop, len(versions), stored, sums_of(versions))

    async def versions(self, start: int, end: int) -> list[RecordVersion]:
        self._check_usable()
        return [
            (key, state.ballot, fences_digest(state.record.fences))
            for key, state in self.directory.states.items()
            if state.record is not None and start <= hash_of(key) < end
        ]

    async def repair_rows(self, rows: Sequence[int]) -> None:
        self._check_usable()
        corrupt_keys = [key for key in self.directory.corrupt_rows if self.directory.number_of(key) in rows]
        for key in corrupt_keys:
            self.directory.remove(key)
        self.directory.commit_sequence += bool(corrupt_keys)

    async def compact(self, remaining: range | None, limit: int) -> range:
        """Return an empty range, because there are no pages to compact."""
        self._check_usable()
        return range(0)

    async def reclaim(self, bytes_max: int, spare_share: float = 0.0) -> int:
        """Return 0, because there is no disk space to reclaim."""
        self._check_usable()
        return 0

    def free_bytes(self) -> tuple[int, int]:
        return self.directory.bytes_free, self.directory.bytes_total

    def disk_usage(self) -> DiskUsage:
        """Report that the database takes all the used space."""
        return DiskUsage(self.directory.bytes_total - self.directory.bytes_free)

    async def verify_files(self) -> None:
        """Do nothing, because there are no files."""

    def log_bytes(self) -> int:
        """Return 0, because there is no write-ahead log."""
        return 0

    def mark_corrupt(self, reason: str) -> None:
        self.directory.corruption_reason = reason

    async def close(self) -> None:
        if self._last_write is not None:
            await asyncio.wait([self._last_write])
        self._release_directory(StorageError("The storage engine is closed. Nothing was read or written."))

    def crash(self) -> None:
        """Simulate a power failure: lose the write in progress, cancel its caller, and reject all further calls.

        To restart with the committed data, create `MemoryEngine(crashed.directory)`.
        """
        if self._last_write is not None:
            self._last_write.cancel()
        self._release_directory(StorageError("The storage engine has crashed. Uncommitted writes are lost."))

    def fail_next_commit(self, reason: str, *, applied: bool = False) -> None:
        """Make the next commit raise CommitFailed. As on a real disk, the batch may have been `applied` anyway."""
        self._next_failure = (reason, applied)

    def corrupt_row(self, key: bytes, reason: str) -> None:
        """Corrupt the row of a key. Until the key is written again, it loads as CorruptState and makes scans fail."""
        self.directory.corrupt_rows[key] = reason

    async def _commit(self, batch: StorageBatch, previous: asyncio.Task[None] | None) -> None:
        if previous is not None and not previous.done():  # The previous write continues if its caller is cancelled.
            await asyncio.wait([previous])
        await self._commit_delay()
        self._check_usable()
        if self.directory.bytes_free <= 0:
            raise OutOfDiskSpace("Disk full. Nothing was written.")
        if self._next_failure is None:
            self.directory.apply(batch)
            return
        reason, applied = self._next_failure
        if applied:
            self.directory.apply(batch)
        self._unusable = CommitFailed(f"{reason}; what was being written may or may not be on disk")
        raise self._unusable

    def _release_directory(self, error: StorageError) -> None:
        if isinstance(self._unusable, CommitFailed) or self._unusable is None:
            self.directory.in_use = False
        self._unusable = error

    def _check_usable(self) -> None:
        if self._unusable is not None:
            raise type(self._unusable)(str(self._unusable))


def _as_stored(state: ReplicaState) -> ReplicaState:
    """Return the state without its GC watermark, which is stored per partition and not per row."""
    return ReplicaState(state.promised, state.record) if state.watermark else state


def _summarize(key: bytes, state: ReplicaState) -> RowSummary:
    record = state.record
    if record is None:
        return RowSummary(key, state.promised, NONE, NONE, False, 0)
    is_tombstone = record.value is None
    fences = fences_digest(record.fences)
    return RowSummary(
        key,
        state.promised,
        record.ballot,
        record.version,
        is_tombstone,
        record.expires_at_ms,
        fences,
        request_log_digest(record.requests),
    )
