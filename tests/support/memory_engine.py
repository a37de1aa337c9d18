"""MemoryEngine: the engine's meaning in dictionaries, and a disk that tests and the simulator can pull the plug on.

No threads, no clock, no dice but the incarnation, which can be given: with a deterministic event loop, a run is
repeatable. What survives a crash is in the MemoryDirectory; what does not is in the MemoryEngine.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from types import MappingProxyType

from kvstore.storage.ballot import NONE
from kvstore.storage.engine import (
    LOG_TRUNCATED_METADATA,
    CommitFailed,
    CorruptRow,
    CorruptState,
    DataDirectoryCorrupt,
    DataDirectoryLocked,
    HintPage,
    OutOfDiskSpace,
    RowPage,
    RowSummary,
    ScanEntry,
    ScanPage,
    ScrubPage,
    StorageBatch,
    StorageError,
)
from kvstore.storage.fences import fences_digest
from kvstore.storage.keyspace import hash_of
from kvstore.storage.record import Hint, Record, ReplicaState
from kvstore.storage.request_log import request_log_digest
from kvstore.storage.sqlite.rows import format_key

_NEVER_HEARD_OF = ReplicaState()


def _new_incarnation() -> str:
    return secrets.token_hex(16)


async def _one_turn() -> None:
    await asyncio.sleep(0)


@dataclass(slots=True)
class MemoryDirectory:
    """What is committed: the disk of a MemoryEngine. Survives its engine, and serves one at a time."""

    incarnation: str = field(default_factory=_new_incarnation)
    commit_sequence: int = 0
    metadata: dict[str, bytes] = field(default_factory=dict)
    states: dict[bytes, ReplicaState] = field(default_factory=dict)
    displaced_writes: dict[tuple[bytes, int], Record] = field(default_factory=dict)
    leaves: dict[int, int] = field(default_factory=dict)
    leaves_are_corrupt: bool = False
    """Set by a test: what is on disk of the leaves has rotted."""
    hints: dict[int, Hint] = field(default_factory=dict)
    numbers: dict[bytes, int] = field(default_factory=dict)
    """The number of each key's row. A row that is made takes the one behind the highest, as a table's do."""
    corrupt_rows: dict[bytes, str] = field(default_factory=dict)
    """Keys whose row has rotted, with the reason; writing the key anew mends it."""
    corrupt_hints: dict[int, str] = field(default_factory=dict)
    """Hints that have rotted, with the reason."""
    log_truncation_reason: str | None = None
    """Set by a test that takes commits away; None again once the fact LOG_TRUNCATED_METADATA is written empty."""
    corruption_reason: str | None = None
    """Why it must not be opened again."""
    bytes_free: int = 1 << 40
    """Room on the disk; a write into less than none of it fails with OutOfDiskSpace."""
    bytes_total: int = 1 << 40
    in_use: bool = False

    def apply(self, batch: StorageBatch) -> None:
        """Commits the batch, all of it at once."""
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
        for kept in batch.drop_displaced:
            self.displaced_writes.pop(kept, None)
        self.metadata.update(batch.metadata)
        if batch.metadata.get(LOG_TRUNCATED_METADATA) == b"":
            self.log_truncation_reason = None
        self.commit_sequence += 1

    def number_of(self, key: bytes) -> int:
        """The number of the key's row, which it is given if it has none."""
        number = self.numbers.get(key)
        if number is None:
            number = self.numbers[key] = next(reversed(self.numbers.values()), 0) + 1
        return number

    def remove(self, key: bytes) -> None:
        """Removes the key's row, if there is one."""
        self.states.pop(key, None)
        self.numbers.pop(key, None)
        self.corrupt_rows.pop(key, None)


class MemoryEngine:
    """An Engine over a MemoryDirectory.

    commit_delay is awaited between the start of a write and its commit: the time in which a crash loses it.
    """

    def __init__(
        self, directory: MemoryDirectory | None = None, *, commit_delay: Callable[[], Awaitable[None]] = _one_turn
    ) -> None:
        self.directory = directory if directory is not None else MemoryDirectory()
        self._commit_delay = commit_delay
        self._last_write: asyncio.Task[None] | None = None
        self._unusable: StorageError | None = StorageError("this engine is not open. Nothing was read or written.")
        self._failing: tuple[str, bool] | None = None
        self._leaves: dict[int, int] = {}

    @property
    def incarnation(self) -> str:
        """See Engine."""
        return self.directory.incarnation

    @property
    def commit_sequence(self) -> int:
        """See Engine."""
        return self.directory.commit_sequence

    @property
    def metadata(self) -> Mapping[str, bytes]:
        """See Engine."""
        return MappingProxyType(self.directory.metadata)

    async def open(self) -> None:
        """See Engine."""
        if self.directory.in_use:
            raise DataDirectoryLocked(
                "another engine uses this directory; Nothing was changed. Close or crash it first"
            )
        if self.directory.corruption_reason is not None:
            raise DataDirectoryCorrupt(
                f"this directory was found to be damaged when it was last used: {self.directory.corruption_reason}"
            )
        self.directory.in_use = True
        self._unusable = None
        if not self.directory.leaves_are_corrupt:
            self._leaves = {leaf: total for leaf, total in self.directory.leaves.items() if total}

    async def write(self, batch: StorageBatch) -> None:
        """See Engine. In a task of its own, because cancelling the caller must not undo it."""
        self._refuse_if_unusable()
        self._last_write = asyncio.get_running_loop().create_task(self._commit(batch, self._last_write))
        await asyncio.shield(self._last_write)

    async def load(self, keys: Sequence[bytes]) -> dict[bytes, ReplicaState | CorruptState]:
        """See Engine."""
        self._refuse_if_unusable()
        damaged = self.directory.corrupt_rows
        return {
            key: CorruptState(damaged[key]) if key in damaged else self.directory.states.get(key, _NEVER_HEARD_OF)
            for key in keys
        }

    async def describe(self, keys: Sequence[bytes]) -> list[ScanEntry]:
        """See Engine."""
        self._refuse_if_unusable()
        records = {key: self.directory.states.get(key, _NEVER_HEARD_OF).record for key in keys}
        damaged = self.directory.corrupt_rows
        return [
            ScanEntry.from_record(key, one, values=False) for key, one in records.items() if one and key not in damaged
        ]

    async def scan(
        self, prefix: bytes, after: bytes | None, limit: int, values: bool, value_bytes_max: int
    ) -> ScanPage:
        """See Engine."""
        self._refuse_if_unusable()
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
                raise StorageError(f"the listing can't go on at key {format_key(key)}: {reason}")
            entry = ScanEntry.from_record(key, record, values)
            entries.append(entry)
            value_bytes += entry.size
        return ScanPage(entries, complete=True)

    async def displaced_writes(self) -> dict[tuple[bytes, int], Record]:
        """See Engine."""
        self._refuse_if_unusable()
        return dict(self.directory.displaced_writes)

    @property
    def log_truncation_reason(self) -> str | None:
        """See Engine."""
        return self.directory.log_truncation_reason

    @property
    def leaves(self) -> Mapping[int, int]:
        """See Engine."""
        return self._leaves

    @property
    def leaves_are_corrupt(self) -> bool:
        """See Engine."""
        return self.directory.leaves_are_corrupt

    async def keys(self, after: bytes, limit: int) -> list[bytes]:
        """See Engine."""
        self._refuse_if_unusable()
        return sorted(key for key in {*self.directory.states, *self.directory.corrupt_rows} if key > after)[:limit]

    async def rows(self, start: int, end: int, after: tuple[int, bytes] | None, limit: int) -> RowPage:
        """See Engine."""
        self._refuse_if_unusable()
        places = sorted(
            (place, key)
            for key in self.directory.states
            if start <= (place := hash_of(key)) < end and (after is None or (place, key) > after)
        )
        rows = [_row_of(key, self.directory.states[key]) for _, key in places[:limit]]
        return RowPage(rows, complete=len(places) <= limit)

    async def estimate_size(self, start: int, end: int) -> tuple[int, int]:
        """See Engine."""
        self._refuse_if_unusable()
        records = {key: state.record for key, state in self.directory.states.items() if start <= hash_of(key) < end}
        sizes = [len(key) + len(one.value) for key, one in records.items() if one is not None and one.value is not None]
        return len(sizes), sum(sizes)

    async def expiring(
        self, prefix: bytes, after: bytes, from_ms: int, until_ms: int, limit: int
    ) -> list[tuple[bytes, int]]:
        """See Engine."""
        page = await self.scan(prefix, after, len(self.directory.states), False, 0)
        moments = [(entry.key, entry.record.expires_at_ms) for entry in page.entries]
        return [one for one in moments if from_ms <= one[1] <= until_ms][:limit]

    async def purgeable(self, start: int, end: int, ballot_max: int, expired_before_ms: int) -> list[bytes]:
        """See Engine."""
        page = await self.rows(start, end, None, len(self.directory.states))
        return [
            row.key
            for row in page.rows
            if max(row.ballot, row.promised) <= ballot_max
            and (row.ballot == NONE or row.tombstone or 0 < row.expires_at_ms < expired_before_ms)
            and not row.fences
        ]

    async def hints(self, after: int, limit: int, value_bytes_max: int) -> HintPage:
        """See Engine."""
        self._refuse_if_unusable()
        found: dict[int, Hint] = {}
        damaged: dict[int, str] = {}
        size = 0
        for number in sorted(number for number in self.directory.hints if number > after):
            if len(found) >= limit or (found and size >= value_bytes_max):
                return HintPage(found, complete=False, corrupt=damaged)
            if number in self.directory.corrupt_hints:
                damaged[number] = self.directory.corrupt_hints[number]
                continue
            found[number] = self.directory.hints[number]
            size += len(found[number].record.value or b"")
        return HintPage(found, complete=True, corrupt=damaged)

    async def scrub(self, after: int, limit: int) -> ScrubPage:
        """See Engine."""
        self._refuse_if_unusable()
        keys = {self.directory.number_of(key): key for key in self.directory.states}
        rows = sorted(number for number in keys if number > after)
        some = rows[:limit]
        damaged = self.directory.corrupt_rows
        rotten = [CorruptRow(row, keys[row], damaged[keys[row]]) for row in some if keys[row] in damaged]
        if len(rows) > limit:
            return ScrubPage(len(some), rotten, some[-1])
        rotten += [
            CorruptRow(0, self.directory.hints[number].key, reason)
            for number, reason in sorted(self.directory.corrupt_hints.items())
        ]
        others = len(self.directory.displaced_writes) + len(self.directory.hints)
        return ScrubPage(len(some) + others, rotten, None)

    async def repair_rows(self, rows: Sequence[int]) -> None:
        """See Engine."""
        self._refuse_if_unusable()
        still = [key for key in self.directory.corrupt_rows if self.directory.number_of(key) in rows]
        for key in still:
            self.directory.remove(key)
        self.directory.commit_sequence += bool(still)

    async def compact(self, remaining: range | None, limit: int) -> range:
        """See Engine. There are no gaps."""
        self._refuse_if_unusable()
        return range(0)

    async def reclaim(self, bytes_max: int) -> int:
        """See Engine. There is nothing to give back."""
        self._refuse_if_unusable()
        return 0

    def free_bytes(self) -> tuple[int, int]:
        """See Engine."""
        return self.directory.bytes_free, self.directory.bytes_total

    def log_bytes(self) -> int:
        """See Engine. There is none."""
        return 0

    def mark_corrupt(self, reason: str) -> None:
        """See Engine."""
        self.directory.corruption_reason = reason

    async def close(self) -> None:
        """See Engine."""
        if self._last_write is not None:
            await asyncio.wait([self._last_write])
        self._leave(StorageError("this engine is closed. Nothing was read or written."))

    def crash(self) -> None:
        """The plug is pulled: a write under way is lost and its caller cancelled; this engine refuses everything.

        What was committed is in `directory`, for a new engine: `MemoryEngine(crashed.directory)`.
        """
        if self._last_write is not None:
            self._last_write.cancel()
        self._leave(StorageError("this engine has crashed; what it had not committed is lost"))

    def fail_next_commit(self, reason: str, *, applied: bool = False) -> None:
        """Makes the next commit raise CommitFailed, after it was applied or without: a real disk does either."""
        self._failing = (reason, applied)

    def corrupt_row(self, key: bytes, reason: str) -> None:
        """Rots the row of a key: it loads as Damaged, and a scan that meets it fails, until it is written anew."""
        self.directory.corrupt_rows[key] = reason

    async def _commit(self, batch: StorageBatch, previous: asyncio.Task[None] | None) -> None:
        if previous is not None and not previous.done():  # its caller was cancelled, it was not
            await asyncio.wait([previous])
        await self._commit_delay()
        self._refuse_if_unusable()
        if self.directory.bytes_free <= 0:
            raise OutOfDiskSpace("Disk full. Nothing was written.")
        if self._failing is None:
            self.directory.apply(batch)
            return
        reason, applied = self._failing
        if applied:
            self.directory.apply(batch)
        self._unusable = CommitFailed(f"{reason}; what was being written may or may not be on disk")
        raise self._unusable

    def _leave(self, why: StorageError) -> None:
        if isinstance(self._unusable, CommitFailed) or self._unusable is None:
            self.directory.in_use = False
        self._unusable = why

    def _refuse_if_unusable(self) -> None:
        if self._unusable is not None:
            raise type(self._unusable)(str(self._unusable))


def _as_stored(state: ReplicaState) -> ReplicaState:
    """Without the floor, which is not a row's but a partition's."""
    return ReplicaState(state.promised, state.record) if state.watermark else state


def _row_of(key: bytes, state: ReplicaState) -> RowSummary:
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
