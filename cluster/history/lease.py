"""Decides whether a node may begin a strong write under its own copy of the policies. This module does no I/O.

Each reply to a heartbeat states the version of the sender's policy table. A node holds the *lease* while a majority of
some partition's replicas has replied to heartbeats that it sent in the last LEASE_S, and no member has reported a newer
table. A strong read of the table serves in place of those replies. A change that some members have not confirmed is in
force once a majority of every partition's replicas has had it for longer than LEASE_S. The two majorities share a
member, so each lease that is left rests on the new table.

The replicas of a key cannot do this check. A primary with a prepared ballot accepts a write before it hears from any
other replica, and a later read would complete that write even if all others had refused it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Set
from math import inf

from kvstore.cluster.membership.topology import Topology
from kvstore.cluster.runtime.clock import Clock

LEASE_S = 1.0
"""Several heartbeat intervals, so that the lease does not lapse on a healthy node."""
EXPIRED_AFTER_S = 1.1 * LEASE_S
"""When another node takes a lease for expired. The margin allows for clocks that run at different rates."""


class PolicyLease:
    def __init__(self, node_id: int, clock: Clock, topology: Callable[[], Topology], version: int) -> None:
        self._node_id = node_id
        self._now_s = clock.monotonic_s
        self._wall_ms = clock.wall_ms
        self._topology = topology
        self.version = version
        """This node's table is at least as new as this version."""
        self.version_since_s = self._now_s()
        self.highest_reported = 0
        self.is_trusted = False
        """False while this node may have forgotten a table that it has confirmed. It then counts for no lease."""
        self._grants: dict[int, tuple[float, float]] = {}
        """When each member's latest grant expires, in monotonic seconds and in Unix milliseconds.

        Either clock ends it, because the wall clock can be set back and the monotonic one stops in a suspended machine.
        """
        self._until_s = self._until_ms = -inf

    @property
    def is_behind(self) -> bool:
        return self.highest_reported > self.version

    def note_table(self, version: int, asked_s: float, asked_ms: int) -> None:
        """Record that this node has adopted the table from a strong read that began at this time."""
        self.is_trusted = True
        if version > self.version:
            self.version, self.version_since_s = version, self._now_s()
        if not self.is_behind:
            self._until_s, self._until_ms = asked_s + LEASE_S, asked_ms + 1000 * LEASE_S

    def note_reply(self, node_id: int, version: int, sent_s: float, sent_ms: int) -> None:
        """Record the version with which a member has replied to a heartbeat that was sent at this time."""
        self._grants[node_id] = sent_s + LEASE_S, sent_ms + 1000 * LEASE_S
        self.highest_reported = max(self.highest_reported, version)
        if self.is_behind:
            self._until_s = -inf

    def is_held(self) -> bool:
        return (self._now_s() < self._until_s and self._wall_ms() < self._until_ms) or self._renew()

    def _renew(self) -> bool:
        if self.is_behind or not self.is_trusted:
            return False
        now_s, now_ms = self._now_s(), self._wall_ms()
        self.note_reply(self._node_id, self.version, now_s, now_ms)
        self._grants = {node_id: end for node_id, end in self._grants.items() if now_s < end[0] and now_ms < end[1]}
        if not any(majorities(self._topology(), self._grants.keys())):
            return False
        self._until_s, self._until_ms = map(min, zip(*self._grants.values(), strict=True))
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
