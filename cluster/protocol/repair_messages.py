"""What replicas say to one another to become equal: comparing, purging, recovering. Part of messages.py.

A partition is numbered 0..P-1, a leaf 0..P*LEAVES-1 (cluster/replica/hash_trees.py). Sums and digests are 64 bits,
big-endian where many stand in one string of bytes.
"""

from __future__ import annotations

from typing import ClassVar

import msgspec

from kvstore.storage.ballot import Ballot
from kvstore.storage.engine import RowSummary

# -- anti-entropy ----------------------------------------------------------------------------------------------


class RootsCompared(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=31):
    """Which of the partitions asked about differ here, and floors that stand higher here than the asker said."""

    differing: list[int]
    watermarks: list[tuple[int, Ballot]]


class LeavesCompared(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=32):
    """The leaves, by number, whose sums differ here."""

    leaves: list[int]


class EntriesCompared(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=33):
    """What differs within some leaves."""

    missing: bytes
    """Digests that the asker named and nothing here has."""
    rows: list[RowSummary]
    """Rows here that the asker did not name; the first of them where they are many."""


class CompareRoots(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=11):
    """Are these your sums, too? With the asker's own floors."""

    reply_type: ClassVar[type] = RootsCompared
    node_id: int
    """Of the node that asks."""
    roots: list[tuple[int, int]]
    """(partition, sum of the whole of it)"""
    watermarks: list[tuple[int, Ballot]]
    differed: list[int] | None = None
    """The partitions in which keys differed when the asker last compared them with you; None if it never did."""


class CompareLeaves(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=12):
    """Which leaves of this partition have other sums with you?"""

    reply_type: ClassVar[type] = LeavesCompared
    partition: int
    sums: bytes


class CompareEntries(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=13):
    """What differs in these leaves? Here are the digests of all that I hold in them."""

    reply_type: ClassVar[type] = EntriesCompared
    first: int
    """The first leaf."""
    count: int
    """How many there are from it on, all of one partition."""
    digests: bytes


class PartitionRepaired(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=38):
    """What a comparison of one partition on all its replicas found, and what became of it."""

    node_id: int
    """Of the replica that compared itself with the others."""
    differed: int
    """Keys that were not the same on all replicas that could be asked."""
    fetched: int
    """Records that the comparing node took over from others."""
    sent: int
    """Records that others took over from it."""
    left: int
    """Keys that still differ: refused, or changed meanwhile."""
    bytes_moved: int
    """Of messages, both ways."""
    unreachable: list[int]
    """The slots that could not be asked."""


class RepairPartition(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=19):
    """Compare this partition with its other replicas now, and bring them together."""

    reply_type: ClassVar[type] = PartitionRepaired
    partition: int
    budget_ms: int


# -- deleting for good -----------------------------------------------------------------------------------------


class BarrierReply(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=34):
    """Whether nothing as old as the floor is kept aside, hinted or under way on this member, nor has been since it
    was gated."""

    is_clear: bool
    reason: str = ""
    """In words, where it is not."""
    purgeable: int = 0
    """Rows of this replica that would go, when the gate was put up."""


class RaiseBarrier(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=14):
    """From now on begin nothing at or below this ballot in this partition."""

    reply_type: ClassVar[type] = BarrierReply
    partition: int
    watermark: Ballot


class ConfirmBarrier(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=15):
    """Has the gate held?"""

    reply_type: ClassVar[type] = BarrierReply
    partition: int
    watermark: Ballot


class Purged(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=35):
    """The floor is on disk, and what lay below it is gone."""

    rows: int
    """How many that were."""


class Purge(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=16):
    """All replicas are equal up to this floor, and nobody keeps anything as old: raise yours to it."""

    reply_type: ClassVar[type] = Purged
    partition: int
    watermark: Ballot


# -- recovering a replica that lost its memory -----------------------------------------------------------------


class PromiseRaised(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=36):
    """Every key of the partition has that promise here, or a higher one."""

    watermark: Ballot
    """Up to here what is absent here is deleted for good."""


class RaisePromise(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=17):
    """Promise this ballot for every key of this partition: the prepare of a round over all of them."""

    reply_type: ClassVar[type] = PromiseRaised
    partition: int
    ballot: Ballot


class InventoryReply(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=37):
    """A page of what this replica holds of a partition, committed."""

    rows: list[RowSummary]
    complete: bool


class Inventory(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=18):
    """What do you hold of this partition? In order of (place, key), from behind `after` on."""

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
