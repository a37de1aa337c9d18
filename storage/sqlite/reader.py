"""Reader: loads, scans and sweeps over read-only connections, so that a long scan does not hold up a load.

Each connection has a thread. Every query here is one call, whole in itself: nothing is held open between two awaits,
so a cancelled reader leaves no snapshot behind that would keep the log from being emptied.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from kvstore.storage.engine import (
    CorruptPages,
    CorruptState,
    HintPage,
    RowPage,
    RowSummary,
    ScanEntry,
    ScanPage,
    StorageError,
)
from kvstore.storage.keyspace import hash_of
from kvstore.storage.record import Hint, Record, ReplicaState
from kvstore.storage.sqlite import schema
from kvstore.storage.sqlite.errors import is_corruption, is_malformed
from kvstore.storage.sqlite.read_connection import ReadConnection
from kvstore.storage.sqlite.rows import SIZE, SqlRow, format_key, hint_of, state_of, summarize_row
from kvstore.storage.sqlite.thread import WorkerThread

KEYS_PER_LOAD = (1, 8, 64)
"""Sizes of a query's list of keys: a few, so that each stays prepared; a shorter list repeats its last key."""

ROWS_PER_STEP = 256
KEYS_PER_STEP = 4_096
HINTS_PER_STEP = 16
"""What is fetched at a time; a hint may be a megabyte."""

ROWS_WEIGHED = 1_000
"""Of a range: its number of keys is then known to about three in a hundred."""

CACHE_SHARES = (1 / 2, 7 / 16, 1 / 16)
"""Of loads, scans and sweeps: a sweep comes by each page once, and has to forget what it read."""

_SELECTS = {size: schema.select_records(size) for size in KEYS_PER_LOAD}
_SELECT_HEADERS = {size: schema.select_headers(size) for size in KEYS_PER_LOAD}


class SqliteReader:
    """Reads what is committed. Made by Reader.open, ended by close."""

    def __init__(self, database: Path, cache_bytes: int) -> None:
        self._connections = [ReadConnection(database, int(cache_bytes * share)) for share in CACHE_SHARES]
        self._loads, self._scans, self._scrubs = self._connections

    @classmethod
    async def open(cls, database: Path, cache_bytes: int, daemon_thread: WorkerThread) -> SqliteReader:
        """Opens the connections, with so many bytes of cache in all. Raises DataDirectoryUnusable or sqlite3.Error."""
        reader = cls(database, cache_bytes)
        try:
            for connection in reader._connections:
                await connection.open(daemon_thread)
        except BaseException:
            await reader.close()
            raise
        return reader

    async def load(self, keys: Sequence[bytes]) -> dict[bytes, ReplicaState | CorruptState]:
        """See Engine.load."""
        wanted = list(dict.fromkeys(keys))
        found: dict[bytes, ReplicaState | CorruptState] = {}
        for start in range(0, len(wanted), KEYS_PER_LOAD[-1]):
            found.update(await self._load_chunk(wanted[start : start + KEYS_PER_LOAD[-1]]))
        return found

    async def _load_chunk(self, keys: list[bytes]) -> dict[bytes, ReplicaState | CorruptState]:
        size = next(size for size in KEYS_PER_LOAD if size >= len(keys))
        try:
            rows = await self._loads.fetch(_SELECTS[size], keys + keys[-1:] * (size - len(keys)))
        except sqlite3.DatabaseError as error:
            return await self._load_around_damage(keys, error)
        states = {row[0]: state_of(row) for row in rows}
        if len(states) < len(rows) or not states.keys() <= set(keys):  # the index led to rows that bear other keys
            return await self._load_around_damage(keys, None)
        return {key: states.get(key, _NEVER_HEARD_OF) for key in keys}

    async def _load_around_damage(
        self, keys: list[bytes], error: sqlite3.DatabaseError | None
    ) -> dict[bytes, ReplicaState | CorruptState]:
        """One key at a time, so that a bad page or row costs only the keys on it."""
        if error is not None and not is_corruption(error):
            raise StorageError(f"reading {len(keys)} keys failed: {error}") from error
        return {key: await self._load_one(key) for key in keys}

    async def _load_one(self, key: bytes) -> ReplicaState | CorruptState:
        try:
            rows = await self._loads.fetch(_SELECTS[1], (key,))
        except sqlite3.DatabaseError as error:
            if not is_corruption(error):
                raise StorageError(f"reading key {format_key(key)} failed: {error}") from error
            return CorruptState(f"the record of key {format_key(key)} can't be read: {error}")
        if not rows:
            return _NEVER_HEARD_OF
        if rows[0][0] != key:
            return CorruptState(
                f"the record of key {format_key(key)} bears the key {format_key(rows[0][0])}: it has changed on disk"
            )
        return state_of(rows[0])

    async def describe(self, keys: list[bytes]) -> list[ScanEntry]:
        """See Engine.describe."""
        entries = []
        for start in range(0, len(keys), KEYS_PER_LOAD[-1]):
            some = keys[start : start + KEYS_PER_LOAD[-1]]
            size = next(size for size in KEYS_PER_LOAD if size >= len(some))
            try:
                rows = await self._loads.fetch(_SELECT_HEADERS[size], some + some[-1:] * (size - len(some)))
            except sqlite3.Error as error:
                raise StorageError(f"reading the sizes of {len(some)} values failed: {error}") from error
            entries += [
                ScanEntry(row[0], state.record, row[SIZE] or 0, row[SIZE] is None)
                for row in rows
                if isinstance(state := state_of(row), ReplicaState) and state.record is not None
            ]
        return entries

    async def scan(
        self, prefix: bytes, after: bytes | None, limit: int, values: bool, value_bytes_max: int
    ) -> ScanPage:
        """See Engine.scan."""
        start = prefix if after is None else max(prefix, successor(after))
        end = end_of_prefix(prefix)
        sql = schema.scan_records(values, bounded=end is not None)
        end_bound = b"" if end is None else end
        step = min(ROWS_PER_STEP, limit + 1) if values else ROWS_PER_STEP
        limits = (step, value_bytes_max) if values else (step,)
        entries: list[ScanEntry] = []
        value_bytes = 0
        while True:
            rows = await self._fetch_step(sql, (start, end_bound, *limits))
            for row in rows:
                state = state_of(row)
                size = row[SIZE]
                if isinstance(state, ReplicaState) and state.record is None:
                    continue  # there is only a promise
                if len(entries) >= limit or (values and entries and value_bytes >= value_bytes_max):
                    return ScanPage(entries, complete=False)
                if isinstance(state, CorruptState):
                    reason = f"the listing can't go on: {state.reason}"
                    raise StorageError(f"{reason}. Reading that key settles it from its replicas")
                assert state.record is not None
                entries.append(ScanEntry(row[0], state.record, size or 0, size is None))
                value_bytes += entries[-1].size
            if len(rows) < step and not (rows and values and value_bytes >= value_bytes_max):
                return ScanPage(entries, complete=True)
            start = successor(rows[-1][0])

    async def _fetch_step(self, sql: str, parameters: tuple[bytes | int, ...]) -> list[SqlRow]:
        try:
            return await self._scans.fetch(sql, parameters)
        except sqlite3.Error as error:
            start = format_key(parameters[0]) if parameters else "the first"
            kind = CorruptPages if is_malformed(error) else StorageError
            raise kind(f"the records from {start} on can't be listed: {error}") from error

    async def displaced_writes(self) -> dict[tuple[bytes, int], Record]:
        """See Engine.kept_aside. Raises StorageError for a row whose checksum does not match."""
        kept: dict[tuple[bytes, int], Record] = {}
        for row in await self._fetch_step(schema.SELECT_DISPLACED, ()):
            state = state_of(row)
            if isinstance(state, CorruptState) or state.record is None:
                reason = state.reason if isinstance(state, CorruptState) else "it has no ballot"
                raise StorageError(f"a record that was kept aside to be merged back is lost: {reason}")
            kept[row[0], state.record.version] = state.record
        return kept

    async def keys(self, after: bytes, limit: int) -> list[bytes]:
        """See Engine.keys."""
        return [key for (key,) in await self._fetch_step(schema.KEYS, (after, limit))]

    async def rows(self, first: int, behind: int, after: tuple[int, bytes] | None, limit: int) -> RowPage:
        """See Engine.rows."""
        rows: list[RowSummary] = []
        after = after or (first - 1, b"")
        while True:
            step = min(limit - len(rows), KEYS_PER_STEP)
            found = await self._fetch_step(schema.ROWS_BY_HASH, (max(first, after[0]), behind, *after, step + 1))
            rows += [summarize_row(row[1:]) for row in found[:step] if _is_at_its_place(row)]
            if len(found) <= step:
                return RowPage(rows, complete=True)
            if len(rows) >= limit:
                return RowPage(rows, complete=False)
            after = found[step - 1][:2]

    async def estimate_size(self, first: int, behind: int) -> tuple[int, int]:
        """See Engine.weigh. Places are hashes, so the first rows are a fair sample."""
        ((rows, values, size, last),) = await self._fetch_step(schema.ESTIMATE_SIZE, (first, behind, ROWS_WEIGHED))
        times = 1 if rows < ROWS_WEIGHED else (behind - first) / (last + 1 - first)
        return round(values * times), round(size * times)

    async def expiring(
        self, prefix: bytes, after: bytes, from_ms: int, until_ms: int, limit: int
    ) -> list[tuple[bytes, int]]:
        """See Engine.expiring."""
        bounds = max(prefix, successor(after)), prefix + b"\xff"  # which is in no key: they are UTF-8
        return [
            (row[0], row[1]) for row in await self._fetch_step(schema.EXPIRING, (*bounds, from_ms, until_ms, limit))
        ]

    async def purgeable(self, first: int, behind: int, ballot_max: int, expired_before_ms: int) -> list[bytes]:
        """See Engine.purgeable."""
        found = await self._fetch_step(schema.PURGEABLE, (first, behind, ballot_max, expired_before_ms))
        return [row[1] for row in found if _is_at_its_place(row)]

    async def hints(self, after: int, limit: int, value_bytes_max: int) -> HintPage:
        """See Engine.hints."""
        hints: dict[int, Hint] = {}
        damaged: dict[int, str] = {}
        value_bytes = 0
        while True:
            found = await self._fetch_step(schema.SELECT_HINTS, (after, HINTS_PER_STEP))
            for row in found:
                if len(hints) >= limit or (hints and value_bytes >= value_bytes_max):
                    return HintPage(hints, complete=False, corrupt=damaged)
                hint = hint_of(row)
                if isinstance(hint, CorruptState):
                    damaged[row[0]] = hint.reason
                else:
                    hints[row[0]] = hint
                    value_bytes += len(hint.record.value or b"")
            if len(found) < HINTS_PER_STEP:
                return HintPage(hints, complete=True, corrupt=damaged)
            after = found[-1][0]

    async def fetch_uncached(self, sql: str, parameters: Sequence[Any]) -> list[SqlRow]:
        """A query of the scrub, which must not hold up loads. Raises sqlite3.Error.

        It is answered from the file. Out of its page cache SQLite would give, until the next commit, what was there
        before it rotted; and would pass over, the second time, that the cells of a page are malformed.
        """
        await self._scrubs.fetch(schema.DROP_PAGE_CACHE)
        return await self._scrubs.fetch(sql, parameters)

    async def close(self) -> None:
        """Finishes the queries under way. Idempotent."""
        for connection in self._connections:
            await connection.close()


_NEVER_HEARD_OF = ReplicaState()


def _is_at_its_place(row: SqlRow) -> bool:
    """Whether a row's place, which no checksum covers, is its key's: at another it is some other partition's."""
    place, key = row[:2]
    return isinstance(key, bytes) and bool(hash_of(key) == place)


def successor(key: bytes) -> bytes:
    """The key right behind this one in byte order."""
    return key + b"\0"


def end_of_prefix(prefix: bytes) -> bytes | None:
    """The first key behind all that start with the prefix; None when there is none (b"", b"\\xff\\xff")."""
    stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes([stem[-1] + 1]) if stem else None
