"""The lease under which a node trusts its copy of a small table, such as the policies. This module does no I/O.

Each reply to a heartbeat states the version of the sender's copy. A reply with no newer version than the node's own is
a *grant*, which counts from the moment at which the heartbeat was sent. A node trusts its copy while it has grants from
a quorum. A change is in force once enough members have it to meet every such quorum, and earlier grants have expired.

history/lease.py has the quorum and the length for the policies, and tokens/lease.py has those for the access tokens.
"""

from collections.abc import Callable
from typing import NamedTuple

from kvstore.cluster.membership.topology import Topology
from kvstore.cluster.runtime.clock import Clock


class Grant(NamedTuple):
    """Either clock ends a grant, because the wall clock can be set back and the monotonic one stops in a suspension."""

    version: int
    sent_s: float
    until_s: float
    until_ms: float


class TableLease:
    def __init__(self, node_id: int, clock: Clock, topology: Callable[[], Topology]) -> None:
        self._node_id = node_id
        self._now_s = clock.monotonic_s
        self._wall_ms = clock.wall_ms
        self._topology = topology
        self._grants: dict[int, Grant] = {}
        """The latest reply of each member. Expired ones are removed whenever the grants are counted."""

    def note_reply(self, node_id: int, version: int, sent_s: float, sent_ms: int, length_s: float) -> None:
        """Record the version with which a member has replied to a heartbeat that was sent at this time."""
        self._grants[node_id] = Grant(version, sent_s, sent_s + length_s, sent_ms + 1000 * length_s)

    def grants_for(self, version: float) -> dict[int, Grant]:
        """Return the unexpired grants for a copy with this version, by node id."""
        now_s, now_ms = self._now_s(), self._wall_ms()
        self._grants = {
            node_id: grant
            for node_id, grant in self._grants.items()
            if now_s < grant.until_s and now_ms < grant.until_ms
        }
        return {node_id: grant for node_id, grant in self._grants.items() if grant.version <= version}
