"""Makes the C allocator return the memory of large values to the operating system.

By default glibc raises its mmap threshold to the largest block that was freed, up to 32 MiB. Values then come from the
heaps of several threads, which keep what is freed. A node that works on large values would grow to about twice the
memory that it uses.
"""

from __future__ import annotations

import ctypes
import os
import sys

MMAP_THRESHOLD_BYTES = 128 << 10
"""A block of at least this size gets its own memory mapping, which is returned to the system when the block is freed.
"""
TRIM_THRESHOLD_BYTES = 8 << 20
"""A heap keeps this much free memory at its end, so that small requests do not make it shrink and grow."""
_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3


def return_large_blocks() -> None:
    """Set glibc's mmap and trim thresholds, unless the operator has tuned them. Do nothing on other systems."""
    if sys.platform != "linux" or "MALLOC_MMAP_THRESHOLD_" in os.environ or "GLIBC_TUNABLES" in os.environ:
        return
    if (mallopt := getattr(ctypes.CDLL(None), "mallopt", None)) is not None:
        mallopt(_M_MMAP_THRESHOLD, MMAP_THRESHOLD_BYTES)
        mallopt(_M_TRIM_THRESHOLD, TRIM_THRESHOLD_BYTES)
