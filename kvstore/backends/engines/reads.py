"""Reads values from an engine together with their metadata, and assembles the pages of a listing."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

from kvstore.api.failures.error_mapping import expires_in_s
from kvstore.api.limits import BATCH_BYTES_MAX, LIST_LIMIT_MAX, VALUE_BYTES_MAX
from kvstore.backends import snapshots
from kvstore.backends.engines import expiry, layout
from kvstore.backends.engines.calls import EngineCall, map_concurrently
from kvstore.backends.engines.engine import Cell, Compacted, Engine, Found
from kvstore.backends.engines.layout import METADATA
from kvstore.backends.engines.reverse_scan import start_of_last_keys
from kvstore.backends.list_cursor import ListCursor, end_of_subtree
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.keys import common_prefix_length
from kvstore.errors import NotAllowed, OutcomeUnknown
from kvstore.storage.ballot import version_text
from kvstore.storage.record import Record
from kvstore.values import Entry, ListPage, common_prefix_entry

FIRST_SCAN_KEYS = BATCH_BYTES_MAX // VALUE_BYTES_MAX
"""The number of keys that the first range read of a listing page requests. They fit even if all values are huge."""
SCAN_KEYS_MAX = 256
"""The maximum number of keys in any scan with values.

Large values may follow small ones, and the engine holds its whole response in memory.
"""
Span = tuple[bytes, bytes]
"""The inclusive start and the exclusive end of a range of keys."""

log = logging.getLogger("kvstore.client")


async def build_records(
    call: EngineCall, cells: Sequence[Cell], other_cells: Mapping[bytes, Cell]
) -> dict[bytes, Record]:
    """Combine the values read from an engine with their content types and expiry times, and return them by key.

    A value that another program attached to a lease has no metadata, so its expiry time is requested from the lease.
    """
    with_metadata = [(cell, layout.value_metadata(cell, other_cells)) for cell in cells]
    foreign_leases = {cell.lease for cell, metadata in with_metadata if cell.lease and not metadata.expires_at_ms}
    remaining_s = await map_concurrently(partial(call.retry, call.engine.left_s), foreign_leases)
    ends_ms = {lease: call.now_ms() + int(seconds * 1000) for lease, seconds in remaining_s.items()}
    records = {}
    for (key, value, revision, lease), metadata in with_metadata:
        expires_at_ms = metadata.expires_at_ms or ends_ms.get(lease, 0)
        records[key] = Record(revision, revision, False, value, metadata.content_type, expires_at_ms)
    return records


async def scan_all(
    engine: Engine, first: bytes, end: bytes, *, is_strong: bool = True, at: int = 0, limit: int = LIST_LIMIT_MAX
) -> Found:
    """Read all keys from `first` (inclusive) to `end` (exclusive) at one revision, in scans of `limit` keys."""
    cells: list[Cell] = []
    while True:
        found = await engine.scan(first, end, limit, is_strong=is_strong, at=at)
        cells += found.cells
        at = found.revision
        if found.next is None:
            return Found(cells, at)
        first = found.next


async def read_metadata(engine: Engine, cells: Sequence[Cell], revision: int) -> dict[bytes, Cell]:
    if not cells:
        return {}
    first = METADATA + cells[0].key
    end = METADATA + cells[-1].key + b"\0"
    metadata_cells = await scan_all(engine, first, end, is_strong=False, at=revision)
    return {metadata.key: metadata for metadata in metadata_cells.cells}


class Moment(NamedTuple):
    """The revision at which all pages of a snapshot are read, and the time that decides which values have expired."""

    revision: int
    now_ms: int


class PageScanner:
    """Reads one page of a listing from an engine, and skips reserved and expired keys."""

    def __init__(self, call: EngineCall, level: Level, cursor: ListCursor, moment: Moment | None = None) -> None:
        self._call = call
        self._level = level
        self._is_strong = level is Level.STRONG
        self._cursor = cursor
        self._moment = moment
        self._at = moment.revision if moment else 0
        self._scan_keys_max = SCAN_KEYS_MAX
        self._last_subtree = b""
        self._near_ends: list[bytes] = []
        """The keys at which the scans after a skipped subtree end, in descending order. See _skip_subtree()."""

    async def keys(self) -> tuple[list[str], str | None]:
        """Return the keys of an ascending page without their values, and the `after` argument for the next page."""
        keys: list[str] = []
        while len(keys) < LIST_LIMIT_MAX and (span := self._next_span()):
            limit = LIST_LIMIT_MAX - len(keys)
            found, metadata_cells = await self._retry(self._scan_keys, span, limit)
            keys += [cell.key.decode() for cell in self._advance(span, found, metadata_cells, limit)]
        return keys, self._next_after()

    async def page(self, limit: int, with_values: bool) -> ListPage:
        """Return the entries of the page. The page ends early once it has used half of the call's timeout.

        Values are fetched even without `with_values`, because each entry includes the size of its value.
        """
        entries: list[Entry] = []
        call = self._call
        cursor = self._cursor
        keys_that_fit = FIRST_SCAN_KEYS
        scanned = 0
        size = 1
        while len(entries) < limit and keys_that_fit > 0 and (span := self._next_span()):
            wanted = limit - len(entries)
            # A page that has already skipped many keys reads ahead as many, because it will probably skip more.
            scan_limit = min(keys_that_fit, max(wanted, scanned - len(entries)), self._scan_keys_max)
            if cursor.is_reverse:
                if (start := await start_of_last_keys(partial(self._retry, self._scan), *span, scan_limit)) is None:
                    cursor.pass_range(*span)
                    continue
                span = start, span[1]
            if (result := await self._retry(self._scan_with_metadata, span, scan_limit)) is None:
                continue
            found, metadata_cells = result
            cells = self._advance(span, found, metadata_cells, wanted)
            entries += await self._entries(cells, metadata_cells, with_values)
            scanned += len(found.cells)
            size += sum(len(cell.value) for cell in found.cells)
            keys_that_fit = (BATCH_BYTES_MAX - size) * scanned // size if scanned else keys_that_fit
            if cursor.after is None:  # The page cannot end before it can say where to continue.
                keys_that_fit = max(keys_that_fit, 1)
        return ListPage(tuple(entries), self._next_after(), call.receipt(self._level))

    async def _entries(
        self, cells: Sequence[Cell], metadata_cells: Mapping[bytes, Cell], with_values: bool
    ) -> list[Entry]:
        """Convert the listed cells to entries. A cell in a subtree stands for its common prefix."""
        subtrees = {cell.key: common for cell in cells if (common := self._cursor.common_prefix(cell.key))}
        records = await build_records(self._call, [cell for cell in cells if cell.key not in subtrees], metadata_cells)
        now_ms = self._call.now_ms()
        return [
            common_prefix_entry(subtrees[key].decode())
            if key in subtrees
            else _entry(key, records[key], with_values, now_ms)
            for key, _, _, _ in cells
        ]

    def _next_span(self) -> Span | None:
        """Return the range to scan next, or None at the end of the listing or after half of the call's timeout."""
        cursor = self._cursor
        if self._moment is not None and not self._at:  # The engine had no commit yet, and 0 would mean "now".
            cursor.pass_range(cursor.first, cursor.end)
        if cursor.after is not None and self._call.remaining_s < self._call.timeout_s / 2:
            return None
        if not (spans := layout.unreserved_ranges(cursor.first, cursor.end)):
            return None
        first, end = spans[-1 if cursor.is_reverse else 0]
        while self._near_ends and self._near_ends[-1] <= first:
            self._near_ends.pop()
        return first, min([end, *self._near_ends[-1:]])

    def _next_after(self) -> str | None:
        return self._cursor.next if layout.unreserved_ranges(self._cursor.first, self._cursor.end) else None

    async def _retry[T](self, scan: Callable[..., Awaitable[T]], *arguments: Any) -> T:
        """Retry a scan like EngineCall.retry(), but end a snapshot whose revision has been compacted."""
        if self._moment is None:
            return await self._call.retry(scan, *arguments)
        try:
            return await self._call.retry_at_revision(scan, *arguments)
        except Compacted as error:
            raise snapshots.gone_error(f"{self._call.name} has compacted the revision of the snapshot.") from error

    async def _scan(self, first: bytes, end: bytes, limit: int, with_values: bool = False) -> Found:
        engine = self._call.engine
        return await engine.scan(first, end, limit, is_strong=self._is_strong, at=self._at, with_values=with_values)

    async def _scan_keys(self, span: Span, limit: int) -> tuple[Found, dict[bytes, Cell]]:
        """Scan keys without their values, and read the metadata of those that can expire.

        Only a key with a lease can expire. A scan that shows no lease at all proves nothing, however, because etcd 3.7
        leaves out the leases together with the values.
        """
        found = await self._scan(*span, limit)
        may_expire = [cell for cell in found.cells if cell.lease] or found.cells
        try:
            return found, await read_metadata(self._call.engine, may_expire, found.revision)
        except NotAllowed:  # A user who may not read metadata can still count keys.
            return found, {}

    async def _scan_with_metadata(self, span: Span, limit: int) -> tuple[Found, dict[bytes, Cell]] | None:
        """Scan keys with their values and metadata. In reverse, scan the whole span, which has about `limit` keys.

        Return None if a reverse scan has timed out, so that the caller must choose a smaller span.
        """
        if self._cursor.is_reverse and limit > self._scan_keys_max:
            return None
        limit = min(limit, self._scan_keys_max)
        try:
            if self._cursor.is_reverse:
                found = await scan_all(self._call.engine, *span, is_strong=self._is_strong, at=self._at, limit=limit)
            else:
                found = await self._scan(*span, limit, with_values=True)
        except asyncio.CancelledError, OutcomeUnknown:  # The response may be too large to arrive in time.
            self._scan_keys_max = max(1, limit // FIRST_SCAN_KEYS)
            raise
        self._scan_keys_max = min(2 * self._scan_keys_max, SCAN_KEYS_MAX)
        return found, await read_metadata(self._call.engine, found.cells, found.revision)

    def _advance(self, span: Span, found: Found, metadata_cells: Mapping[bytes, Cell], limit: int) -> list[Cell]:
        """Move past the scanned keys, and return up to `limit` of them that are valid and have not expired.

        Only the first such key of each subtree is returned.
        """
        cursor = self._cursor
        visible = [cell for cell in found.cells if layout.is_visible(cell.key)]
        if (skipped := len(found.cells) - len(visible)) and self._call.on_invalid_key:
            for key in (cell.key for cell in found.cells if not layout.is_visible(cell.key)):
                self._call.on_invalid_key(key, True)
        elif skipped:
            message = "Skipped %d keys in %s that are not valid UTF-8, are too long, or contain a NUL byte"
            log.warning(message, skipped, self._call.name)
        now_ms = self._moment.now_ms if self._moment else self._call.now_ms()
        listed: list[Cell] = []
        subtree = None
        for cell in reversed(visible) if cursor.is_reverse else visible:
            if not cursor.first <= cell.key < cursor.end:  # The key is in a subtree that was just listed.
                continue
            if len(listed) == limit:
                return listed
            if expiry.is_expired(cell, metadata_cells, now_ms):
                cursor.pass_expired(cell.key)
                continue
            listed.append(cell)
            subtree = cursor.common_prefix(cell.key)
            cursor.pass_item(subtree or cell.key)
        scanned_end = found.next or span[1]
        if subtree is not None and (cursor.end < span[0] if cursor.is_reverse else cursor.first > scanned_end):
            self._skip_subtree(subtree)
        cursor.pass_range(span[0], scanned_end)
        return listed

    def _skip_subtree(self, subtree: bytes) -> None:
        """Keep the scans small after a subtree that is larger than one scan, because more such subtrees may follow.

        etcd walks all keys of a requested range, whatever the limit. The next scans therefore cover only the keys that
        share as long a prefix with this subtree as the previous subtree did, and then ever shorter prefixes.
        """
        self._scan_keys_max = min(self._scan_keys_max, FIRST_SCAN_KEYS)
        if not self._cursor.is_reverse:
            depth = common_prefix_length(self._last_subtree, subtree)
            self._near_ends = [end_of_subtree(subtree[: max(depth - shorter, 0)]) for shorter in (4, 2, 1, 0)]
            self._last_subtree = subtree


def _entry(key: bytes, record: Record, with_value: bool, now_ms: int) -> Entry:
    version = version_text(record.version)
    size = len(record.value or b"")
    value = record.value if with_value else None
    return Entry(key.decode(), version, size, record.content_type, value, expires_in_s(record, now_ms))
