"""Finds how a prefix differs from a mirror's earlier copy, without transferring the unchanged keys.

The copy and etcd have the same history up to the revision of the copy's marker lease (marker_lease.py). etcd selects
the newer keys by their revision. Every other stored key existed at that revision, so a range with the expected count
has lost no key, and deletions are found by counting ever smaller ranges. No step reads history that may be compacted.

When etcd restarts, all mirrors reconnect at once. If ten of 20,000 values of 100 bytes changed, comparing takes
76 KB in 81 requests, and a listing 4.9 MB in about 220. If all keys have changed, the attempt adds a third to the bytes
of the listing that follows it.
"""

from contextlib import suppress

from kvstore.api.limits import DEFAULT_CONTENT_TYPE
from kvstore.backends.differences import Differences, KnownKeys
from kvstore.backends.engines import expiry, layout
from kvstore.backends.engines.calls import map_concurrently
from kvstore.backends.engines.engine import Cell, Compacted
from kvstore.backends.engines.mirrors.key_ranges import PrefixAtRevision, split, within
from kvstore.backends.engines.mirrors.marker_lease import MarkerLease
from kvstore.backends.engines.reads import FIRST_SCAN_KEYS, Span, read_metadata
from kvstore.errors import DiskFull, NotAllowed, ReadTimedOut, TooLarge, Unsupported
from kvstore.storage.ballot import version_text
from kvstore.values import Entry

PARTS = 4
KEYS_PER_DIFFERENCE = 16
"""A range with a difference for every so many keys is cheaper to list than to split."""


class _ListingNeeded(Exception):
    """Raised if the engine may have been restored, or if so much has changed that a listing is cheaper."""


class Comparison:
    """Compares a copy with the prefix at the revision after which the mirror's new stream begins."""

    def __init__(self, stored: PrefixAtRevision, known: KnownKeys, marker: MarkerLease) -> None:
        self._stored = stored
        self._engine = stored.call.engine
        self._marker = marker
        self._namespace = stored.prefix.removesuffix(known.prefix.encode())
        self._copy = {self._namespace + key.encode(): each for key, each in known.values.items()}
        self._marked_keys = sorted(marker.keys)
        self._newer: set[bytes] = set()
        self._expired: set[bytes] = set()
        self._bytes_left = known.bytes_max
        self.keys: set[bytes] = set()
        """All stored keys, including those that a mirror hides."""
        self.metadata: dict[bytes, Cell] = {}
        """The metadata of all values that can expire."""

    async def run(self) -> Differences | None:
        # A full etcd rejects even read-only transactions, and a listing also adapts to large values.
        with suppress(_ListingNeeded, Compacted, DiskFull, NotAllowed, ReadTimedOut, TooLarge, Unsupported):
            await self._require_marker()
            await map_concurrently(self._compare_range, self._stored.ranges(self._marked_keys))
            differences = await self._differences()
            await self._require_marker()
            return None if self._stored.was_interrupted else differences
        return None

    async def _require_marker(self) -> None:
        lease, revision, _ = self._marker
        if revision > self._stored.revision or not await self._stored.request(self._engine.left_s, lease):
            raise _ListingNeeded

    async def _compare_range(self, span: Span) -> None:
        newer = await self._stored.scan(span, since=self._marker.revision + 1)
        self._newer.update(newer)
        if 2 * len(self._newer) > len(self._copy):
            raise _ListingNeeded
        await self._narrow([span], sorted({*within(span, self._marked_keys), *newer}), may_have_leases=True)

    async def _narrow(self, spans: list[Span], superset: list[bytes], *, may_have_leases: bool) -> None:
        """List the parts of these ranges that lack a key of the superset, or have keys that can expire."""
        stored = self._stored
        counts = await stored.count(spans)
        leases = [may_have_leases and await stored.request(stored.engine.has_leases, *span) for span in spans]
        for span, count, has_leases in zip(spans, counts, leases, strict=True):
            keys = within(span, superset)
            missing = len(keys) - count
            if not (missing or has_leases):
                self.keys.update(keys)
            elif len(keys) > max(missing, 1) * KEYS_PER_DIFFERENCE and sum(leases) < PARTS:
                await self._narrow(split(span, keys, -(-len(keys) // PARTS)), keys, may_have_leases=has_leases)
            else:
                cells = await stored.scan(span)
                self.keys.update(cells)
                if has_leases:
                    await self._find_expired(list(cells.values()))

    async def _find_expired(self, cells: list[Cell]) -> None:
        metadata = await self._stored.request(read_metadata, self._engine, cells, self._stored.revision)
        now_ms = self._stored.call.now_ms()
        self._expired.update(cell.key for cell in cells if expiry.is_expired(cell, metadata, now_ms))
        self.metadata |= metadata

    async def _differences(self) -> Differences:
        live = self.keys - self._expired
        marked_version = version_text(self._marker.revision)
        unchanged = {key for key, each in self._copy.items() if each.version <= marked_version} - self._newer
        keys = sorted(filter(layout.is_visible, live - unchanged))
        changed = []

        async def read(start: int) -> None:
            batch = keys[start : start + FIRST_SCAN_KEYS]
            found = await self._stored.request(self._engine.read, batch, at=self._stored.revision)
            for key, value, revision, _ in found.cells:
                self._bytes_left -= len(value)
                version = version_text(revision)
                if (old := self._copy.get(key)) is None or (old.version, old.value) != (version, value):
                    changed.append(Entry(self._name(key), version, len(value), DEFAULT_CONTENT_TYPE, value))
            if self._bytes_left < 0:
                raise _ListingNeeded

        await map_concurrently(read, range(0, len(keys), FIRST_SCAN_KEYS))
        return Differences(changed, [self._name(key) for key in sorted(self._copy.keys() - live)])

    def _name(self, key: bytes) -> str:
        return key.removeprefix(self._namespace).decode()
