"""The rules that decide when a primary may take a shortcut for a write instead of running both phases of Paxos."""

from __future__ import annotations

from collections.abc import Callable

from kvstore.cluster.coordination.writing.contention import ContentionTracker
from kvstore.cluster.coordination.writing.unprepared import UnpreparedPuts, has_recent_requests
from kvstore.cluster.membership.topology import Topology
from kvstore.cluster.model.changes import READ_BACK, Compute, Merge, ReadBack, is_unconditional_put
from kvstore.cluster.protocol.messages.replication import Change
from kvstore.cluster.protocol.prepared import PreparedBallots
from kvstore.cluster.protocol.writes import retries
from kvstore.storage.ballot import NONE, unix_ms_of
from kvstore.storage.keyspace import partition_of
from kvstore.storage.record import ReplicaState


class FastPathRules:
    """Decides whether a write may skip the Paxos prepare phase, use an earlier promise, or join a batched prepare."""

    def __init__(
        self,
        prepared: PreparedBallots,
        contention: ContentionTracker,
        unprepared: UnpreparedPuts,
        *,
        watermark_of: Callable[[bytes], int],
        known_state: Callable[[bytes], ReplicaState | None],
    ) -> None:
        """Create the rules of one node.

        Args:
            prepared: The ballots that this node has prepared in advance.
            contention: Tells whether other nodes may be writing a key.
            unprepared: The additional rules for retry-safe puts.
            watermark_of: Returns the highest GC watermark that any replica of a key may have.
            known_state: Returns a key's state in this node's replica, or None if that would need a disk read.
        """
        self.prepared = prepared
        self._contention = contention
        self.unprepared = unprepared
        self.watermark_of = watermark_of
        self._known_state = known_state

    def may_use_ballot(self, key: bytes, ballot: int, topology: Topology, change: object) -> bool:
        """Return True if the write may be proposed under this ballot without a full Paxos run."""
        if (request := retries.request_id_of(change)) is None:
            return True
        is_above_watermark = request.created_ms > unix_ms_of(self.watermark_of(key))
        return is_above_watermark and ballot > self.unprepared.lower_bound(key, change, topology)

    def may_skip_prepare(self, key: bytes, change: object, ballot: int, topology: Topology) -> bool:
        """Return True if the write may skip the Paxos prepare phase and use a ballot that no replica has promised."""
        if not is_unconditional_put(change):
            return False
        own = self.prepared.own_state(key)
        if not self._contention.is_uncontended(partition_of(key, topology.partitions), own):
            return False
        if (request := change.request_id) is None:  # type: ignore[attr-defined]
            return not has_recent_requests(own, unix_ms_of(ballot))
        is_owner = self.may_use_ballot(key, NONE + 1, topology, change)
        return is_owner and self.unprepared.may_skip_prepare(request, ballot, own)

    def may_share_prepare(self, key: bytes, change: Change | Compute) -> bool:
        """Return True if a write that depends on the stored value can share its Paxos prepare message with other keys.

        The shared prepare must be likely to succeed, and its ballot must be high enough for the write.
        """
        if (state := self._known_state(key)) is None or type(change) is Merge or is_unconditional_put(change):
            return False
        if type(change) is ReadBack:  # A reader usually asks for a read-back because the key's replicas differ.
            return change == READ_BACK and state.record is None
        return state.record is None or state.record.fences is None
