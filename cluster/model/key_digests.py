"""The hashes with which a client and a node find out where their copies of a prefix differ.

A key's *fingerprint* has 64 bits. The highest ten are its *bucket*, which depends only on the key. The others are a
hash of the key, the version and the value. The value is included because a restored store can reuse a version. The
*digest* of some buckets is the XOR of their fingerprints.

Keys are hashed without the prefix, so that a namespace changes nothing. Clients and nodes of different releases
exchange these hashes, so their definition must not change.
"""

import struct
from collections.abc import Collection, Iterable, Sequence
from functools import reduce
from hashlib import sha256
from operator import xor
from zlib import crc32

BUCKETS = 1 << 10
HASH_BITS = 54
"""A fingerprint that is shifted right by this many bits is its bucket."""
PACKED_BYTES = 8


def bucket_of(suffix: bytes) -> int:
    return crc32(suffix) % BUCKETS


def fingerprint_of(suffix: bytes, version: str, value: bytes) -> int:
    hashed = sha256(b"%b\0%b\0%b" % (suffix, version.encode(), value)).digest()
    return bucket_of(suffix) << HASH_BITS | int.from_bytes(hashed[:PACKED_BYTES]) >> (64 - HASH_BITS)


def bucket_digests(fingerprints: Iterable[int]) -> list[int]:
    digests = [0] * BUCKETS
    for fingerprint in fingerprints:
        digests[fingerprint >> HASH_BITS] ^= fingerprint
    return digests


def folded(digests: Sequence[int], count: int) -> list[int]:
    """Combine the digests of all buckets into those of `count` equal ranges. The count must be a power of two."""
    width = BUCKETS // count
    return [reduce(xor, digests[start : start + width]) for start in range(0, BUCKETS, width)]


def pack(numbers: Collection[int]) -> bytes:
    return struct.pack(f">{len(numbers)}Q", *numbers)


def unpack(packed: bytes) -> tuple[int, ...]:
    """Raise ValueError if the length is not a multiple of eight."""
    count, rest = divmod(len(packed), PACKED_BYTES)
    if rest:
        raise ValueError(f"the length of a list of hashes must be a multiple of {PACKED_BYTES} bytes")
    return struct.unpack(f">{count}Q", packed)
