"""The rules that decide when a primary may take a shortcut for a write instead of running both phases of Paxos."""

from __future__ import annotations

from math import inf

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.coordination.writing.contention import ContentionTracker
from kvstore.cluster.coordination.writing.unprepared import UnpreparedPuts, has_recent_requests
from kvstore.cluster.membership.failure_detector import HEARTBEAT_INTERVAL_S
from kvstore.cluster.membership.topology import Topology
from kvstore.cluster.model.changes import READ_BACK, Compute, Merge, ReadBack, is_unconditional_put
from kvstore.cluster.protocol.messages.replication import Change
from kvstore.cluster.protocol.prepared import BallotExpiry, PreparedBallots
from kvstore.cluster.protocol.writes import retries
from kvstore.storage.ballot import NONE, unix_ms_of
from kvstore.storage.keyspace import partition_of

ISOLATED_S = 2.5 * HEARTBEAT_INTERVAL_S
"""A node that was paused or cut off for this long assumes that another node has taken over as primary. Peers suspect a
node after three heartbeat intervals."""


class FastPathRules:
    """Decides whether a write may skip the Paxos prepare phase, use an earlier promise, or join a batched prepare."""

    def __init__(self, services: NodeServices, purge_after_s: float) -> None:
        self._replica = replica = services.replica
        self._services = services
        self._ballots = ballots = services.context.ballots
        self._now_s = now_s = services.context.clock.monotonic_s
        self.ballot_expiry = BallotExpiry(now_s, ballots.ballot_at_age)
        self.ballot_expiry.set_members(services.topology().by_node_id)
        self.prepared = PreparedBallots(replica.peek, self._expired_up_to)
        self.contention = ContentionTracker(services.node_id, now_s, replica.weak_accepts)
        self.unprepared = UnpreparedPuts(ballots, services.node_id, services.clock_offset_max_s)
        self._purgeable_at_start_s = now_s() - max(purge_after_s - services.clock_offset_max_s, 0.0)
        self.majority_seen_s = inf
        """When this node last saw a majority of replicas. A node that has never seen one is not cut off."""

    def check_isolation(self) -> None:
        """Discard the prepared ballots if this node was out of contact long enough to be replaced as primary."""
        if self._now_s() - self.majority_seen_s > ISOLATED_S:
            self.discard_prepared()

    def discard_prepared(self) -> None:
        """Forget all prepared ballots, because another node may have used higher ones.

        Replicas would reject writes under the old ballots, and those writes would end with an unknown outcome.
        """
        self.prepared.clear()
        self.contention.note_other_proposer()

    def _expired_up_to(self) -> int:
        self.check_isolation()
        return self.ballot_expiry.expired_up_to()

    def watermark_of(self, key: bytes) -> int:
        """Return the highest GC watermark that any replica of the key may have.

        A restart makes this node forget its committed barriers, but the other replicas may still purge up to them.
        """
        partition = self._services.trees.partition_of(key)
        return max(
            self._services.watermarks.gc_watermarks.get(partition, NONE),
            self._replica.barriers.committed.get(partition, NONE),
            self._ballots.ballot_at_age(int((self._now_s() - self._purgeable_at_start_s) * 1000)),
        )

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
        if not self.contention.is_uncontended(partition_of(key, topology.partitions), own):
            return False
        if (request := change.request_id) is None:  # type: ignore[attr-defined]
            return not has_recent_requests(own, unix_ms_of(ballot))
        is_owner = self.may_use_ballot(key, NONE + 1, topology, change)
        return is_owner and self.unprepared.may_skip_prepare(request, ballot, own)

    def may_share_prepare(self, key: bytes, change: Change | Compute) -> bool:
        """Return True if a write that depends on the stored value can share its Paxos prepare message with other keys.

        The shared prepare must be likely to succeed, and its ballot must be high enough for the write.
        """
        if (state := self._replica.peek_or_new(key)) is None or type(change) is Merge or is_unconditional_put(change):
            return False
        if type(change) is ReadBack:  # A reader usually asks for a read-back because the key's replicas differ.
            return change == READ_BACK and state.record is None
        return state.record is None or state.record.fences is None
