"""The rules that decide when a primary may take a shortcut for a write instead of running both phases of Paxos.

Without contention, a primary skips the prepare and sends the first write of a key directly under a fresh ballot. A
concurrent writer could then make the outcome of that write unknown, although it could never cause a lost write (see
protocol/acceptor.py). There are two kinds of concurrent writer:

* Another node that acted as primary while this node was down, or that believes this node is down. After any sign of
  such a node, the primary prepares before each write for a while.
* A node that coordinates weak or eventual writes. The primary sees those arrive at its own replica (announcements.py).
"""

from math import inf

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.coordination.weak_writing.announcements import ANNOUNCEMENT_VALID_S
from kvstore.cluster.coordination.writing.unprepared import UnpreparedPuts, has_recent_requests
from kvstore.cluster.membership.failure_detector import HEARTBEAT_INTERVAL_S
from kvstore.cluster.membership.topology import Topology
from kvstore.cluster.model.changes import READ_BACK, Compute, Merge, ReadBack, is_unconditional_put
from kvstore.cluster.protocol.messages.replication import Change
from kvstore.cluster.protocol.prepared import PREPARED_MS_MAX, BallotExpiry, PreparedBallots
from kvstore.storage.ballot import NONE, node_id_of, unix_ms_of
from kvstore.storage.keyspace import partition_of
from kvstore.storage.record import ReplicaState

ISOLATED_S = 2.5 * HEARTBEAT_INTERVAL_S
"""A node that was paused or cut off for this long assumes that another node has taken over as primary. Peers suspect a
node after three heartbeat intervals."""
QUIET_PERIOD_S = 2 * ANNOUNCEMENT_VALID_S
"""How long a primary must have seen no other writer before it skips the Paxos prepare phase. The period is longer than
ANNOUNCEMENT_VALID_S, so any node that sends weak writes after it warns the primary first.
"""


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
        self._seen_weak_accepts = [0] * len(replica.weak_accepts)
        self._weak_writers_until_s = [0.0] * len(replica.weak_accepts)
        self.note_other_proposer()
        self.unprepared = UnpreparedPuts(ballots, services.node_id, services.clock_offset_max_s)
        self._purgeable_at_start_s = now_s() - max(purge_after_s - services.clock_offset_max_s, 0.0)
        self.majority_seen_s = inf
        """When this node last saw a majority of replicas. A node that has never seen one is not cut off."""

    def check_isolation(self) -> None:
        """Discard the prepared ballots if a member that this node did not hear may have acted as the primary."""
        if self._now_s() - self.majority_seen_s > ISOLATED_S or self._services.context.peer_health.has_hidden_member:
            self.discard_prepared()

    def evict_expired_ballots(self) -> None:
        self.prepared.evict_up_to(self._ballots.ballot_at_age(PREPARED_MS_MAX))

    def discard_prepared(self) -> None:
        """Forget all prepared ballots, because another node may have used higher ones.

        Replicas would reject writes under the old ballots, and those writes would end with an unknown outcome.
        """
        self.prepared.clear()
        self.note_other_proposer()

    def note_other_proposer(self) -> None:
        """Record that another node has acted, or may have acted, as the primary for this node's keys."""
        self._other_proposers_until_s = self._now_s() + QUIET_PERIOD_S

    def _expired_up_to(self) -> int:
        self.check_isolation()
        return self.ballot_expiry.expired_up_to()

    def watermark_of(self, key: bytes) -> int:
        """Return the highest GC watermark that any replica of the key may have.

        A restart makes this node forget its committed barriers, but the other replicas may still purge up to them.
        All members have agreed to those barriers, so their age goes by the cluster's time, even if this clock is wrong.
        """
        partition = self._services.trees.partition_of(key)
        age_ms = int((self._now_s() - self._purgeable_at_start_s) * 1000) + self._ballots.error_ms
        return max(
            self._services.watermarks.gc_watermarks.get(partition, NONE),
            self._replica.barriers.committed.get(partition, NONE),
            self._ballots.ballot_at_age(age_ms),
        )

    def may_use_ballot(self, key: bytes, ballot: int, topology: Topology, change: Change | Compute) -> bool:
        """Return True if the write may be proposed under this ballot without a full Paxos run."""
        if (request := change.request_id) is None:
            return type(change) is not Merge or ballot > change.record.version
        is_above_watermark = request.created_ms > unix_ms_of(self.watermark_of(key))
        return is_above_watermark and ballot > self.unprepared.lower_bound(key, change, topology)

    def may_skip_prepare(self, key: bytes, change: Change | Compute, ballot: int, topology: Topology) -> bool:
        """Return True if the write may skip the Paxos prepare phase and use a ballot that no replica has promised."""
        if not is_unconditional_put(change):
            return False
        own = self.prepared.own_state(key)
        if not self._is_uncontended(partition_of(key, topology.partitions), own):
            return False
        if (request := change.request_id) is None:
            has_log = own is not None and own.record is not None and own.record.requests is not None
            return not (has_log and has_recent_requests(own, unix_ms_of(ballot)))
        is_owner = self.may_use_ballot(key, NONE + 1, topology, change)
        return is_owner and self.unprepared.may_skip_prepare(request, ballot, own)

    def _is_uncontended(self, partition: int, state: ReplicaState | None) -> bool:
        """Return True if no other node seems to write a key. `state` is the key's cached state in the local replica."""
        now_s = self._now_s()
        if (count := self._replica.weak_accepts[partition]) != self._seen_weak_accepts[partition]:
            self._seen_weak_accepts[partition] = count
            self._weak_writers_until_s[partition] = now_s + QUIET_PERIOD_S
        if now_s < self._other_proposers_until_s or now_s < self._weak_writers_until_s[partition]:
            return False
        # A replica's promise is never below the ballot of its record, so it names the key's last proposer.
        return state is None or state.promised == NONE or node_id_of(state.promised) == self._services.node_id

    def may_share_prepare(self, key: bytes, change: Change | Compute) -> bool:
        """Return True if a write that depends on the stored value can share its Paxos prepare message with other keys.

        A put with a request id depends on the stored request log. The shared prepare must be likely to succeed.
        """
        if (state := self._replica.peek_or_new(key)) is None:
            return False
        if type(change) is ReadBack:  # A reader usually asks for a read-back because the key's replicas differ.
            return change == READ_BACK and state.record is None
        return state.record is None or state.record.fences is None
