"""The messages between replicas for anti-entropy, tombstone garbage collection (GC) and recovery after state loss.

With P partitions, a partition has a number from 0 to P-1, and a hash tree leaf has a number from 0 to P*LEAVES-1
(cluster/replica/hash_trees.py). Hash sums and digests have 64 bits, and are big-endian where several are packed into
one byte string.
"""

import msgspec

from kvstore.storage.ballot import Ballot
from kvstore.storage.engine import RowSummary
from kvstore.storage.fences import Fences

# -- anti-entropy ----------------------------------------------------------------------------------------------


class RootsCompared(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=31):
    """The reply to CompareRoots: the partitions whose hash tree roots differ between the two replicas.

    `watermarks` lists the partitions in which the replying replica has purged tombstones up to a higher ballot.
    """

    differing: list[int]
    watermarks: list[tuple[int, Ballot]]


class LeavesCompared(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=32):
    """The reply to CompareLeaves: the numbers of the hash tree leaves whose checksums differ between the replicas."""

    leaves: list[int]


class EntriesCompared(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=33):
    """The reply to CompareEntries: the records that only one of the two replicas has."""

    missing: bytes
    """The hashes of the requester's records that the replying replica does not have."""
    rows: list[RowSummary]
    """The replying replica's rows that the requester does not have, judging by their hashes. A long list is truncated.
    """


class CompareRoots(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=11):
    """Asks a replica in which partitions it differs from the sender, by hash tree root or by tombstone GC progress."""

    node_id: int
    """The id of the sender."""
    roots: list[tuple[int, int]]
    """The root checksum of each partition's hash tree on the sender, as (partition, checksum) pairs."""
    watermarks: list[tuple[int, Ballot]]
    differed: list[int] | None = None
    """The partitions in which keys differed at the sender's previous comparison with this replica, or None if there was
    no previous comparison.
    """


class CompareLeaves(msgspec.Struct, frozen=True, array_like=True, gc=False, omit_defaults=True, tag=12):
    """Asks a replica which leaves of a partition's hash tree have different checksums from the sender's."""

    partition: int
    sums: bytes
    short: bool = False
    """True if `sums` has only the low 16 bits of each checksum."""


class CompareEntries(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=13):
    """Asks a replica to compare its records in a range of hash tree leaves with the digests of the sender's records."""

    first: int
    """The number of the first hash tree leaf to compare."""
    count: int
    """The number of hash tree leaves to compare. All of them belong to one partition."""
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

    partition: int
    budget_ms: int


# -- tombstone GC ----------------------------------------------------------------------------------------------


class BarrierReply(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=34):
    """The reply to RaiseBarrier and ConfirmBarrier: whether tombstones may be purged up to the proposed ballot."""

    is_clear: bool
    """True if the member has had no undelivered or running write as old as the tombstones to purge, from the time that
    it was asked to block such writes until now.
    """
    reason: str = ""
    """A message that says what prevents the tombstones from being purged, if `is_clear` is False."""
    purgeable: int = 0
    """Positive if the replica had rows to purge at the start of this round of tombstone GC. It may not count all."""


class RaiseBarrier(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=14):
    """Asks a member to start no more writes in a partition up to the ballot `watermark`, ahead of tombstone GC."""

    partition: int
    watermark: Ballot
    retired_below: int = 0
    """If set, the purge will forget fencing tokens, so the member must check those below this number again."""


class ConfirmBarrier(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=15):
    """Asks a member to confirm that no write as old as the tombstones to purge has appeared since RaiseBarrier."""

    partition: int
    watermark: Ballot


class Purged(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=35):
    """The reply to Purge: the replica has deleted the tombstones up to the requested ballot, and stored that ballot."""

    rows: int


class RetiredFences(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Says which rows with fencing tokens a purge may delete."""

    hashes: tuple[int, int]
    """The range of key hashes that the sender has examined."""
    lowest_usable: dict[str, int]
    """For each lock, the token below which all are retired."""

    def covers(self, fences: Fences) -> bool:
        """Return True if every token that a key with these tokens would refuse is retired."""
        return all(number <= self.lowest_usable.get(lock, -1) for lock, number in fences.items())


class Purge(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=16):
    """Tells a replica to delete a partition's tombstones up to the ballot `watermark`, and to remember that ballot.

    The sender has verified that all replicas are identical up to that ballot, and that no member holds an undelivered
    write that old.
    """

    partition: int
    watermark: Ballot
    retired: RetiredFences | None = None


# -- recovery after state loss ---------------------------------------------------------------------------------


class PromiseRaised(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=36):
    """The reply to RaisePromise: the replica has promised at least that ballot for every key of the partition."""

    watermark: Ballot
    """The replica's GC watermark. If the replica lacks a key, all writes of that key up to this ballot count as
    deleted.
    """


class RaisePromise(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=17):
    """Asks a replica to promise a ballot for every key of a partition, like one Prepare for all the keys."""

    partition: int
    ballot: Ballot


class InventoryReply(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=37):
    """The reply to Inventory: a page of the replica's committed rows in the partition."""

    rows: list[RowSummary]
    complete: bool


class Inventory(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=18):
    """Asks a replica for a page of its rows in a partition, sorted by key hash and then key, starting after `after`."""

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
