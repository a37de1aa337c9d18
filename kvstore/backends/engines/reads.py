"""Reads values from an engine together with their metadata, and assembles the pages of a listing."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping, Sequence
from functools import partial

from kvstore.api.error_mapping import expires_in_s
from kvstore.api.limits import BATCH_BYTES_MAX, LIST_LIMIT_MAX, VALUE_BYTES_MAX
from kvstore.backends.engines import expiry, layout
from kvstore.backends.engines.calls import EngineCall, map_concurrently
from kvstore.backends.engines.engine import Cell, Engine, Found
from kvstore.backends.engines.layout import METADATA, RESERVED
from kvstore.cluster.model.consistency import Level
from kvstore.errors import NotAllowed, OutcomeUnknown
from kvstore.storage.ballot import version_text
from kvstore.storage.record import Record
from kvstore.values import Entry, ListPage

FIRST_SCAN_KEYS = BATCH_BYTES_MAX // VALUE_BYTES_MAX
"""The number of keys that the first range read of a listing page requests. They fit even if all values are huge."""
SCAN_KEYS_MAX = 256
"""The maximum number of keys in any scan with values.

Large values may follow small ones, and the engine holds its whole response in memory.
"""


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
    return {
        key: Record(
            revision, revision, False, value, metadata.content_type, metadata.expires_at_ms or ends_ms.get(lease, 0)
        )
        for (key, value, revision, lease), metadata in with_metadata
    }


async def scan_all(engine: Engine, first: bytes, end: bytes, *, is_strong: bool = True, at: int = 0) -> Found:
    """Read all keys from `first` (inclusive) to `end` (exclusive) at one revision, in as many scans as necessary."""
    cells: list[Cell] = []
    while True:
        found = await engine.scan(first, end, LIST_LIMIT_MAX, is_strong=is_strong, at=at)
        cells = cells + found.cells
        at = found.revision
        if found.next is None:
            return Found(cells, at)
        first = found.next


class PageScanner:
    """Reads one page of the keys with a prefix from an engine, and skips reserved and expired keys."""

    def __init__(self, call: EngineCall, level: Level, prefix: bytes, after: bytes | None) -> None:
        self._call = call
        self._level = level
        self._is_strong = level is Level.STRONG
        first, end = layout.key_range(prefix)
        first = max(first, (after or b"") + b"\0")
        (reserved, after_reserved) = layout.key_range(RESERVED)
        self._ranges = [
            (low, high) for low, high in ((first, min(end, reserved)), (max(first, after_reserved), end)) if low < high
        ]
        """The key ranges that remain to be scanned, before and after the reserved prefix."""
        self._scan_keys_max = SCAN_KEYS_MAX
        self._last_key: str | None = None
        """The last key that was scanned, which may have expired. The next page starts after this key."""

    async def keys(self) -> tuple[list[str], str | None]:
        """Return the keys of the page without their values, and the `after` argument for the next page."""
        keys: list[str] = []
        while self._ranges and len(keys) < LIST_LIMIT_MAX and not self._should_stop:
            found, metadata_cells = await self._call.retry(self._scan_keys, LIST_LIMIT_MAX - len(keys))
            keys += [cell.key.decode() for cell in self._advance(found, metadata_cells)]
        return keys, self._last_key if self._ranges else None

    async def page(self, limit: int, with_values: bool) -> ListPage:
        """Return the entries of the page. The page ends early once it has used half of the call's timeout.

        Values are fetched even without `with_values`, because each entry includes the size of its value.
        """
        entries: list[Entry] = []
        call = self._call
        keys_that_fit = FIRST_SCAN_KEYS
        size = 1
        while self._ranges and (scan_limit := min(keys_that_fit, limit - len(entries))) > 0 and not self._should_stop:
            found, metadata_cells = await call.retry(self._scan_with_metadata, scan_limit)
            records = await build_records(call, self._advance(found, metadata_cells), metadata_cells)
            now_ms = call.now_ms()
            entries += [_entry(key, record, with_values, now_ms) for key, record in records.items()]
            size += sum(len(record.value or b"") for record in records.values())
            keys_that_fit = (BATCH_BYTES_MAX - size) * len(entries) // size if entries else keys_that_fit
        return ListPage(tuple(entries), self._last_key if self._ranges else None, call.receipt(self._level))

    @property
    def _should_stop(self) -> bool:
        """True if the scan has made progress and used half of the call's timeout. The page then ends, even if empty."""
        return self._last_key is not None and self._call.remaining_s < self._call.timeout_s / 2

    async def _scan(self, limit: int, *, with_values: bool) -> Found:
        return await self._call.engine.scan(*self._ranges[0], limit, is_strong=self._is_strong, with_values=with_values)

    async def _scan_keys(self, limit: int) -> tuple[Found, dict[bytes, Cell]]:
        """Scan keys without their values, and read metadata only for keys that have a lease and so can expire."""
        found = await self._scan(limit, with_values=False)
        try:
            return found, await self._read_metadata([cell for cell in found.cells if cell.lease], found.revision)
        except NotAllowed:  # A user who may not read metadata can still count keys.
            return found, {}

    async def _scan_with_metadata(self, limit: int) -> tuple[Found, dict[bytes, Cell]]:
        limit = min(limit, self._scan_keys_max)
        try:
            found = await self._scan(limit, with_values=True)
        except (asyncio.CancelledError, OutcomeUnknown):  # The response may be too large to arrive in time.
            self._scan_keys_max = max(1, limit // FIRST_SCAN_KEYS)
            raise
        self._scan_keys_max = min(2 * self._scan_keys_max, SCAN_KEYS_MAX)
        return found, await self._read_metadata(found.cells, found.revision)

    async def _read_metadata(self, cells: Sequence[Cell], revision: int) -> dict[bytes, Cell]:
        if not cells:
            return {}
        first = METADATA + cells[0].key
        end = METADATA + cells[-1].key + b"\0"
        metadata_cells = await scan_all(self._call.engine, first, end, is_strong=False, at=revision)
        return {metadata.key: metadata for metadata in metadata_cells.cells}

    def _advance(self, found: Found, metadata_cells: Mapping[bytes, Cell]) -> list[Cell]:
        """Advance past the scanned keys, and return those that are valid and have not expired."""
        self._ranges[:1] = [] if found.next is None else [(found.next, self._ranges[0][1])]
        visible = [cell for cell in found.cells if layout.is_visible(cell.key)]
        if skipped := len(found.cells) - len(visible):
            log.warning(
                "Skipped %d keys in %s that are not valid UTF-8, are too long, or contain a NUL byte",
                skipped,
                self._call.name,
            )
        if visible:
            self._last_key = visible[-1].key.decode()
        now_ms = self._call.now_ms()
        return [cell for cell in visible if not expiry.is_expired(cell, metadata_cells, now_ms)]


def _entry(key: bytes, record: Record, with_value: bool, now_ms: int) -> Entry:
    version = version_text(record.version)
    size = len(record.value or b"")
    value = record.value if with_value else None
    return Entry(key.decode(), version, size, record.content_type, value, expires_in_s(record, now_ms))
