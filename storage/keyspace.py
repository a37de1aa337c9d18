"""Where a key lies in the key space: a stable 32-bit hash, the same on every node, version and machine.

Partitions and the leaves of the hash trees are equal ranges of this hash, whatever their number, so a partition is a
range of rows and a leaf a smaller one.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import chain, count
from zlib import crc32

HASH_BITS = 32
_KNUTH_MULTIPLIER = 2_654_435_761
"""The prime nearest to 2^32 divided by the golden ratio."""
_SUFFIXES = [b"%x" % number for number in range(256)]


def hash_of(key: bytes) -> int:
    """The place of the key, 0 to 2^32 - 1.

    CRC-32 is not meant to spread, so its bits are mixed by Knuth's multiplication ("The Art of Computer Programming",
    volume 3, section 6.4); together they cost a tenth of a cryptographic hash, several times a request.
    """
    return crc32(key) * _KNUTH_MULTIPLIER & 0xFFFF_FFFF


def partition_of(key: bytes, partitions: int) -> int:
    """Which of so many equal slices of the key space the key is in: hash_of(key), written out, for it is asked several
    times a request."""
    return (crc32(key) * _KNUTH_MULTIPLIER & 0xFFFF_FFFF) * partitions >> HASH_BITS


def slices_of(keys: Iterable[bytes], slices: int) -> list[int]:
    """partition_of() for each of these keys."""
    return [(crc32(key) * _KNUTH_MULTIPLIER & 0xFFFF_FFFF) * slices >> HASH_BITS for key in keys]


def key_in_partition(prefix: bytes, partition: int, partitions: int) -> bytes:
    """Return the prefix followed by the lowest hexadecimal number that puts the whole key into this partition."""
    prefix_crc = crc32(prefix)
    first, end = hash_range_of(partition, partitions)
    for suffix in chain(_SUFFIXES, (b"%x" % number for number in count(len(_SUFFIXES)))):
        if first <= crc32(suffix, prefix_crc) * _KNUTH_MULTIPLIER & 0xFFFF_FFFF < end:
            break
    return prefix + suffix


def hash_range_of(number: int, slices: int) -> tuple[int, int]:
    """The first place of a slice, and the first behind it."""
    return -(-(number << HASH_BITS) // slices), -(-((number + 1) << HASH_BITS) // slices)
