"""Finds how a prefix differs from a mirror's earlier copy, without transferring the unchanged keys.

The copy has every write up to its highest version, so etcd can select the newer keys by their revision. Deleted keys
are found by counting ever smaller ranges. Neither step needs history, so both work after a compaction.

A restored etcd reuses revisions. A restore loses the newest writes, so a sample of the copy's newest values is compared
first. If later writes have repeated those exactly, only audit.py finds the remaining differences.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import pairwise
from typing import Any, Protocol, TypeVar, runtime_checkable

from kvstore.api.limits import DEFAULT_CONTENT_TYPE, LIST_LIMIT_MAX
from kvstore.backends.differences import Differences, KnownKeys
from kvstore.backends.engines import expiry, layout
from kvstore.backends.engines.audit import Audit
from kvstore.backends.engines.calls import EngineCall, map_concurrently
from kvstore.backends.engines.engine import Cell, Compacted, Found
from kvstore.backends.engines.reads import FIRST_SCAN_KEYS, Span, read_metadata
from kvstore.errors import DiskFull, NotAllowed, ReadTimedOut, TooLarge
from kvstore.storage.ballot import version_text
from kvstore.values import Entry

T = TypeVar("T")

SMALL_BYTES = 16 << 10
"""A copy of up to this size is cheaper to list than to compare. The sample of a larger one may take as much."""
WIRE_BYTES_PER_KEY = 100
SAMPLE_SHARE = 0.02
"""The sample may also take this share of the copy, so that it has several values even if they are large."""
RANGE_KEYS = 1_024
"""etcd loads all values of a range to filter it, so the prefix is compared in ranges of this many keys."""
PARTS = 4
KEYS_PER_DIFFERENCE = 16
"""A range with a difference for every so many keys is cheaper to list than to split."""


@runtime_checkable
class RangeQueries(Protocol):
    """The optional methods of an engine that a comparison needs. All are linearizable."""

    async def written_since(self, first: bytes, end: bytes, limit: int, *, at: int, since: int) -> Found:
        """Scan the keys whose revision is at least `since`, without their values."""

    async def count_ranges(self, spans: Sequence[Span], *, at: int) -> list[int]: ...

    async def has_leases(self, first: bytes, end: bytes) -> bool: ...


class _ListingNeeded(Exception):
    """Raised if the engine may have been restored, or if so much has changed that a listing is cheaper."""


class Comparison:
    """Compares a copy with the prefix at the revision after which the mirror's new stream begins."""

    def __init__(self, call: EngineCall, queries: RangeQueries, prefix: bytes, revision: int, known: KnownKeys) -> None:
        self._call = call
        self._queries = queries
        self._prefix = prefix
        self._revision = revision
        self._namespace = prefix.removesuffix(known.prefix.encode())
        self._copy = {
            self._namespace + key.encode(): (int(each.version, 16), each.value) for key, each in known.values.items()
        }
        """The revision and the value of each key."""
        self._keys = sorted(self._copy)
        self._newest = max(revision for revision, _ in self._copy.values())
        self._has_history = True
        """Whether the engine can still be read at the copy's highest version."""
        self._trusted = self._newest
        """The copy and the engine have the same history up to this revision."""
        self._to_read: set[bytes] = set()
        self._removed: set[bytes] = set()
        self._bytes_left = known.bytes_max
        self.metadata: dict[bytes, Cell] = {}
        """The metadata of all values that can expire."""

    async def run(self) -> Differences | None:
        size = sum(WIRE_BYTES_PER_KEY + len(key) + len(value) for key, (_, value) in self._copy.items())
        if size <= SMALL_BYTES or self._newest > self._revision:
            return None
        spans = layout.unreserved_ranges(*layout.key_range(self._prefix))
        if self._namespace == spans[0][0]:  # The copy cannot have this key, which would make up for a deleted one.
            spans[:1] = pairwise([self._namespace, self._namespace + b"\0", spans[0][1]])
        ranges = [part for span in spans for part in _split(span, self._keys, RANGE_KEYS)]
        # A full etcd rejects even read-only transactions, and a listing also adapts to large values.
        with suppress(_ListingNeeded, Compacted, DiskFull, NotAllowed, ReadTimedOut, TooLarge):
            await self._check_sample(max(SMALL_BYTES, SAMPLE_SHARE * size))
            await map_concurrently(self._compare_range, ranges)
            return await self._differences()
        return None

    async def _check_sample(self, bytes_left: float) -> None:
        newest_first = sorted(self._keys, key=lambda key: self._copy[key][0], reverse=True)
        sample = []
        index = 0
        while index < len(newest_first) and bytes_left > 0:
            sample.append(newest_first[index])
            bytes_left -= WIRE_BYTES_PER_KEY + len(self._copy[sample[-1]][1])
            index += max(1, index // 4)
        try:
            cells = (await self._ask(self._call.engine.read, sample, at=self._newest)).cells
        except Compacted:
            self._has_history = False
            found = await self._ask(self._call.engine.read, sample, at=self._revision)
            cells = [cell for cell in found.cells if cell.revision <= self._newest]
        is_incomplete = len(cells) < (len(sample) if self._has_history else 1)
        if is_incomplete or any(self._copy[cell.key] != (cell.revision, cell.value) for cell in cells):
            raise _ListingNeeded
        self._trusted = max(cell.revision for cell in cells)

    async def _compare_range(self, span: Span) -> None:
        known = _within(span, self._keys)
        recent = await self._list(partial(self._queries.written_since, since=self._trusted), span)
        self._to_read.update(key for key in known if self._copy[key][0] >= self._trusted and key not in recent)
        await self._narrow([span], sorted({*known, *recent}), may_have_leases=True)

    async def _narrow(self, spans: list[Span], expected: list[bytes], *, may_have_leases: bool) -> None:
        """List the parts of these ranges that have an unexpected number of keys, or keys that can expire."""
        differences = await self._count_differences(spans, expected, self._revision)
        if self._has_history:  # A key that a restore has brought back must not hide the deletion of another.
            earlier = await self._count_differences(spans, self._keys, self._newest)
            differences = [*map(max, differences, earlier)]
        leases = [may_have_leases and await self._ask(self._queries.has_leases, *span) for span in spans]
        for span, difference, has_leases in zip(spans, differences, leases, strict=True):
            if not (difference or has_leases):
                continue
            keys = _within(span, expected)
            if len(keys) > max(difference, 1) * KEYS_PER_DIFFERENCE and sum(leases) < PARTS:
                await self._narrow(_split(span, keys, -(-len(keys) // PARTS)), keys, may_have_leases=has_leases)
                continue
            stored = await self._list(partial(self._call.engine.scan, with_values=False), span)
            self._removed.update(key for key in keys if key not in stored)
            if has_leases:
                await self._remove_expired(list(stored.values()))

    async def _count_differences(self, spans: list[Span], keys: list[bytes], at: int) -> list[int]:
        counts = await self._ask(self._queries.count_ranges, spans, at=at)
        return [abs(count - len(_within(span, keys))) for span, count in zip(spans, counts, strict=True)]

    async def _list(self, scan: Callable[..., Awaitable[Found]], span: Span) -> dict[bytes, Cell]:
        """Scan keys without their values, and note those whose values must be read."""
        cells: dict[bytes, Cell] = {}
        start: bytes | None = span[0]
        while start is not None:
            found = await self._ask(scan, start, span[1], LIST_LIMIT_MAX, at=self._revision)
            start = found.next
            for cell in found.cells:
                cells[cell.key] = cell
                known = self._copy.get(cell.key)
                if known is not None and known[0] != cell.revision <= self._newest:
                    raise _ListingNeeded
                if known is None or cell.revision > self._trusted:
                    self._to_read.add(cell.key)
            if 2 * len(self._to_read) > len(self._copy):
                raise _ListingNeeded
        return cells

    async def _remove_expired(self, cells: list[Cell]) -> None:
        metadata = await self._ask(read_metadata, self._call.engine, cells, self._revision)
        now_ms = self._call.now_ms()
        self._removed.update(cell.key for cell in cells if expiry.is_expired(cell, metadata, now_ms))
        self.metadata |= metadata

    async def _differences(self) -> Differences:
        keys = sorted(filter(layout.is_visible, self._to_read - self._removed))
        changed = []

        async def read(start: int) -> None:
            batch = keys[start : start + FIRST_SCAN_KEYS]
            cells = (await self._ask(self._call.engine.read, batch, at=self._revision)).cells
            self._removed.update(set(batch) - {cell.key for cell in cells})
            for key, value, revision, _ in cells:
                self._bytes_left -= len(value)
                if self._copy.get(key) != (revision, value):
                    self._copy[key] = revision, value
                    version = version_text(revision)
                    changed.append(Entry(self._name(key), version, len(value), DEFAULT_CONTENT_TYPE, value))
            if self._bytes_left < 0:
                raise _ListingNeeded

        await map_concurrently(read, range(0, len(keys), FIRST_SCAN_KEYS))
        return Differences(changed, [self._name(key) for key in sorted(self._removed) if self._copy.pop(key, None)])

    def audit(self) -> Audit:
        return Audit(self._call, self._prefix, self._revision, self._copy)

    def _name(self, key: bytes) -> str:
        return key.removeprefix(self._namespace).decode()

    async def _ask(self, read: Callable[..., Awaitable[T]], *arguments: Any, **keywords: Any) -> T:
        """Make one request, with the call's full timeout."""
        return await replace(self._call).retry_at_revision(read, *arguments, **keywords)


def _within(span: Span, keys: list[bytes]) -> list[bytes]:
    return keys[bisect_left(keys, span[0]) : bisect_left(keys, span[1])]


def _split(span: Span, keys: list[bytes], keys_per_part: int) -> list[Span]:
    return list(pairwise([span[0], *_within(span, keys)[keys_per_part::keys_per_part], span[1]]))
