"""The messages that a node sends to all members to take or read a snapshot (the cluster.snapshots package)."""

from __future__ import annotations

from typing import ClassVar

from msgspec import Struct

from kvstore.storage.ranges import RangeBlock, RangeQuery
from kvstore.storage.record import Record


class SnapshotAck(Struct, frozen=True, array_like=True, gc=False, tag=70):
    """Confirms that a snapshot request was carried out."""

    values: int = 0
    """In the reply to ResumeCommits: the number of values in the whole cluster, estimated from one partition."""


class ReadSnapshotReply(Struct, frozen=True, array_like=True, gc=False, tag=71):
    """The reply to ReadSnapshot: a page of the records that the replica held when the snapshot was taken."""

    records: dict[bytes, Record]
    last: bytes | None
    """The last key that this page covers, or None if this is the final page."""


class SnapshotRangeReply(Struct, frozen=True, array_like=True, gc=False, tag=111):
    """The reply to ReadSnapshotRange: a block of what the replica held when the snapshot was taken."""

    block: RangeBlock | None
    """None if the records that have been overwritten since are too large for one block. Use ReadSnapshot instead."""
    records: dict[bytes, Record]
    """The whole record of each key that the block lists as undecided."""


class PauseCommits(Struct, frozen=True, array_like=True, gc=False, tag=70):
    """Asks a member to preserve its current data for a snapshot, and to commit nothing until ResumeCommits arrives."""

    reply_type: ClassVar[type] = SnapshotAck
    snapshot: str
    epoch: int


class ResumeCommits(Struct, frozen=True, array_like=True, gc=False, tag=71):
    """Tells a member to resume commits, because all participants of the snapshot have paused.

    A member grants the request only if it is still paused.
    """

    reply_type: ClassVar[type] = SnapshotAck
    snapshot: str


class ReadSnapshot(Struct, frozen=True, array_like=True, gc=False, tag=72):
    """Asks a member for a page of the records that it held at the time of the snapshot, after the key `after`."""

    reply_type: ClassVar[type] = ReadSnapshotReply
    snapshot: str
    epoch: int
    after: bytes
    limit: int = 0
    """The most keys in the page, or 0 to leave that to the member. Older nodes ignore it."""


class ReadSnapshotRange(Struct, frozen=True, array_like=True, gc=False, tag=111):
    """Asks a member for a block of a key range as it was at the time of the snapshot. It needs RANGE_PROTOCOL."""

    reply_type: ClassVar[type] = SnapshotRangeReply
    snapshot: str
    epoch: int
    query: RangeQuery


class DropSnapshot(Struct, frozen=True, array_like=True, gc=False, tag=73):
    """Tells a member to discard a snapshot, and to resume commits if it is still paused."""

    reply_type: ClassVar[type] = SnapshotAck
    snapshot: str
    is_saved: bool = False
    """True if a complete backup was made from the snapshot."""


SnapshotRequest = PauseCommits | ResumeCommits | ReadSnapshot | ReadSnapshotRange | DropSnapshot
SnapshotReply = SnapshotAck | ReadSnapshotReply | SnapshotRangeReply
