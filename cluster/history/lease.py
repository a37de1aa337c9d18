"""Decides whether a node may begin a strong write under its own copy of the policies. This module does no I/O.

A node holds the lease (membership/table_lease.py) while it has grants from a majority of some partition's replicas, and
no member has reported a newer table. A strong read of the table serves in place of those grants. A change that some
members have not confirmed is in force once a majority of every partition's replicas has it, and their earlier grants
have expired. The two majorities share a member, so each lease that is left rests on the new table.

A grant lasts for LEASE_S plus the round trip, so that it does not arrive expired. The granting member chooses the
length, and adds the excess to the time at which it claims to have adopted the next table. The coordinator of a change,
which may run the previous release, therefore needs to know only LEASE_S.

The replicas of a key cannot do this check. A primary with a prepared ballot accepts a write before it hears from any
other replica, and a later read would complete that write even if all others had refused it.
"""

from collections.abc import Callable, Iterator, Mapping, Set
from math import inf

from kvstore.cluster.membership.distances import ROUTE_S_MAX
from kvstore.cluster.membership.table_lease import TableLease
from kvstore.cluster.membership.topology import Topology
from kvstore.cluster.runtime.clock import Clock

LEASE_S = 1.0
"""Several heartbeat intervals, so that the lease does not lapse on a healthy node."""
CLOCK_RATE_MARGIN = 1.1
"""Allows for clocks that run at different rates."""
EXPIRED_AFTER_S = CLOCK_RATE_MARGIN * LEASE_S
"""When another node takes a lease for expired."""


class PolicyLease(TableLease):
    def __init__(self, node_id: int, clock: Clock, topology: Callable[[], Topology], version: int) -> None:
        super().__init__(node_id, clock, topology)
        self.version = version
        """This node's table is at least as new as this version."""
        self._excess_until_s = -inf
        self.grant(ROUTE_S_MAX)  # The grants of this node's previous run are unknown.
        self.version_since_s = self._excess_until_s
        """This node's grants for earlier tables have expired EXPIRED_AFTER_S after this time, which may lie ahead."""
        self.highest_reported = 0
        self.is_trusted = False
        """False while this node may have forgotten a table that it has confirmed. It then counts for no lease."""
        self._until_s = self._until_ms = -inf

    @property
    def is_behind(self) -> bool:
        return self.highest_reported > self.version

    def grant(self, round_trip_s: float) -> float:
        """Return the length of a grant for a member at this distance, and remember it for the next change."""
        self._excess_until_s = max(self._excess_until_s, self._now_s() + CLOCK_RATE_MARGIN * round_trip_s)
        return LEASE_S + round_trip_s

    def note_table(self, version: int, asked_s: float, asked_ms: int) -> None:
        """Record that this node has adopted the table from a strong read that began at this time."""
        self.is_trusted = True
        if version > self.version:
            self.version, self.version_since_s = version, max(self._now_s(), self._excess_until_s)
        if not self.is_behind:
            self._until_s, self._until_ms = asked_s + LEASE_S, asked_ms + 1000 * LEASE_S

    def note_reply(self, node_id: int, version: int, sent_s: float, sent_ms: int, length_s: float) -> None:
        super().note_reply(node_id, version, sent_s, sent_ms, length_s)
        self.highest_reported = max(self.highest_reported, version)
        if self.is_behind:
            self._until_s = -inf

    def is_held(self) -> bool:
        return (self._now_s() < self._until_s and self._wall_ms() < self._until_ms) or self._renew()

    def _renew(self) -> bool:
        if self.is_behind or not self.is_trusted:
            return False
        self.note_reply(self._node_id, self.version, self._now_s(), self._wall_ms(), LEASE_S)
        grants = self.grants_for(self.version)
        if not any(majorities(self._topology(), grants.keys())):
            return False
        self._until_s = min(grant.until_s for grant in grants.values())
        self._until_ms = min(grant.until_ms for grant in grants.values())
        return True

    def is_in_force(self, adopted_s: Mapping[int, float]) -> bool:
        """Return True if no member holds a lease on an earlier table, given since when some members have a new one."""
        now_s = self._now_s()
        settled = {node_id for node_id, since_s in adopted_s.items() if since_s + EXPIRED_AFTER_S <= now_s}
        return all(majorities(self._topology(), settled))


def majorities(topology: Topology, node_ids: Set[int]) -> Iterator[bool]:
    """Yield for each partition whether these members include a majority of its replicas."""
    for replica_ids, votes in zip(topology.replica_ids, topology.votes_by_partition(node_ids), strict=True):
        yield votes >= topology.majority or all(node_id in node_ids for node_id in replica_ids)
