"""Merkle trees, with which two replicas of a million keys can find out in a few hundred bytes whether they differ.

See Merkle, "A Digital Signature Based on a Conventional Encryption Function" (1987), and its use in Dynamo (DeCandia et
al., 2007, section 4.7): compare the roots, and descend where they differ. Here a tree has two levels: one root per
partition, and LEAVES leaves. A leaf is the sum of the digests of its entries, so a write updates it with one
subtraction and one addition. The sum is stored in the same transaction as the rows that changed it, so a node needs no
scan at startup.

An entry is (key, accepted ballot, fencing tokens). One ballot never has two values, but replicas may have merged
different fencing tokens into it (protocol/acceptor.py). Promises are not compared.
"""

import struct
from array import array
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from hashlib import blake2b

from kvstore.storage.ballot import NONE
from kvstore.storage.engine import RecordVersion, RowSummary, StorageEngine
from kvstore.storage.fences import fences_digest
from kvstore.storage.keyspace import HASH_BITS, hash_of, hash_range_of, partition_of
from kvstore.storage.record import Record

LEAVES = 256
"""The number of hash tree leaves per partition.

Their checksums take 2 KiB, and a million keys in 64 partitions give 61 keys per leaf.
"""
DIGEST_BYTES = 8
SHORT_SUM_BYTES = 2
"""The size of a shortened leaf checksum. A comparison of such checksums misses one in 65,536 differing leaves."""
RowPosition = tuple[int, bytes]
"""The sort key of a row when rows are listed by key hash, as (hash of the key, key)."""
ROWS_PER_PAGE = 4_096
"""The number of rows read at a time when a range of the key space is scanned, which bounds the memory used."""
MASK = (1 << 64) - 1
"""A bit mask that truncates the checksums in the hash trees to 64 bits."""
_empty = blake2b(digest_size=DIGEST_BYTES)
"""An empty hash object. Copying it is faster than creating a new one."""


def digest_of_record(key: bytes, record: Record | None) -> int:
    """Return the digest that represents a key's record in the hash tree, or 0 if there is no record."""
    if record is None:
        return 0
    if record.fences:
        return digest(key, record.ballot, fences_digest(record.fences))
    # This is digest() without fencing tokens, inlined because it runs three times for each put.
    hashing = _empty.copy()
    hashing.update(record.ballot.to_bytes(8, "big") + key)
    return int.from_bytes(hashing.digest(), "big")


def digest(key: bytes, ballot: int, fences: int = 0) -> int:
    """Return the 64-bit digest of a key, its ballot and the digest of its fencing tokens (0 if it has none)."""
    # The tokens go into the salt, so that they cannot be confused with the end of the key. Zeros are the default salt.
    hashing = blake2b(digest_size=DIGEST_BYTES, salt=fences.to_bytes(8, "big")) if fences else _empty.copy()
    hashing.update(ballot.to_bytes(8, "big") + key)
    return int.from_bytes(hashing.digest(), "big")


class HashTrees:
    """The Merkle trees of all partitions, kept in memory at 8 bytes per leaf."""

    def __init__(self, partitions: int, sums: Mapping[int, int]) -> None:
        """Create the hash trees from the leaf checksums stored on disk, by leaf number. A missing leaf is empty."""
        self.partitions = partitions
        self.leaf_count = partitions * LEAVES
        self._sums = array("Q", bytes(8 * self.leaf_count))
        self._roots: dict[int, int] = {}
        """The cached root checksum of each partition's hash tree. A write to the partition removes its entry."""
        for leaf, total in sums.items():
            self._sums[leaf] = total

    def leaf_of(self, key: bytes) -> int:
        """Return the number of the hash tree leaf that contains the key. The leaf's partition is leaf // LEAVES."""
        return hash_of(key) * self.leaf_count >> HASH_BITS

    def partition_of(self, key: bytes) -> int:
        return partition_of(key, self.partitions)

    def replace_digest(self, position: int, before: int, after: int) -> tuple[int, int]:
        """Update the hash tree for a changed key, and return the number and the new checksum of the key's leaf.

        `position` is the key's hash. `before` and `after` are the digests of the old and the new record, or 0 for no
        record.
        """
        leaf = position * self.leaf_count >> HASH_BITS
        total = self._sums[leaf] = (self._sums[leaf] + after - before) & MASK
        if self._roots:
            self._roots.pop(leaf // LEAVES, None)
        return leaf, total

    def replace_digests(self, changes: Iterable[tuple[int, int, int]]) -> dict[int, int]:
        """Do the work of replace_digest() for each change, and return the new checksum of each affected leaf."""
        sums = self._sums
        leaf_count = self.leaf_count
        totals = {}
        for position, before, after in changes:
            leaf = position * leaf_count >> HASH_BITS
            totals[leaf] = sums[leaf] = (sums[leaf] + after - before) & MASK
        if self._roots:
            for leaf in totals:
                self._roots.pop(leaf // LEAVES, None)
        return totals

    def sums_of(self, versions: Iterable[RecordVersion]) -> dict[int, int]:
        """Return the checksums that the leaves would have with only these records. The trees do not change."""
        sums: dict[int, int] = {}
        for key, ballot, fences in versions:
            leaf = self.leaf_of(key)
            sums[leaf] = (sums.get(leaf, 0) + digest(key, ballot, fences)) & MASK
        return sums

    async def rebuild(self, engine: StorageEngine) -> dict[int, int]:
        """Recompute all hash tree leaves from the rows on disk, and return the non-zero checksums for the caller to
        store.

        This is needed when the stored checksums are lost. Nothing may be written meanwhile, so it runs before the node
        serves requests.
        """
        self._sums = array("Q", bytes(8 * self.leaf_count))
        self._roots.clear()
        async for rows in row_pages(engine, 0, 1 << HASH_BITS):
            for row in rows:
                if row.ballot != NONE:
                    self.replace_digest(hash_of(row.key), 0, digest(row.key, row.ballot, row.fences))
        return {leaf: total for leaf, total in enumerate(self._sums) if total}

    def root(self, partition: int) -> int:
        """Return the root checksum of a partition's hash tree, the sum of its leaves. It is computed on demand."""
        root = self._roots.get(partition)
        if root is None:
            root = sum(self._sums[partition * LEAVES : (partition + 1) * LEAVES]) & MASK
            self._roots[partition] = root
        return root

    def sum_of(self, leaf: int) -> int:
        """Return the checksum of one hash tree leaf, which is the sum of the digests of its records."""
        return self._sums[leaf]

    def set_sum(self, leaf: int, total: int) -> tuple[int, int]:
        """Overwrite the checksum of a hash tree leaf, and return (leaf, checksum) for the caller to store."""
        self._sums[leaf] = total = total & MASK
        self._roots.pop(leaf // LEAVES, None)
        return leaf, total

    def leaf_sums(self, partition: int, *, short: bool = False) -> list[int]:
        """Return the checksums of all leaves in a partition's hash tree, in order. `short` keeps only the low bytes."""
        sums = self._sums[partition * LEAVES : (partition + 1) * LEAVES]
        return [total & 0xFFFF for total in sums] if short else list(sums)

    def leaves_of(self, partition: int) -> range:
        return range(partition * LEAVES, (partition + 1) * LEAVES)

    def partition_bounds(self, partition: int) -> tuple[int, int]:
        """Return the range of key hashes that a partition covers, as (inclusive start, exclusive end)."""
        return hash_range_of(partition, self.partitions)

    def leaf_bounds(self, leaf: int) -> tuple[int, int]:
        """Return the range of key hashes that a hash tree leaf covers, as (inclusive start, exclusive end)."""
        return hash_range_of(leaf, self.leaf_count)


def position_of(row: RowSummary) -> RowPosition:
    """Return (hash of the key, key), by which rows are sorted when they are listed by key hash."""
    return hash_of(row.key), row.key


async def row_pages(engine: StorageEngine, first: int, end: int) -> AsyncIterator[Sequence[RowSummary]]:
    """Yield, page by page, all rows whose key hash is at least `first` and below `end`. Raises StorageError."""
    is_complete = False
    after = None
    while not is_complete:
        page = await engine.rows(first, end, after, ROWS_PER_PAGE)
        yield page.rows
        is_complete = page.complete or not page.rows
        after = None if is_complete else position_of(page.rows[-1])


def pack(numbers: Iterable[int], *, short: bool = False) -> bytes:
    """Encode 64-bit numbers, or 16-bit numbers if `short` is set, as consecutive big-endian bytes."""
    listed = list(numbers)
    return struct.pack(f">{len(listed)}{'H' if short else 'Q'}", *listed)


def unpack(packed: bytes, *, short: bool = False) -> list[int]:
    """Decode the numbers that pack() has encoded. Raises ValueError if the last number is incomplete."""
    count, rest = divmod(len(packed), SHORT_SUM_BYTES if short else DIGEST_BYTES)
    if rest:
        raise ValueError("Invalid length: each hash tree sum or digest must have 8 bytes")
    return list(struct.unpack(f">{count}{'H' if short else 'Q'}", packed))
