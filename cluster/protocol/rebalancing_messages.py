"""What nodes say to one another while members change (cluster/rebalancing/). Part of messages.py, since protocol 5."""

from __future__ import annotations

from typing import ClassVar

import msgspec

from kvstore.storage.ballot import Ballot
from kvstore.storage.engine import RowSummary


class RebalancingAck(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=50):
    """It is as was asked."""


class PrimaryHandoffRequest(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=52):
    """I am the primary of keys that you may have been the primary of: say when you have ended what you began there."""

    reply_type: ClassVar[type] = RebalancingAck
    node_id: int


# -- the stream ------------------------------------------------------------------------------------------------


class ListPartitionReply(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=51):
    """A page of what this replica holds of a partition, and what it holds true of all its keys (replica/marks.py)."""

    rows: list[RowSummary]
    complete: bool
    watermark: Ballot
    promise: Ballot


class ListPartition(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=53):
    """What do you hold of this partition, behind `after`, once all is on disk that you were asked before?"""

    reply_type: ClassVar[type] = ListPartitionReply
    partition: int
    after: tuple[int, bytes] | None
    limit: int


class FetchStatesReply(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=52):
    """The states of the first so many of the keys, encoded, and the CRC-32 of that."""

    states: bytes
    checksum: int


class FetchStates(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=54):
    """Tell record and promise of these keys, as they are on disk; stop after about so many bytes."""

    reply_type: ClassVar[type] = FetchStatesReply
    partition: int
    keys: list[bytes]
    bytes_max: int


class RaiseWatermarks(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=55):
    """You have all keys of this partition: hold true of it what its old replicas did."""

    reply_type: ClassVar[type] = RebalancingAck
    partition: int
    watermark: Ballot
    promise: Ballot


class MeasurePartitionReply(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=53):
    """About how many keys there are, and bytes of keys and values."""

    keys: int
    bytes: int


class MeasurePartition(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=56):
    """How much do you hold of this partition?"""

    reply_type: ClassVar[type] = MeasurePartitionReply
    partition: int


# -- how far it is ---------------------------------------------------------------------------------------------


class ProgressReply(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=54):
    """A member's part in a change, in the epoch that it was asked in."""

    health_flags: int
    is_voting: bool
    """Whether it knows what it has promised about the next topology."""
    is_cleaned_up: bool
    """Nothing is left of partitions that it does not hold."""
    is_drained: bool
    """No request of an earlier epoch is under way here, and no watch depends on the replicas of one."""
    unreachable: list[int]
    """The members that don't seem alive from here."""
    pending_writes: int
    """Writes that may be nowhere else, which it has to hand on before it leaves."""
    progress: dict[int, float]
    """Of the partitions that it streams: how much of each is done, 0 to 1."""
    keys: int
    bytes: int
    wait_reason: str


class ProgressRequest(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=57):
    """How far are you?"""

    reply_type: ClassVar[type] = ProgressReply
    is_streamed: bool = False
    """All partitions are: a weak write that is pushed out from now on is with the new replicas, too."""


StreamRequest = ListPartition | FetchStates | RaiseWatermarks | MeasurePartition
RebalancingRequest = PrimaryHandoffRequest | StreamRequest | ProgressRequest
RebalancingReply = RebalancingAck | ListPartitionReply | FetchStatesReply | MeasurePartitionReply | ProgressReply
