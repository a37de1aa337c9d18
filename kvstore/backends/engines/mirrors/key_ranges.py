"""Counts and lists the keys of a prefix at one revision, range by range and without their values."""

from bisect import bisect_left
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from functools import partial
from itertools import pairwise
from typing import Any

from kvstore.api.limits import LIST_LIMIT_MAX
from kvstore.backends.engines import layout
from kvstore.backends.engines.calls import EngineCall, map_concurrently
from kvstore.backends.engines.engine import Cell, ComparesRanges
from kvstore.backends.engines.reads import Span

RANGE_KEYS = 1_024
"""etcd loads all values of a range to filter it, so a prefix is examined in ranges of this many keys."""


@dataclass
class PrefixAtRevision:
    call: EngineCall
    engine: ComparesRanges
    prefix: bytes
    revision: int

    def __post_init__(self) -> None:
        self._outages = self.engine.outages

    @property
    def was_interrupted(self) -> bool:
        """True after an outage. Retries can outlast a restore, so the responses may come from two histories."""
        return self.engine.outages != self._outages

    def ranges(self, keys: list[bytes]) -> list[Span]:
        spans = layout.unreserved_ranges(*layout.key_range(self.prefix))
        return [part for span in spans for part in split(span, keys, RANGE_KEYS)]

    async def all_keys(self, subset: list[bytes]) -> set[bytes]:
        """Return every stored key, including invalid and expired ones, given a sorted subset of them."""
        keys = set(subset)

        async def complete(span: Span) -> None:
            if await self.count([span]) != [len(within(span, subset))]:
                keys.update(await self.scan(span))

        await map_concurrently(complete, self.ranges(subset))
        return keys

    async def count(self, spans: list[Span]) -> list[int]:
        return await self.request(self.engine.count_ranges, spans, at=self.revision)

    async def scan(self, span: Span, *, since: int = 0) -> dict[bytes, Cell]:
        """List the keys whose revision is at least `since`, without their values."""
        scan_all = partial(self.call.engine.scan, with_values=False)
        scan = partial(self.engine.written_since, since=since) if since else scan_all
        cells: dict[bytes, Cell] = {}
        start: bytes | None = span[0]
        while start is not None:
            found = await self.request(scan, start, span[1], LIST_LIMIT_MAX, at=self.revision)
            cells.update((cell.key, cell) for cell in found.cells)
            start = found.next
        return cells

    async def request[T](self, read: Callable[..., Awaitable[T]], *arguments: Any, **keywords: Any) -> T:
        """Make one request, with the call's full timeout."""
        return await replace(self.call).retry_at_revision(read, *arguments, **keywords)


def within(span: Span, keys: list[bytes]) -> list[bytes]:
    return keys[bisect_left(keys, span[0]) : bisect_left(keys, span[1])]


def split(span: Span, keys: list[bytes], keys_per_part: int) -> list[Span]:
    return list(pairwise([span[0], *within(span, keys)[keys_per_part::keys_per_part], span[1]]))
