"""Estimates which peers are alive. The estimate guides routing, and safety never depends on it.

The method follows Hayashibara et al., "The Phi Accrual Failure Detector" (2004), with exponentially distributed
intervals as in Cassandra. A peer's silence is measured in multiples of the mean time between its messages. A slow
machine has longer intervals and therefore gets more time.
"""

from math import inf

from kvstore.cluster.membership.topology import Topology

HEARTBEAT_INTERVAL_S = 0.2
"""The time between two heartbeats to each peer.

The failure detector also uses it as the initial and the smallest value of a peer's mean time between messages.
"""
SMALL_CLUSTER_MAX = 12
"""In a larger cluster, peers that share no partition exchange only every second heartbeat, which saves idle CPU."""
SUSPECT_AFTER_INTERVALS = 3.0
"""A peer is suspected to be down after a silence of this many times its mean time between messages.

That is 0.6 s in an idle cluster. A client should get a response within a second even if its key's primary has just
paused. Cassandra waits for 18 intervals, but here a false suspicion only routes requests through another replica.
"""
QUIET_AFTER_INTERVALS = 1.25
"""A peer has missed a heartbeat after a silence of this many times its mean time between messages."""
MEAN_S_MAX = 1.0
"""The cap on a peer's mean time between messages, so that even a very slow peer counts as down after 3 s of silence."""
_WEIGHT = 0.1
"""The weight of the newest sample in the moving average of the time between a peer's messages."""


def half_rate_peers(topology: Topology, own_id: int) -> frozenset[int]:
    """Return the peers to which this node sends only every second heartbeat."""
    if len(topology.members) <= SMALL_CLUSTER_MAX:
        return frozenset()
    sharing = (node_ids for node_ids in topology.replica_ids if own_id in node_ids)
    return frozenset(topology.by_node_id).difference((own_id,), *sharing)


class FailureDetector:
    """Tracks when each peer was last heard from, and decides from that whether the peer appears to be alive."""

    def __init__(self) -> None:
        self._heard_s: dict[int, float] = {}
        self._mean_s: dict[int, float] = {}
        self.half_rate_peers: frozenset[int] = frozenset()
        """The peers that may be silent for one more heartbeat interval."""

    def record_activity(self, node_id: int, now_s: float) -> None:
        """Record that data arrived from a peer at this monotonic time."""
        if (last := self._heard_s.get(node_id)) is not None:
            if node_id in self.half_rate_peers:
                last += HEARTBEAT_INTERVAL_S
            mean = self._mean_s.get(node_id, HEARTBEAT_INTERVAL_S)
            mean += _WEIGHT * (now_s - last - mean)
            self._mean_s[node_id] = min(mean, MEAN_S_MAX) if mean > HEARTBEAT_INTERVAL_S else HEARTBEAT_INTERVAL_S
        self._heard_s[node_id] = now_s

    def forget(self, node_id: int) -> None:
        """Forget a peer whose connection has broken. The peer counts as down until it is heard from again."""
        self._heard_s.pop(node_id, None)
        self._mean_s.pop(node_id, None)

    def discount_stall(self, seconds: float, now_s: float) -> None:
        """Do not count a stall of this node's own event loop as silence of its peers.

        Messages that arrived during the stall were read late, or have not been read yet.
        """
        for node_id, heard_s in self._heard_s.items():
            self._heard_s[node_id] = min(heard_s + seconds, now_s)

    def is_alive(self, node_id: int, now_s: float) -> bool:
        """Return True if the peer was heard from recently enough to be worth sending requests to."""
        return self._silent_intervals(node_id, now_s) < SUSPECT_AFTER_INTERVALS

    def is_quiet(self, node_id: int, now_s: float) -> bool:
        """Return True if the peer has missed a heartbeat, which is the first sign that it may be down."""
        return self._silent_intervals(node_id, now_s) >= QUIET_AFTER_INTERVALS

    def _silent_intervals(self, node_id: int, now_s: float) -> float:
        silence_s = now_s - self._heard_s.get(node_id, -inf) - HEARTBEAT_INTERVAL_S * (node_id in self.half_rate_peers)
        return silence_s / self._mean_s.get(node_id, HEARTBEAT_INTERVAL_S)
