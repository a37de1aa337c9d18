"""Finds the last keys of a range in an engine that can only scan forwards.

A reverse listing therefore works with every engine. etcd could sort a range in descending order, but it would load the
whole range from disk for each page.

The search scans ever larger ranges below the end, until one of them contains keys. If that range has too many keys, a
binary search narrows it down. No scan reads values, and the number of scans grows with the logarithm of the key count.
"""

from collections.abc import Awaitable, Callable, Iterator

from kvstore.backends.engines.engine import Found
from kvstore.cluster.model.keys import common_prefix_length

KeyScan = Callable[[bytes, bytes, int], Awaitable[Found]]
"""A function that scans the keys from a start to an end, up to a limit, like Engine.scan()."""

SCAN_KEYS_MIN = 32
"""The fewest keys that one scan of the search requests. Narrowing a range further costs more than reading it."""


async def start_of_last_keys(scan: KeyScan, first: bytes, end: bytes, limit: int) -> bytes | None:
    """Return a key from which 1 to `limit` keys remain in the range [first, end), or None if the range is empty."""
    scan_limit = max(limit, SCAN_KEYS_MIN)
    for low in _lower_bounds(first, end):
        keys, has_more = await _first_keys(scan, low, end, scan_limit)
        if keys:
            break
        end = low
    else:
        return None
    while has_more:
        has_more = False
        bounds = _bounds_above(keys, end)
        while bounds:
            middle = len(bounds) // 2
            found, is_cut_off = await _first_keys(scan, bounds[middle], end, scan_limit)
            if not found:
                end = bounds[middle]
                bounds = bounds[:middle]
            else:
                keys, has_more = found, is_cut_off
                bounds = bounds[middle + 1 :] if is_cut_off else []
    return keys[-limit:][0]


async def _first_keys(scan: KeyScan, first: bytes, end: bytes, limit: int) -> tuple[list[bytes], bool]:
    """Return the first `limit` keys of a range, and whether the range may have more."""
    keys: list[bytes] = []
    position: bytes | None = first
    while position is not None and len(keys) < limit:
        found = await scan(position, end, limit - len(keys))
        keys += [cell.key for cell in found.cells]
        position = found.next
    return keys, position is not None


def _lower_bounds(first: bytes, end: bytes) -> Iterator[bytes]:
    """Yield ever shorter prefixes of `end` that are above `first`, and finally `first` itself."""
    dropped = 1
    while (low := end[:-dropped]) > first:
        yield low
        dropped += 1 + dropped // 4
    yield first


def _bounds_above(keys: list[bytes], end: bytes) -> list[bytes]:
    """Return, in ascending order, the points between the last of `keys` and `end` at which a range may be split."""
    last = keys[-1]
    depth = min(common_prefix_length(keys[0], last), len(last) - 1)
    shared = common_prefix_length(last, end)
    bounds = [last + b"\0"]
    for index in range(max(depth, shared), shared - 1, -1):
        lowest = last[index] + 1 if index < len(last) else 1
        bounds += [last[:index] + bytes([byte]) for byte in range(lowest, 256)]
    return [bound for bound in bounds if bound < end]
