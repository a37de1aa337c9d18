"""What the node that takes a snapshot, or reads one, asks of all members: cluster/snapshots/."""

from __future__ import annotations

from typing import ClassVar

from msgspec import Struct

from kvstore.storage.record import Record


class Noted(Struct, frozen=True, array_like=True, gc=False, tag=70):
    """It is done."""

    values: int = 0
    """After Resume: about how many the whole cluster has, by one partition."""


class CutPage(Struct, frozen=True, array_like=True, gc=False, tag=71):
    """What a replica held at the cut."""

    records: dict[bytes, Record]
    last: bytes | None
    """The key up to which that is all; None where nothing follows."""


class Pause(Struct, frozen=True, array_like=True, gc=False, tag=70):
    """Remember what you hold now, and commit nothing until you are told to resume."""

    grant: ClassVar[type] = Noted
    snapshot: str
    epoch: int


class Resume(Struct, frozen=True, array_like=True, gc=False, tag=71):
    """All who take part have paused. Granted only by who still does."""

    grant: ClassVar[type] = Noted
    snapshot: str


class ReadCut(Struct, frozen=True, array_like=True, gc=False, tag=72):
    """Tell what you held then, behind this key."""

    grant: ClassVar[type] = CutPage
    snapshot: str
    epoch: int
    after: bytes


class DropCut(Struct, frozen=True, array_like=True, gc=False, tag=73):
    """Forget it, and resume if you have not."""

    grant: ClassVar[type] = Noted
    snapshot: str
    is_saved: bool = False
    """Whether a whole backup was made of it."""


SnapshotRequest = Pause | Resume | ReadCut | DropCut
SnapshotReply = Noted | CutPage
