"""The read queries of the SQLite storage engine.

Key lookups, scans and the background corruption check (the scrub) each have their own read-only connection and thread,
so a long scan never delays a lookup. A lookup of a few keys can also run without a thread (inline_reader.py). The
queries see only the records table; SqliteEngine adds the recent writes that are still in the state journal.
storage/engine.py documents the methods in full.
"""

import operator
import sqlite3
import time
from collections.abc import Awaitable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from kvstore.process.redaction import key_for_error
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
from kvstore.storage.io_errors import log_failed_read
from kvstore.storage.keyspace import end_of_prefix, hash_of
from kvstore.storage.record import Hint, Record, ReplicaState
from kvstore.storage.sqlite import schema
from kvstore.storage.sqlite.errors import is_corruption, is_malformed
from kvstore.storage.sqlite.ranges.columns import SEPARATOR, bytes_of, concatenated
from kvstore.storage.sqlite.reading.inline_reader import InlineReader
from kvstore.storage.sqlite.reading.read_connection import ReadConnection
from kvstore.storage.sqlite.rows import SIZE, SqlRow, hint_of, state_of, summarize_row
from kvstore.storage.sqlite.thread import DatabaseThread

KEYS_PER_LOAD = (1, 8, 64)
"""The numbers of keys that a lookup query can take. Having few sizes keeps each statement in SQLite's cache.

A shorter list of keys is padded by repeating its last key.
"""

ROWS_PER_STEP = 256
"""The maximum number of records that a scan fetches with one query."""
KEYS_PER_STEP = 4_096
"""The maximum number of rows per query when rows are listed by key hash. These rows are small: they have no values."""
HINTS_PER_STEP = 16
"""The number of hints (writes kept for unreachable replicas) fetched per query. It is small, as one can be a megabyte.
"""

SAMPLE_ROWS = 1_000
"""The number of rows sampled to estimate the size of a hash range. The key count is then accurate to about 3%."""

CACHE_SHARES = (1 / 2, 7 / 16, 1 / 16)
"""The fractions of the read cache for lookups, scans and the corruption check. The check bypasses its cache and gets
little.
"""

READ_ERROR_KEPT_S = 300.0
"""A failed read is reported for this long, so that a page that is read only now and then stays visible."""

_JOINED_KEYS = f"SELECT count(*), {concatenated('key')} FROM ({schema.KEYS})"
_SELECTS = {size: schema.select_records(size) for size in KEYS_PER_LOAD}
_SELECT_HEADERS = {size: schema.select_headers(size) for size in KEYS_PER_LOAD}


class SqliteReader:
    """Reads committed rows from a node's database. Create it with `SqliteReader.open`."""

    def __init__(self, database: Path, cache_bytes: int) -> None:
        self._database = database
        self._connections = [ReadConnection(database, int(cache_bytes * share)) for share in CACHE_SHARES]
        self._loads, self._scans, self._scrubs = self._connections
        self.inline: InlineReader | None = None
        self._read_error: str | None = None
        self._read_error_until_s = 0.0

    @classmethod
    async def open(cls, database: Path, cache_bytes: int, daemon_thread: DatabaseThread) -> SqliteReader:
        """Open the read connections, which share `cache_bytes` of page cache.

        ReadConnection.open explains `daemon_thread`. Raises DataDirectoryUnusable or sqlite3.Error.
        """
        reader = cls(database, cache_bytes)
        try:
            for connection in reader._connections:
                await connection.open(daemon_thread)
            reader.inline = await daemon_thread.submit(partial(InlineReader, database))
        except BaseException:
            await reader.close()
            raise
        return reader

    @property
    def recent_read_error(self) -> str | None:
        return self._read_error if time.monotonic() < self._read_error_until_s else None

    def _note_failed_read(self, error: sqlite3.Error) -> None:
        log_failed_read(self._database, error)
        self._read_error = f"Disk error or corrupt page: a recent read of {self._database} failed ({error})."
        self._read_error_until_s = time.monotonic() + READ_ERROR_KEPT_S

    async def load(self, keys: Sequence[bytes]) -> dict[bytes, ReplicaState | CorruptState]:
        """Return the stored state of each key, using one query for up to 64 keys."""
        found: dict[bytes, ReplicaState | CorruptState] = {}
        for chunk in _chunks(list(dict.fromkeys(keys))):
            # After corruption, each key gets its own query, so that a page or row affects only the keys stored in it.
            found |= await self._load_chunk(chunk) or {key: await self._load_one(key) for key in chunk}
        return found

    async def _load_chunk(self, keys: list[bytes]) -> dict[bytes, ReplicaState | CorruptState] | None:
        """Load keys with one query. Return None if it meets a corrupt page, or if the index returns other keys."""
        try:
            rows = await self._look_up(_SELECTS, keys)
        except sqlite3.DatabaseError as error:
            if not is_corruption(error):
                raise StorageError(f"Read failed for {len(keys)} keys: {error}.") from error
            self._note_failed_read(error)
            return None
        states = {row[0]: state_of(row) for row in rows}
        if len(states) < len(rows) or not states.keys() <= set(keys):
            return None
        return {key: states.get(key, _UNKNOWN_KEY) for key in keys}

    def _look_up(self, selects: Mapping[int, str], keys: list[bytes]) -> Awaitable[list[SqlRow]]:
        size = next(size for size in KEYS_PER_LOAD if size >= len(keys))
        return self._loads.fetch(selects[size], keys + keys[-1:] * (size - len(keys)))

    async def _load_one(self, key: bytes) -> ReplicaState | CorruptState:
        try:
            rows = await self._loads.fetch(_SELECTS[1], (key,))
        except sqlite3.DatabaseError as error:
            if not is_corruption(error):
                raise StorageError(f"Read failed for key {key_for_error(key)}: {error}.") from error
            return CorruptState(
                f"the record of key {key_for_error(key)} cannot be read, because the disk failed or the database is "
                f"corrupt: {error}",
                is_unreadable=True,
            )
        if not rows:
            return _UNKNOWN_KEY
        if rows[0][0] != key:
            return CorruptState(
                f"the record of key {key_for_error(key)} is corrupt: "
                f"its row contains the key {key_for_error(rows[0][0])}"
            )
        return state_of(rows[0])

    async def describe(self, keys: Sequence[bytes]) -> list[ScanEntry]:
        """Return the records of these keys and the sizes of their values, without reading the values."""
        entries = []
        for chunk in _chunks(list(keys)):
            try:
                rows = await self._look_up(_SELECT_HEADERS, chunk)
            except sqlite3.Error as error:
                raise StorageError(f"Read failed for the sizes of {len(chunk)} values: {error}.") from error
            entries += [
                ScanEntry(row[0], state.record, row[SIZE] or 0, row[SIZE] is None)
                for row in rows
                if isinstance(state := state_of(row), ReplicaState) and state.record is not None
            ]
        return entries

    async def scan(
        self, prefix: bytes, after: bytes | None, limit: int, values: bool, value_bytes_max: int
    ) -> ScanPage:
        """List one page of the records whose keys start with `prefix` and sort after `after`."""
        start = prefix if after is None else max(prefix, successor(after))
        end = end_of_prefix(prefix)
        sql = schema.scan_records(values, bounded=end is not None)
        end_bound = b"" if end is None else end
        step = min(ROWS_PER_STEP, limit + 1) if values else ROWS_PER_STEP
        limits = (step, value_bytes_max) if values else (step,)
        entries: list[ScanEntry] = []
        value_bytes = 0
        while True:
            rows = await self.fetch_step(sql, (start, end_bound, *limits))
            for row in rows:
                state = state_of(row)
                size = row[SIZE]
                if isinstance(state, ReplicaState) and state.record is None:
                    continue  # The key has only a promise.
                if len(entries) >= limit or (values and entries and value_bytes >= value_bytes_max):
                    return ScanPage(entries, complete=False)
                if isinstance(state, CorruptState):
                    raise StorageError(f"Listing failed: {state.reason}. Read that key to repair it from its replicas.")
                assert state.record is not None
                entries.append(ScanEntry(row[0], state.record, size or 0, size is None))
                value_bytes += entries[-1].size + len(state.record.marks)
            if len(rows) < step and not (rows and values and value_bytes >= value_bytes_max):
                return ScanPage(entries, complete=True)
            start = successor(rows[-1][0])

    async def fetch_step(self, sql: str, parameters: tuple[bytes | int, ...]) -> list[SqlRow]:
        """Run one query of a scan, whose first parameter is where it starts. Raises StorageError."""
        try:
            return await self._scans.fetch(sql, parameters)
        except sqlite3.Error as error:
            if is_corruption(error):  # Several background tasks just try again later.
                self._note_failed_read(error)
            start = key_for_error(parameters[0]) if parameters else "the first row"
            error_type = CorruptPages if is_malformed(error) else StorageError
            raise error_type(f"Listing failed for the records starting at {start}: {error}.") from error

    async def displaced_writes(self) -> dict[tuple[bytes, int], Record]:
        """Return all overwritten weak writes that are stored for proposing again, by (key, version).

        Raises StorageError if one of them is corrupt.
        """
        displaced: dict[tuple[bytes, int], Record] = {}
        for row in await self.fetch_step(schema.SELECT_DISPLACED, ()):
            state = state_of(row)
            if isinstance(state, CorruptState) or state.record is None:
                reason = state.reason if isinstance(state, CorruptState) else "its record has no ballot"
                raise StorageError(f"Corrupt displaced write (a weak write waiting to be re-proposed): {reason}.")
            displaced[row[0], state.record.version] = state.record
        return displaced

    async def keys(self, after: bytes, limit: int) -> list[bytes]:
        """Return up to `limit` keys that sort after `after`, in byte order. Raises StorageError.

        A corrupt last key would make the next call skip intact ones, so the order is checked up to one key further.
        """
        ((count, joined),) = await self.fetch_step(_JOINED_KEYS, (after, limit + 1))
        keys = bytes_of(joined).split(SEPARATOR)
        # A key may contain the separator, and SQLite does not promise the order of an aggregate's input.
        if len(keys) != count or not _are_ascending([after, *keys]):
            keys = [key for (key,) in await self.fetch_step(schema.KEYS, (after, limit + 1))]
            if not all(type(key) is bytes for key in keys) or not _are_ascending([after, *keys]):
                raise StorageError(f"Corrupt index: the keys after {key_for_error(after)} are out of order.")
        return keys[:limit]

    async def large_keys(self, cursor: int, rows_max: int, bytes_max: int) -> tuple[list[bytes], int | None]:
        """Return the keys with large values among the rows after the rowid `cursor`, and the last rowid examined."""
        ((last, count),) = await self.fetch_step(schema.NEXT_ROWIDS, (cursor, rows_max))
        found = await self.fetch_step(schema.LARGE_KEYS, (cursor, last, bytes_max)) if count else []
        return [key for (key,) in found if type(key) is bytes], last if count == rows_max else None

    async def rows(self, start: int, end: int, after: tuple[int, bytes] | None, limit: int) -> RowPage:
        """List one page of the rows whose key hash is in the range [start, end)."""
        rows: list[RowSummary] = []
        after = after or (start - 1, b"")
        while True:
            step = min(limit - len(rows), KEYS_PER_STEP)
            found = await self.fetch_step(schema.ROWS_BY_HASH, (max(start, after[0]), end, step + 1, *after))
            rows += [summarize_row(row[1:]) for row in found[:step] if _has_correct_hash(row)]
            if len(found) <= step:
                return RowPage(rows, complete=True)
            if len(rows) >= limit:
                return RowPage(rows, complete=False)
            after = found[step - 1][:2]

    async def estimate_size(self, start: int, end: int) -> tuple[int, int]:
        """Estimate the number and total size of the values whose key hash is in the range [start, end).

        Hashes are uniformly distributed, so the first rows of the range are a fair sample.
        """
        ((rows, size, last),) = await self.fetch_step(schema.ESTIMATE_SIZE, (start, end, SAMPLE_ROWS))
        scale = 1 if rows < SAMPLE_ROWS else (end - start) / (last + 1 - start)
        return round(rows * scale), round(size * scale)

    async def expiring(
        self, prefix: bytes, after: bytes, from_ms: int, until_ms: int, limit: int
    ) -> list[tuple[bytes, int]]:
        """Return (key, expiry time) for keys with the prefix that expire between `from_ms` and `until_ms`."""
        bounds = max(prefix, successor(after)), prefix + b"\xff"  # Keys are UTF-8, which never contains 0xFF.
        return [(row[0], row[1]) for row in await self.fetch_step(schema.EXPIRING, (*bounds, from_ms, until_ms, limit))]

    async def hints(self, after: int, limit: int, value_bytes_max: int) -> HintPage:
        """Return one page of the hints (writes kept for unreachable replicas) whose numbers are above `after`."""
        hints: dict[int, Hint] = {}
        corrupt: dict[int, str] = {}
        value_bytes = 0
        while True:
            found = await self.fetch_step(schema.SELECT_HINTS, (after, HINTS_PER_STEP))
            for row in found:
                if len(hints) >= limit or (hints and value_bytes >= value_bytes_max):
                    return HintPage(hints, complete=False, corrupt=corrupt)
                hint = hint_of(row)
                if isinstance(hint, CorruptState):
                    corrupt[row[0]] = hint.reason
                else:
                    hints[row[0]] = hint
                    value_bytes += len(hint.record.value or b"")
            if len(found) < HINTS_PER_STEP:
                return HintPage(hints, complete=True, corrupt=corrupt)
            after = found[-1][0]

    async def fetch_uncached(self, sql: str, parameters: Sequence[Any]) -> list[SqlRow]:
        """Run a query for the background corruption check on its own connection, bypassing SQLite's page cache.

        Until the next commit, the cache would return pages as they were before they became corrupt on disk. SQLite also
        checks a page for malformed cells only when it first reads the page. Raises sqlite3.Error.
        """
        await self._scrubs.fetch(schema.DROP_PAGE_CACHE)
        return await self._scrubs.fetch(sql, parameters)

    async def close(self) -> None:
        """Wait for the queries in progress and close the read connections. Safe to call twice."""
        if self.inline is not None:
            self.inline.close()
        for connection in self._connections:
            await connection.close()


_UNKNOWN_KEY = ReplicaState()


def overlay_journal(page: ScanPage, states: Mapping[bytes, ReplicaState], limit: int, values: bool) -> ScanPage:
    """Merge newer writes from the journal into a page of scan results, without extending the page's key range."""
    entries = {entry.key: entry for entry in page.entries}
    last = None if page.complete else page.entries[-1].key
    for key, state in states.items():
        if state.record is None or (last is not None and key > last):
            continue
        if key not in entries or entries[key].record.ballot < state.record.ballot:
            entries[key] = ScanEntry.from_record(key, state.record, values)
    found = [entries[key] for key in sorted(entries)]
    return ScanPage(found[:limit], page.complete and len(found) <= limit)


def _chunks(keys: list[bytes]) -> Iterator[list[bytes]]:
    return (keys[start : start + KEYS_PER_LOAD[-1]] for start in range(0, len(keys), KEYS_PER_LOAD[-1]))


def _has_correct_hash(row: SqlRow) -> bool:
    """Return True if a row's stored hash matches its key.

    No checksum covers the hash column, and a corrupt hash would list the row under the wrong partition.
    """
    key_hash, key = row[:2]
    return isinstance(key, bytes) and bool(hash_of(key) == key_hash)


def successor(key: bytes) -> bytes:
    """Return the smallest key that sorts after `key` in byte order."""
    return key + b"\0"


def _are_ascending(keys: Sequence[bytes]) -> bool:
    return all(map(operator.lt, keys, keys[1:], strict=False))
