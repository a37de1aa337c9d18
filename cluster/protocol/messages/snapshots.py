"""The messages that a node sends to all members to take or read a snapshot (the cluster.snapshots package)."""

from enum import IntEnum
from typing import ClassVar

from msgspec import Struct

from kvstore.storage.ranges import KeyRange, RangeBlock, RangeQuery
from kvstore.storage.record import Record


class SnapshotAck(Struct, frozen=True, array_like=True, omit_defaults=True, gc=False, tag=70):
    """Confirms that a snapshot request was carried out."""

    values: int = 0
    """In the reply to ResumeCommits: the number of values in the whole cluster, estimated from one partition."""
    lacking: dict[bytes, int] = {}
    """In the reply to MarkRange: as in RangeReply, for the marked ranges."""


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
    """The most keys in the page, or 0 to leave that to the member."""


class ReadSnapshotRange(Struct, frozen=True, array_like=True, gc=False, tag=111):
    """Asks a member for a block of a key range as it was at the time of the snapshot."""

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


# -- snapshot listings -------------------------------------------------------------------------------------------------


class MarkRefusal(IntEnum):
    GONE = 0
    """The replica does not have the snapshot, or the range changed between the mark and the seal."""
    TOO_MANY = 1
    """Too many snapshot listings are open."""
    TOO_LARGE = 2
    """The records that have been overwritten since the mark have exceeded their memory limit."""


class MarkRefused(Struct, frozen=True, array_like=True, gc=False, tag=112):
    """Reports that a replica takes no part in a snapshot listing."""

    reason: MarkRefusal


class HoldReply(Struct, frozen=True, array_like=True, gc=False, tag=113):
    """The reply to HoldWrites and ReleaseWrites."""

    is_drained: bool
    """True if no write to the held range is running on the member."""


class MarkRange(Struct, frozen=True, array_like=True, omit_defaults=True, gc=False, tag=112):
    """Asks a replica to preserve the current records of some key ranges."""

    snapshot: str
    epoch: int
    ranges: list[KeyRange]
    wants_deferred: bool = False
    """As in ReadRecord."""


class SealRange(Struct, frozen=True, array_like=True, gc=False, tag=113):
    """Asks a replica to confirm that no marked key has changed so far. Later changes do not affect the snapshot."""

    snapshot: str
    expiry_ms: int
    """The time by which the listing judges TTLs. The replica refuses reads with another `live_after_ms`."""


class ReadMarkedRange(Struct, frozen=True, array_like=True, gc=False, tag=114):
    """Asks a replica for a block as it was at the mark. It acts as the seal if it overtakes SealRange."""

    snapshot: str
    query: RangeQuery


class DropMark(Struct, frozen=True, array_like=True, gc=False, tag=115):
    """Tells a replica to free the snapshot of a listing."""

    snapshot: str


class HoldWrites(Struct, frozen=True, array_like=True, gc=False, tag=116):
    """Asks a member to delay new client writes to some key ranges, and to reply once the running ones have finished."""

    hold: str
    ranges: list[KeyRange]
    length_ms: int
    """The time after which the hold expires if no ReleaseWrites arrives."""


class ReleaseWrites(Struct, frozen=True, array_like=True, gc=False, tag=117):
    """Tells a member to end a hold."""

    hold: str


MarkRequest = MarkRange | SealRange | ReadMarkedRange | DropMark
HoldRequest = HoldWrites | ReleaseWrites
BackupRequest = PauseCommits | ResumeCommits | ReadSnapshot | ReadSnapshotRange | DropSnapshot
SnapshotRequest = BackupRequest | MarkRequest | HoldRequest
SnapshotReply = SnapshotAck | ReadSnapshotReply | SnapshotRangeReply | MarkRefused | HoldReply
