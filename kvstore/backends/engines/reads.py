"""Values with their notes, and pages of them."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping, Sequence
from functools import partial

from kvstore.api.error_mapping import expires_in_s
from kvstore.api.limits import BATCH_BYTES_MAX, LIST_LIMIT_MAX, VALUE_BYTES_MAX
from kvstore.backends.engines import expiry, layout, server_clock
from kvstore.backends.engines.calls import Call, each
from kvstore.backends.engines.engine import Cell, Engine, Found
from kvstore.backends.engines.layout import NOTE, RESERVED
from kvstore.cluster.model.consistency import Level
from kvstore.errors import NotAllowed, OutcomeUnknown
from kvstore.storage.ballot import version_text
from kvstore.storage.record import Record
from kvstore.values import Entry, Page

FIRST_SCAN_KEYS = BATCH_BYTES_MAX // VALUE_BYTES_MAX
"""Of a page, before anything is known of the size of its values."""
SCAN_KEYS_MAX = 256
"""Of any later scan with values: large ones may follow small ones, and the engine holds its whole answer in memory."""

wall_ms = server_clock.wall_ms
log = logging.getLogger("kvstore.client")


async def records_of(call: Call, cells: Sequence[Cell], beside: Mapping[bytes, Cell]) -> dict[bytes, Record]:
    """By key. beside: their notes, among others. When another program's value expires, only its lease knows."""
    noted = [(cell, layout.note_of(cell, beside)) for cell in cells]
    foreign = {cell.lease for cell, note in noted if cell.lease and not note.expires_at_ms}
    left_s = await each(partial(call.ask, call.engine.left_s), foreign)
    ends_ms = {lease: call.now_ms() + int(seconds * 1000) for lease, seconds in left_s.items()}
    return {
        key: Record(revision, revision, False, value, note.content_type, note.expires_at_ms or ends_ms.get(lease, 0))
        for (key, value, revision, lease), note in noted
    }


async def whole(engine: Engine, first: bytes, end: bytes, *, is_strong: bool = True, at: int = 0) -> Found:
    """All of first <= key < end, at one revision."""
    cells: list[Cell] = []
    while True:
        found = await engine.scan(first, end, LIST_LIMIT_MAX, is_strong=is_strong, at=at)
        cells = cells + found.cells
        at = found.revision
        if found.next is None:
            return Found(cells, at)
        first = found.next


class Listing:
    """One page of the keys with a prefix."""

    def __init__(self, call: Call, level: Level, prefix: bytes, after: bytes | None) -> None:
        self._call = call
        self._level = level
        self._is_strong = level is Level.STRONG
        first, end = layout.span(prefix)
        first = max(first, (after or b"") + b"\0")
        (ours, behind) = layout.span(RESERVED)
        self._left = [(low, high) for low, high in ((first, min(end, ours)), (max(first, behind), end)) if low < high]
        """The spans still to be scanned, on both sides of the reserved one."""
        self._scan_keys_max = SCAN_KEYS_MAX
        self._last: str | None = None
        """The last key that was scanned, which may have expired. The next page begins after it."""

    async def keys(self) -> tuple[list[str], str | None]:
        """The keys alone, and behind which the next page begins."""
        keys: list[str] = []
        while self._left and len(keys) < LIST_LIMIT_MAX and not self._is_late:
            found, notes = await self._call.ask(self._scan_keys, LIST_LIMIT_MAX - len(keys))
            keys += [cell.key.decode() for cell in self._taken(found, notes)]
        return keys, self._last if self._left else None

    async def page(self, limit: int, with_values: bool) -> Page:
        """Values are fetched either way, for their sizes. A page that has taken half of its time ends early."""
        entries: list[Entry] = []
        call = self._call
        fitting = FIRST_SCAN_KEYS
        size = 1
        while self._left and (wanted := min(fitting, limit - len(entries))) > 0 and not self._is_late:
            found, notes = await call.ask(self._scan_with_notes, wanted)
            records = await records_of(call, self._taken(found, notes), notes)
            now_ms = call.now_ms()
            entries += [_entry(key, record, with_values, now_ms) for key, record in records.items()]
            size += sum(len(record.value or b"") for record in records.values())
            fitting = (BATCH_BYTES_MAX - size) * len(entries) // size if entries else fitting
        return Page(tuple(entries), self._last if self._left else None, call.receipt(self._level))

    @property
    def _is_late(self) -> bool:
        """Whether the page has made progress and used half of its time. It then ends, even if it is empty."""
        return self._last is not None and self._call.left_s < self._call.timeout_s / 2

    async def _scan(self, limit: int, *, with_values: bool) -> Found:
        return await self._call.engine.scan(*self._left[0], limit, is_strong=self._is_strong, with_values=with_values)

    async def _scan_keys(self, limit: int) -> tuple[Found, dict[bytes, Cell]]:
        """Scan without values, and read notes only where a value can expire."""
        found = await self._scan(limit, with_values=False)
        try:
            return found, await self._notes([cell for cell in found.cells if cell.lease], found.revision)
        except NotAllowed:  # A user who may not read notes can still count keys.
            return found, {}

    async def _scan_with_notes(self, limit: int) -> tuple[Found, dict[bytes, Cell]]:
        limit = min(limit, self._scan_keys_max)
        try:
            found = await self._scan(limit, with_values=True)
        except (asyncio.CancelledError, OutcomeUnknown):  # the answer may be too large to come in time
            self._scan_keys_max = max(1, limit // FIRST_SCAN_KEYS)
            raise
        self._scan_keys_max = min(2 * self._scan_keys_max, SCAN_KEYS_MAX)
        return found, await self._notes(found.cells, found.revision)

    async def _notes(self, cells: Sequence[Cell], revision: int) -> dict[bytes, Cell]:
        if not cells:
            return {}
        first = NOTE + cells[0].key
        end = NOTE + cells[-1].key + b"\0"
        notes = await whole(self._call.engine, first, end, is_strong=False, at=revision)
        return {note.key: note for note in notes.cells}

    def _taken(self, found: Found, notes: Mapping[bytes, Cell]) -> list[Cell]:
        """Advance past the scanned keys, and return those that are valid and have not expired."""
        self._left[:1] = [] if found.next is None else [(found.next, self._left[0][1])]
        shown = [cell for cell in found.cells if layout.is_shown(cell.key)]
        if left_out := len(found.cells) - len(shown):
            log.warning("%d keys of %s are left out: not UTF-8, too long, or with a NUL", left_out, self._call.name)
        if shown:
            self._last = shown[-1].key.decode()
        now_ms = self._call.now_ms()
        return [cell for cell in shown if not expiry.is_expired(cell, notes, now_ms)]


def _entry(key: bytes, record: Record, with_value: bool, now_ms: int) -> Entry:
    version = version_text(record.version)
    size = len(record.value or b"")
    value = record.value if with_value else None
    return Entry(key.decode(), version, size, record.content_type, value, expires_in_s(record, now_ms))
