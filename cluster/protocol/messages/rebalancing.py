"""The messages between nodes for membership changes (the cluster.rebalancing package)."""

from zlib import crc32

import msgspec

from kvstore.storage.ballot import Ballot
from kvstore.storage.engine import RowSummary
from kvstore.storage.record import ReplicaState

_decode_states = msgspec.msgpack.Decoder(list[ReplicaState | None]).decode


class RebalancingAck(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=50):
    """Confirms that a PrimaryHandoffRequest, PauseProposals or RaiseWatermarks was carried out."""


class PrimaryHandoffRequest(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=52):
    """Asks a previous primary to reply once it has finished its writes to the keys that the sender is taking over."""

    node_id: int


class PauseProposals(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=260):
    """Asks a node to start no proposal until it has switched its order of preference, and to reply once none runs."""

    to_shared_order: bool


# -- partition transfer ------------------------------------------------------------------------------------------


class ListPartitionReply(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=51):
    """The reply to ListPartition: a page of the replica's rows, and two ballots that apply to the whole partition.

    `watermark` is the GC watermark, and `promise` is the Paxos promise for all keys.
    """

    rows: list[RowSummary]
    complete: bool
    watermark: Ballot
    promise: Ballot
    digest: bytes | None = None
    """Unused. Peers of 0.7.0 send this position, so it is reserved."""


class ListPartition(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=53):
    """Asks a replica for a page of its rows in a partition, starting after `after`.

    The replica first waits until all requests that it received earlier are on disk.
    """

    partition: int
    after: tuple[int, bytes] | None
    limit: int
    wants_digest: bool = False
    """Unused. Peers of 0.7.0 send this position, so it is reserved."""


class FetchStatesReply(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=52):
    """The reply to FetchStates: the encoded records and Paxos promises of as many keys as fit, and their CRC-32."""

    states: bytes
    checksum: int

    @classmethod
    def from_states(cls, states: list[ReplicaState | None]) -> FetchStatesReply:
        """Encode the states of the requested keys. None stands for a corrupt key."""
        encoded = msgspec.msgpack.encode(states)
        return cls(encoded, crc32(encoded))

    def decode_states(self) -> list[ReplicaState | None] | None:
        """Return the states in the order of the requested keys, or None if they do not match the checksum."""
        return _decode_states(self.states) if crc32(self.states) == self.checksum else None


class FetchStates(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=54):
    """Asks a replica for the stored record and promise of each key, up to about `bytes_max` bytes in total."""

    partition: int
    keys: list[bytes]
    bytes_max: int


class RaiseWatermarks(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=55):
    """Gives a new replica the old replicas' partition-wide limits, after it has received all the partition's keys.

    `watermark` is the GC watermark, and `promise` is the Paxos promise for all keys.
    """

    partition: int
    watermark: Ballot
    promise: Ballot


class MeasurePartitionReply(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=53):
    """The reply to MeasurePartition: the approximate number of keys, and the total size of keys and values."""

    keys: int
    bytes: int


class MeasurePartition(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=56):
    """Asks a replica how much data it holds for a partition."""

    partition: int


# -- progress --------------------------------------------------------------------------------------------------


class ProgressReply(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=54):
    """The reply to ProgressRequest: a member's progress in the membership change, for the epoch of the request."""

    health_flags: int
    is_voting: bool
    """True if the member can vote on the next cluster topology, because it has not lost its earlier Paxos promises."""
    is_cleaned_up: bool
    """True if the member has deleted all data of the partitions that it no longer holds."""
    is_drained: bool
    """True if no request or watch on the member still depends on an earlier cluster topology."""
    unreachable: list[int]
    """The ids of the members that the replying node cannot reach."""
    pending_writes: int
    """The number of writes that may exist only on this member, and that the member must deliver before it leaves."""
    progress: dict[int, float]
    """The completed fraction, from 0 to 1, of each partition transfer that the member runs."""
    keys: int
    bytes: int
    wait_reason: str


class ProgressRequest(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=57):
    """Asks a member for its progress in the current membership change."""

    is_streamed: bool = False
    """True if all moving partitions have been copied. From then on, a weak write that gets overwritten and has to be
    re-proposed is also on the new replicas, so a leaving member need not wait for it.
    """


StreamRequest = ListPartition | FetchStates | RaiseWatermarks | MeasurePartition
RebalancingRequest = PrimaryHandoffRequest | PauseProposals | StreamRequest | ProgressRequest
RebalancingReply = RebalancingAck | ListPartitionReply | FetchStatesReply | MeasurePartitionReply | ProgressReply
