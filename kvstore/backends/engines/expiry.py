"""Enforces the expiry time of a value when its lease lasts longer than the TTL.

etcd restarts the countdown of every lease when it elects a leader, so a lease alone can keep a value forever. The
expiry time in the value's metadata (layout.py) therefore decides whether the value exists. The lease only frees the
space.
"""

import heapq
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from math import inf
from typing import Literal

from kvstore.api.limits import LIST_LIMIT_MAX
from kvstore.backends.engines import layout
from kvstore.backends.engines.calls import EngineCall, map_concurrently
from kvstore.backends.engines.engine import Cell, Change, Compacted, LeasedPut, Write
from kvstore.backends.engines.layout import DELETED, EXPIRED, METADATA, ValueMetadata
from kvstore.backends.events import Event
from kvstore.errors import DiskFull, NotAllowed, TooLarge
from kvstore.process.unpatched import monotonic
from kvstore.storage.ballot import version_text

GRACE_MS = 1_500
"""A watch gives the engine this long to delete an expired key before it reports the expiry itself."""
TRACKED_MAX = 10_000
"""The approximate number of expiry times that a watch keeps in memory.

The watch keeps the earliest times, and scans the metadata again when those times have passed.
"""
POLL_S = 0.5
"""The minimum interval at which a watch checks for values that have expired but are still stored."""
SCAN_S = 0.1
"""The time that each check for expired values may spend on scanning metadata. The scan continues at the next check."""
_MetadataCells = dict[tuple[bytes, int], Cell]
"""The stored metadata (content type and expiry time) of values, indexed by each value's key and revision."""


def is_expired(cell: Cell, metadata_cells: Mapping[bytes, Cell], now_ms: int) -> bool:
    """Return True if a value is past its expiry time. A value that another program wrote has no expiry time."""
    return 0 < layout.value_metadata(cell, metadata_cells).expires_at_ms <= now_ms


async def delete_expired(call: EngineCall, cells: Sequence[Cell]) -> bool:
    """Delete expired values unless they have changed. Return False if the engine does not allow the deletion."""
    writes = [Write(prefix + cell.key, None) for cell in cells for prefix in (b"", METADATA)]
    expected = {cell.key: cell.revision for cell in cells}
    try:
        await call.retry(call.engine.commit, expected, [*writes, Write(DELETED, EXPIRED)])
    except TooLarge:
        half = len(cells) // 2
        return half > 0 and await delete_expired(call, cells[:half]) and await delete_expired(call, cells[half:])
    except NotAllowed, DiskFull:
        return False
    return True


class ExpiryTracker:
    """Finds the values under a watched prefix that have expired but are still stored. The tracker never writes."""

    def __init__(self, call: EngineCall, prefix: bytes, start_revision: int) -> None:
        """Track expiry times for one watch. `start_revision` is the engine's revision when the watch started."""
        self._call = call
        self._start_revision = start_revision
        self._first, self._end = layout.key_range(METADATA + prefix)
        self._scan_from: bytes | None = self._first
        self._rescan_at_ms = inf
        self._next_poll_s = 0.0
        self._pending: dict[bytes, tuple[int, int]] = {}
        """The expiry time and the revision of each tracked key."""
        self._reported: dict[bytes, int] = {}
        """The revision of each stored value whose expiry has been reported."""

    def start_from(self, metadata_cells: Iterable[Cell]) -> None:
        """Skip the first scan, because the caller has read the metadata of all values that can expire."""
        self._scan_from = None
        self._track_visible(metadata_cells)

    async def observe(self, changes: Sequence[Change]) -> Callable[[Event], Event | None]:
        """Track the expiry times of changed keys, and return a function that adjusts watch events for expired values.

        The put of a value that has already expired becomes an `expire` event, or is dropped if a later change follows.
        If an expiry was reported before the engine deleted the key, the deletion's event is dropped. The returned
        function returns None for a dropped event.
        """
        puts = [change for change in changes if isinstance(change, LeasedPut)]
        stored = await self._read_metadata({put.key for put in puts}, 0) if puts else {}
        metadata_cells = stored | await self._read_replaced_metadata(puts, stored)
        now_ms = self._call.now_ms()
        kinds: dict[tuple[str, str, str], Literal["expire"] | None] = {}
        for key, value, revision, before in changes:
            self._pending.pop(key, None)
            reported = self._reported.pop(key, None)
            if value is None and before is not None and before.revision == reported:
                kinds[key.decode(), "expire", version_text(reported)] = None
            elif (metadata_cell := metadata_cells.get((key, revision))) and 0 < self._track(metadata_cell) <= now_ms:
                is_stored = (key, revision) in stored
                kinds[key.decode(), "put", version_text(revision)] = "expire" if is_stored else None
                if is_stored:
                    self._pending.pop(key, None)
                    self._reported[key] = revision

        def corrected(event: Event) -> Event | None:
            kind = kinds.get((event.key, event.kind, event.version), event.kind)
            return event if kind == event.kind else kind and Event(event.key, kind, event.version, None, event.id)

        return corrected

    async def overdue(self, position: int, event_id: str) -> list[Event]:
        """Return an `expire` event for each expired value that is still stored and has not been reported yet.

        `position` is the revision up to which the watch has reported all changes, and `event_id` resumes the watch from
        that revision.
        """
        if monotonic() < self._next_poll_s:
            return []
        due_ms = self._call.now_ms() - GRACE_MS
        await self._scan(due_ms)
        due = {key: at for key, (end_ms, at) in self._pending.items() if end_ms <= due_ms and at <= position}
        # The watch may lag behind the engine. A value whose TTL was extended in time has a newer revision by now.
        stored = await map_concurrently(self._stored_revision, islice(due, LIST_LIMIT_MAX))
        for key in stored:
            del self._pending[key]
        expired = {key: revision for key, revision in sorted(stored.items()) if revision == due[key]}
        self._reported |= expired
        self._next_poll_s = monotonic() + POLL_S
        return [Event(key.decode(), "expire", version_text(at), None, event_id) for key, at in expired.items()]

    async def _stored_revision(self, key: bytes) -> int:
        found = await self._call.retry(self._call.engine.scan, key, key + b"\0", 1, with_values=False)
        return found.cells[0].revision if found.cells else 0

    async def _scan(self, due_ms: int) -> None:
        if self._scan_from is None and self._rescan_at_ms <= due_ms and len(self._pending) < TRACKED_MAX:
            self._scan_from = self._first
            self._rescan_at_ms = inf
        call = self._call
        stop_s = monotonic() + SCAN_S
        while self._scan_from is not None and monotonic() < stop_s:
            try:
                found = await call.retry(call.engine.scan, self._scan_from, self._end, LIST_LIMIT_MAX)
            except NotAllowed:  # This user may not read metadata, so its watch relies on the leases alone.
                self._scan_from = None
                return
            self._track_visible(found.cells)
            self._scan_from = found.next

    def _track_visible(self, metadata_cells: Iterable[Cell]) -> None:
        for metadata_cell in metadata_cells:
            if layout.is_visible(metadata_cell.key.removeprefix(METADATA)):
                self._track(metadata_cell)

    def _track(self, metadata_cell: Cell) -> int:
        """Remember the expiry time from a value's stored metadata, and return it. 0 means no expiry."""
        key = metadata_cell.key.removeprefix(METADATA)
        end_ms = layout.decode(metadata_cell, ValueMetadata).expires_at_ms
        if 0 < end_ms < self._rescan_at_ms and self._reported.get(key) != metadata_cell.revision:
            self._pending[key] = end_ms, metadata_cell.revision
            if len(self._pending) > 2 * TRACKED_MAX:
                earliest = heapq.nsmallest(TRACKED_MAX + 1, self._pending.items(), key=lambda item: item[1])
                _, (first_dropped_ms, _) = earliest.pop()
                self._pending = dict(earliest)
                self._rescan_at_ms = min(self._rescan_at_ms, first_dropped_ms)
        return end_ms

    async def _read_replaced_metadata(self, puts: Sequence[Change], stored: _MetadataCells) -> _MetadataCells:
        """Read the old expiry times of values that a resumed watch replays, but that were since overwritten or deleted.

        This costs one read per revision, so it is skipped for changes made after the watch started. For those, the
        event that replaced the value follows immediately anyway.
        """
        replaced: defaultdict[int, list[bytes]] = defaultdict(list)
        for put in puts:
            if put.revision <= self._start_revision and (put.key, put.revision) not in stored:
                replaced[put.revision].append(put.key)
        found = await map_concurrently(lambda at: self._read_metadata(replaced[at], at), replaced)
        return {written: cell for cells in found.values() for written, cell in cells.items()}

    async def _read_metadata(self, keys: Iterable[bytes], at: int) -> _MetadataCells:
        async def read() -> list[Cell]:
            # The member that sent the changes has applied them, so the read needs no quorum.
            with suppress(Compacted, NotAllowed):
                return (await self._call.engine.read(metadata_keys, is_strong=False, at=at)).cells
            return []

        metadata_keys = [METADATA + key for key in keys]
        return {(cell.key.removeprefix(METADATA), cell.revision): cell for cell in await self._call.retry(read)}
