"""Tests the search that gives reverse listings to engines that only scan forwards."""

import random
from bisect import bisect_left
from typing import Any

import pytest

from kvstore.backends.engines.calls import EngineCall
from kvstore.backends.engines.engine import Cell, Found
from kvstore.backends.engines.reads import PageScanner
from kvstore.backends.engines.reverse_scan import start_of_last_keys
from kvstore.backends.list_cursor import ListCursor
from kvstore.backends.store import ListOptions
from kvstore.cluster.model.consistency import Level
from kvstore.errors import OutcomeUnknown

_SOURCE = random.Random(1)
KEYS = {
    "numbers": [b"orders/%09d" % number for number in range(20_000)],
    "random": [_SOURCE.randbytes(16).hex().encode() for _ in range(20_000)],
    "long prefix": [b"a" * 900 + b"%d/end" % number for number in range(20_000)],
    "nested": [b"a" * length for length in range(1, 1_000)],
}


@pytest.mark.parametrize("shape", KEYS)
async def test_last_keys_are_found_without_reading_the_whole_range(shape: str) -> None:
    keys = sorted(KEYS[shape])
    keys_read = 0

    async def scan(first: bytes, end: bytes, limit: int) -> Found:
        """Return at most 20 keys, since an engine may return fewer keys than requested."""
        nonlocal keys_read
        low, high = bisect_left(keys, first), bisect_left(keys, end)
        stop = min(high, low + min(limit, 20))
        keys_read += stop - low
        return Found([Cell(key, b"", 1) for key in keys[low:stop]], 1, keys[stop] if stop < high else None)

    end = b"\xff"
    while len(keys) - bisect_left(keys, end) < 100:
        keys_read = 0
        start = await start_of_last_keys(scan, b"\x01", end, 10)
        assert start is not None
        assert 1 <= bisect_left(keys, end) - bisect_left(keys, start) <= 10
        assert keys_read < 1_000
        end = start
    assert await start_of_last_keys(scan, b"\x01", keys[0], 10) is None


async def test_reverse_listing_reads_a_smaller_range_after_a_timeout() -> None:
    keys = [b"k%02d" % number for number in range(40)]
    range_sizes: list[int] = []

    class SlowEngine:
        replicas = 1
        left_s = None  # No key has a lease.

        async def ready(self) -> None:
            pass

        async def scan(self, first: bytes, end: bytes, limit: int, with_values: bool = True, **_: Any) -> Found:
            found = [key for key in keys if first <= key < end]
            if with_values and found:
                range_sizes.append(len(found))
                if len(range_sizes) == 1:
                    raise OutcomeUnknown("The response did not arrive in time.")
            return Found([Cell(key, b"", 1) for key in found[:limit]], 1, found[limit] if found[limit:] else None)

    engine: Any = SlowEngine()
    cursor = ListCursor("k", None, ListOptions(reverse=True))
    page = await PageScanner(EngineCall(engine, "etcd", 60, is_read=True), Level.STRONG, cursor).page(100, True)
    assert [entry.key.encode() for entry in page.entries] == keys[::-1]
    assert range_sizes[1] < range_sizes[0]
