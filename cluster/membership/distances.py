"""Measures how far away each peer is, from the round trips of heartbeats. Safety never depends on the result."""

from collections import defaultdict, deque
from collections.abc import Sequence
from functools import partial
from itertools import islice

FAR_S = 0.01
"""A peer with a longer round trip counts as being at another site. Waiting for it then costs more than extra messages.
"""
SAMPLES = 300
"""A peer's round trip is the shortest of this many, which cover a minute, because load delays most heartbeats."""
RECENT_SAMPLES = 10
SLOWDOWN_S = 0.025
"""If all recent round trips are longer than this, the route has become slower, and older samples no longer count."""
SAMPLES_MIN = 5
"""A peer counts as near until it has this many samples, because a node is busy while it starts."""
LAGS_PER_ROUND_TRIP = 10
"""A round trip that is late by less than this many event loop lags is ignored, because an overloaded or starved peer is
not distant. Treating it as distant would add messages to an overload.
"""
LAGS_PER_NEAR_TRIP = 3
"""A near peer becomes far only if its round trip exceeds FAR_S by this many lags. On a machine that is busy from the
start, no sample is short, and the cluster would give up its shared order of primaries.
"""
ROUND_TRIP_S_MAX = 0.5
"""No route on earth is longer. A longer round trip comes from a stalled peer, which must not lengthen every wait."""
ROUTE_S_MAX = 2.0
"""The longest round trip for which leases and background reads allow, as over a satellite or a congested line."""
ROUND_TRIPS_PER_READ = 4
"""A strong read takes this many round trips if the replicas disagree."""


class Distances:
    """The round-trip times from this node to the peers that are far away. Those of near peers count as zero."""

    def __init__(self) -> None:
        self._samples: defaultdict[int, deque[float]] = defaultdict(partial(deque, maxlen=SAMPLES))
        self.far: dict[int, float] = {}
        """The round trip to each far peer in seconds, by node id."""
        self._routes: dict[int, float] = {}
        """The round trip to each far peer, limited to ROUTE_S_MAX instead of ROUND_TRIP_S_MAX."""

    def record(self, node_id: int, round_trip_s: float, lag_s: float = 0.0) -> None:
        """Record a round trip. `lag_s` is the sum of the average event loop lags of the two nodes."""
        samples = self._samples[node_id]
        if len(samples) < SAMPLES_MIN or not LAGS_PER_ROUND_TRIP * lag_s > round_trip_s - min(samples) > 0:
            samples.append(min(round_trip_s, ROUTE_S_MAX))
        recent_s = min(islice(reversed(samples), RECENT_SAMPLES))
        estimate_s = recent_s if recent_s > SLOWDOWN_S else min(samples)
        if estimate_s > FAR_S and len(samples) >= SAMPLES_MIN:
            if node_id in self.far or estimate_s > FAR_S + LAGS_PER_NEAR_TRIP * lag_s:
                self.far[node_id] = min(estimate_s, ROUND_TRIP_S_MAX)
            self._routes[node_id] = estimate_s
        else:
            self.far.pop(node_id, None)
            self._routes.pop(node_id, None)

    def route_s(self, node_id: int) -> float:
        """Return the round trip to a peer, for which its lease must allow."""
        return self._routes.get(node_id, 0.0)

    def read_timeout_s(self, near_s: float) -> float:
        """Return the timeout of a strong read in the background, given the one that suits near peers."""
        return near_s + ROUND_TRIPS_PER_READ * max(self._routes.values(), default=0.0)

    def round_trip_s(self, node_id: int) -> float:
        return self.far.get(node_id, 0.0)

    def longest_s(self, node_ids: Sequence[int]) -> float:
        """Return the round trip to the farthest of the nodes."""
        return max(map(self.round_trip_s, node_ids), default=0.0) if self.far else 0.0

    def rank(self, node_id: int) -> int:
        """Return a sort key that puts nearer nodes first. Nodes at about the same distance usually share a rank."""
        return round(self.round_trip_s(node_id) / FAR_S)
