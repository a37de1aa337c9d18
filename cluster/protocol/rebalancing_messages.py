"""What nodes say to one another while members change (cluster/rebalancing/). Part of messages.py, since protocol 5."""

from __future__ import annotations

from typing import ClassVar

import msgspec

from kvstore.storage.ballot import Ballot
from kvstore.storage.engine import RowSummary


class Done(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=50):
    """It is as was asked."""


class HandOver(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=52):
    """I am the primary of keys that you may have been the primary of: say when you have ended what you began there."""

    grant: ClassVar[type] = Done
    node_id: int


# -- the stream ------------------------------------------------------------------------------------------------


class Surveyed(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=51):
    """A page of what this replica holds of a partition, and what it holds true of all its keys (replica/marks.py)."""

    rows: list[RowSummary]
    complete: bool
    floor: Ballot
    promise: Ballot


class Survey(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=53):
    """What do you hold of this partition, behind `after`, once all is on disk that you were asked before?"""

    grant: ClassVar[type] = Surveyed
    partition: int
    after: tuple[int, bytes] | None
    limit: int


class Fetched(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=52):
    """The states of the first so many of the keys, encoded, and the CRC-32 of that."""

    states: bytes
    checksum: int


class Fetch(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=54):
    """Tell record and promise of these keys, as they are on disk; stop after about so many bytes."""

    grant: ClassVar[type] = Fetched
    partition: int
    keys: list[bytes]
    bytes_max: int


class RaiseMarks(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=55):
    """You have all keys of this partition: hold true of it what its old replicas did."""

    grant: ClassVar[type] = Done
    partition: int
    floor: Ballot
    promise: Ballot


class Weighed(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=53):
    """About how many keys there are, and bytes of keys and values."""

    keys: int
    bytes: int


class Weigh(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=56):
    """How much do you hold of this partition?"""

    grant: ClassVar[type] = Weighed
    partition: int


# -- how far it is ---------------------------------------------------------------------------------------------


class Reported(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=54):
    """A member's part in a change, in the epoch that it was asked in."""

    fitness: int
    is_voting: bool
    """Whether it knows what it has promised about the next topology."""
    is_tidy: bool
    """Nothing is left of partitions that it does not hold."""
    is_quiet: bool
    """No request of an earlier epoch is under way here, and no watch depends on the replicas of one."""
    unreached: list[int]
    """The members that don't seem alive from here."""
    owes: int
    """Writes that may be nowhere else, which it has to hand on before it leaves."""
    shares: dict[int, float]
    """Of the partitions that it streams: how much of each is done, 0 to 1."""
    keys: int
    bytes: int
    waits: str


class Report(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=57):
    """How far are you?"""

    grant: ClassVar[type] = Reported
    is_streamed: bool = False
    """All partitions are: a weak write that is pushed out from now on is with the new replicas, too."""


StreamRequest = Survey | Fetch | RaiseMarks | Weigh
MovingRequest = HandOver | StreamRequest | Report
MovingReply = Done | Surveyed | Fetched | Weighed | Reported
