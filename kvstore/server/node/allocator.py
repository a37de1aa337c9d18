"""Makes glibc return free memory to the operating system."""

import asyncio
import ctypes
import os
import sys
from collections.abc import Callable

CHECK_INTERVAL_S = 0.5
"""The checks must be frequent enough to see the peak of a short burst."""
MMAP_THRESHOLD_BYTES = 1 << 20
"""A block of at least this size gets its own memory mapping, which is returned to the system when the block is freed.

A new mapping costs a page fault for each page, so the threshold is as large as the messages of most rounds.
"""
TRIM_THRESHOLD_BYTES = 8 << 20
"""A heap keeps this much free memory at its end, so that small requests do not make it shrink and grow."""
_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3


def tune_allocator() -> None:
    """Make glibc return the memory of large values to the operating system, unless the operator has tuned it.

    By default glibc raises its mmap threshold to the largest block that was freed, up to 32 MiB. Values then come from
    the heaps of several threads, which keep what is freed. A node that works on large values would grow to about twice
    the memory that it uses.
    """
    if sys.platform != "linux" or "MALLOC_MMAP_THRESHOLD_" in os.environ or "GLIBC_TUNABLES" in os.environ:
        return
    if (mallopt := getattr(ctypes.CDLL(None), "mallopt", None)) is not None:
        mallopt(_M_MMAP_THRESHOLD, MMAP_THRESHOLD_BYTES)
        mallopt(_M_TRIM_THRESHOLD, TRIM_THRESHOLD_BYTES)


async def trim_when_cache_shrinks(cache_bytes: Callable[[], int]) -> None:
    """Release the free pages inside the heaps after a mass delete. By itself, glibc only shortens a heap at its end."""
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None) if sys.platform == "linux" else None
    peak = 0
    while trim is not None:
        await asyncio.sleep(CHECK_INTERVAL_S)
        size = cache_bytes()
        peak = max(peak, size)
        if peak - size >= TRIM_THRESHOLD_BYTES:
            trim(ctypes.c_size_t(0))
            peak = size
