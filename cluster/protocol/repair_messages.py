"""The messages between replicas for anti-entropy, tombstone garbage collection (GC) and recovery after state loss.

With P partitions, a partition has a number from 0 to P-1, and a hash tree leaf has a number from 0 to P*LEAVES-1
(cluster/replica/hash_trees.py). Hash sums and digests have 64 bits, and are big-endian where several are packed into
one byte string.
"""

from __future__ import annotations

from typing import ClassVar

import msgspec

from kvstore.storage.ballot import Ballot
from kvstore.storage.engine import RowSummary

# -- anti-entropy ----------------------------------------------------------------------------------------------


class RootsCompared(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=31):
    """The reply to CompareRoots: the partitions whose root hashes differ, and any GC watermarks above the sender's."""

    differing: list[int]
    watermarks: list[tuple[int, Ballot]]


class LeavesCompared(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=32):
    """The reply to CompareLeaves: the numbers of the hash tree leaves whose sums differ."""

    leaves: list[int]


class EntriesCompared(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=33):
    """The reply to CompareEntries: the records that only one of the two replicas has."""

    missing: bytes
    """The digests from the request for which the replying replica has no record."""
    rows: list[RowSummary]
    """The replying replica's rows whose digests were not in the request. A long list is truncated."""


class CompareRoots(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=11):
    """Asks a replica to compare its root hash and GC watermark of each partition with the sender's."""

    reply_type: ClassVar[type] = RootsCompared
    node_id: int
    """The id of the sender."""
    roots: list[tuple[int, int]]
    """The sender's hash sum of each whole partition, as (partition, sum) pairs."""
    watermarks: list[tuple[int, Ballot]]
    differed: list[int] | None = None
    """The partitions in which keys differed at the sender's previous comparison with this replica, or None if there was
    no previous comparison.
    """


class CompareLeaves(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=12):
    """Asks a replica which hash tree leaves of a partition have different sums from the sender's."""

    reply_type: ClassVar[type] = LeavesCompared
    partition: int
    sums: bytes


class CompareEntries(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=13):
    """Asks a replica to compare its records in a range of hash tree leaves with the digests of the sender's records."""

    reply_type: ClassVar[type] = EntriesCompared
    first: int
    """The number of the first leaf in the range."""
    count: int
    """The number of leaves in the range. All of them belong to one partition."""
    digests: bytes


class PartitionRepaired(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=38):
    """The reply to RepairPartition: how many keys differed between the replicas, and how many were repaired.

    The field names appear in the JSON response of the HTTP API, so they must not change.
    """

    node_id: int
    """The id of the replica that compared itself with the others."""
    differed: int
    """The number of keys that were not identical on all reachable replicas."""
    fetched: int
    """The number of records that the comparing replica copied from the others."""
    sent: int
    """The number of records that the comparing replica sent to the others."""
    left: int
    """The number of keys that still differ, because a replica refused the record or the key changed during the repair.
    """
    bytes_moved: int
    """The total size of the messages in both directions."""
    unreachable: list[int]
    """The ids of the replicas that could not be reached."""


class RepairPartition(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=19):
    """Asks a replica to compare a partition with the other replicas now, and to repair the differences."""

    reply_type: ClassVar[type] = PartitionRepaired
    partition: int
    budget_ms: int


# -- tombstone GC ----------------------------------------------------------------------------------------------


class BarrierReply(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=34):
    """The reply to RaiseBarrier and ConfirmBarrier: says whether the member allows the proposed GC watermark."""

    is_clear: bool
    """True if the member has had no displaced write, hint or running request at or below the watermark since the
    barrier was raised.
    """
    reason: str = ""
    """A message that says what blocks the watermark, if `is_clear` is False."""
    purgeable: int = 0
    """The number of rows that the replica could purge, counted when the barrier was raised."""


class RaiseBarrier(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=14):
    """Asks a member to start no more writes in a partition with a ballot at or below the proposed GC watermark."""

    reply_type: ClassVar[type] = BarrierReply
    partition: int
    watermark: Ballot


class ConfirmBarrier(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=15):
    """Asks a member to confirm that no write at or below the proposed GC watermark appeared since RaiseBarrier."""

    reply_type: ClassVar[type] = BarrierReply
    partition: int
    watermark: Ballot


class Purged(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=35):
    """The reply to Purge: the new GC watermark is on disk, and the tombstones up to it are deleted."""

    rows: int
    """The number of rows that were deleted."""


class Purge(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=16):
    """Tells a replica to raise a partition's GC watermark and delete the tombstones up to it.

    The sender has verified that all replicas are identical up to the watermark, and that no member holds a pending
    write that old.
    """

    reply_type: ClassVar[type] = Purged
    partition: int
    watermark: Ballot


# -- recovery after state loss ---------------------------------------------------------------------------------


class PromiseRaised(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=36):
    """The reply to RaisePromise: the replica has promised at least that ballot for every key of the partition."""

    watermark: Ballot
    """The replica's GC watermark. For a key that the replica does not have, every write up to this ballot is purged."""


class RaisePromise(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=17):
    """Asks a replica to promise a ballot for every key of a partition, like one Prepare for all the keys."""

    reply_type: ClassVar[type] = PromiseRaised
    partition: int
    ballot: Ballot


class InventoryReply(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=37):
    """The reply to Inventory: a page of the replica's committed rows in the partition."""

    rows: list[RowSummary]
    complete: bool


class Inventory(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=18):
    """Asks a replica for a page of its rows in a partition, in (hash position, key) order after `after`."""

    reply_type: ClassVar[type] = InventoryReply
    partition: int
    after: tuple[int, bytes] | None
    limit: int


RepairRequest = (
    CompareRoots
    | CompareLeaves
    | CompareEntries
    | RaiseBarrier
    | ConfirmBarrier
    | Purge
    | RaisePromise
    | Inventory
    | RepairPartition
)
RepairReply = (
    RootsCompared
    | LeavesCompared
    | EntriesCompared
    | BarrierReply
    | Purged
    | PromiseRaised
    | InventoryReply
    | PartitionRepaired
)
