"""The 32-bit key hash that assigns keys to partitions. It must be identical on every node and in every release.

Partitions and hash tree leaves are both equal-sized ranges of this hash. Each partition or leaf is therefore one
contiguous range of hashes.

The module also has the rules for key prefixes that the listings of all backends share.
"""

from collections.abc import Iterable
from itertools import chain, count
from zlib import crc32

HASH_BITS = 32
_KNUTH_MULTIPLIER = 2_654_435_761
"""The multiplier of Knuth's multiplicative hash: a prime close to 2^32 divided by the golden ratio."""
_SUFFIXES = [b"%x" % number for number in range(256)]


def hash_of(key: bytes) -> int:
    """Return the hash of a key, from 0 to 2^32 - 1.

    CRC-32 alone does not spread keys evenly, so its bits are mixed by Knuth's multiplication ("The Art of Computer
    Programming", volume 3, section 6.4). The two steps cost a tenth of a cryptographic hash, which matters because each
    request hashes its key several times.
    """
    return crc32(key) * _KNUTH_MULTIPLIER & 0xFFFF_FFFF


def hashes_of(keys: Iterable[bytes]) -> list[int]:
    """Return the hash of each key. This is faster than calling hash_of() for each key."""
    return [crc * _KNUTH_MULTIPLIER & 0xFFFF_FFFF for crc in map(crc32, keys)]


def partition_of(key: bytes, partitions: int) -> int:
    """Return the number of the partition that contains a key.

    The hash is computed inline, because each request calls this function several times.
    """
    return (crc32(key) * _KNUTH_MULTIPLIER & 0xFFFF_FFFF) * partitions >> HASH_BITS


def slices_of(keys: Iterable[bytes], slices: int) -> list[int]:
    """Split the hash space into `slices` equal ranges, and return the number of the range that contains each key."""
    return [(crc32(key) * _KNUTH_MULTIPLIER & 0xFFFF_FFFF) * slices >> HASH_BITS for key in keys]


def key_in_partition(prefix: bytes, partition: int, partitions: int) -> bytes:
    """Return the prefix followed by the lowest hexadecimal number that puts the whole key into this partition."""
    prefix_crc = crc32(prefix)
    start, end = hash_range_of(partition, partitions)
    for suffix in chain(_SUFFIXES, (b"%x" % number for number in count(len(_SUFFIXES)))):
        if start <= crc32(suffix, prefix_crc) * _KNUTH_MULTIPLIER & 0xFFFF_FFFF < end:
            break
    return prefix + suffix


def hash_range_of(number: int, slices: int) -> tuple[int, int]:
    """Return the start and the exclusive end of range `number` when the hash space is split into `slices` ranges."""
    return -(-(number << HASH_BITS) // slices), -(-((number + 1) << HASH_BITS) // slices)


def end_of_prefix(prefix: bytes) -> bytes | None:
    """Return the smallest key that sorts after all keys with this prefix.

    Return None if there is no such key, because the prefix is empty or consists only of 0xFF bytes.
    """
    stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes([stem[-1] + 1]) if stem else None


def common_prefix(key: bytes, prefix: bytes, delimiter: bytes) -> bytes | None:
    """Return the key up to and including the first delimiter after `prefix`, which a listing shows instead of the key.

    Return None if the delimiter is empty or does not occur there, or if the key does not start with `prefix`.
    """
    position = key.find(delimiter, len(prefix)) if delimiter else -1
    return None if position < 0 or not key.startswith(prefix) else key[: position + len(delimiter)]
