"""What the node that takes a snapshot, or reads one, asks of all members: cluster/snapshots/."""

from __future__ import annotations

from typing import ClassVar

from msgspec import Struct

from kvstore.storage.record import Record


class SnapshotAck(Struct, frozen=True, array_like=True, gc=False, tag=70):
    """It is done."""

    values: int = 0
    """After Resume: about how many the whole cluster has, by one partition."""


class ReadSnapshotReply(Struct, frozen=True, array_like=True, gc=False, tag=71):
    """What a replica held at the cut."""

    records: dict[bytes, Record]
    last: bytes | None
    """The key up to which that is all; None where nothing follows."""


class PauseCommits(Struct, frozen=True, array_like=True, gc=False, tag=70):
    """Remember what you hold now, and commit nothing until you are told to resume."""

    reply_type: ClassVar[type] = SnapshotAck
    snapshot: str
    epoch: int


class ResumeCommits(Struct, frozen=True, array_like=True, gc=False, tag=71):
    """All who take part have paused. Granted only by who still does."""

    reply_type: ClassVar[type] = SnapshotAck
    snapshot: str


class ReadSnapshot(Struct, frozen=True, array_like=True, gc=False, tag=72):
    """Tell what you held then, behind this key."""

    reply_type: ClassVar[type] = ReadSnapshotReply
    snapshot: str
    epoch: int
    after: bytes


class DropSnapshot(Struct, frozen=True, array_like=True, gc=False, tag=73):
    """Forget it, and resume if you have not."""

    reply_type: ClassVar[type] = SnapshotAck
    snapshot: str
    is_saved: bool = False
    """Whether a whole backup was made of it."""


SnapshotRequest = PauseCommits | ResumeCommits | ReadSnapshot | DropSnapshot
SnapshotReply = SnapshotAck | ReadSnapshotReply
