"""Collects the statistics of all members concurrently over the peer connections."""

from __future__ import annotations

from collections.abc import Sequence

from kvstore.api.stats_report import MemberStats, StatsReport, StatsStatus
from kvstore.cluster.coordination.driver import ProtocolContext
from kvstore.cluster.link.transport import broadcast
from kvstore.cluster.membership.topology import Member
from kvstore.cluster.model.stats import StatsSample
from kvstore.cluster.protocol.messages.replication import NoReply, PeerResult
from kvstore.cluster.protocol.messages.stats import StatsReply, StatsRequest
from kvstore.cluster.protocol.versions import SNAPSHOT_PROTOCOL
from kvstore.server.stats.slow_node import find_slow_members

REPLY_TIMEOUT_S = 1.5
"""How long to wait for a member's statistics. A member that takes longer is reported as `silent`."""


async def collect_cluster_stats(
    node: str, members: Sequence[Member], context: ProtocolContext, with_traffic: bool
) -> StatsReport:
    """Ask every member for its statistics, and return a report that also names the slow members.

    `node` is the name of this node. The call takes at most REPLY_TIMEOUT_S.
    """
    protocols = context.peer_health.protocols
    requests: dict[int, StatsRequest] = {}
    states: dict[int, tuple[StatsStatus, StatsSample | None]] = {}
    for member in members:
        protocol = protocols.get(member.node_id, 0)
        if protocol >= SNAPSHOT_PROTOCOL:
            requests[member.node_id] = StatsRequest(with_traffic)
        else:
            states[member.node_id] = (
                "older" if protocol and context.transport.is_alive(member.node_id) else "down",
                None,
            )
    for node_id, result in (await broadcast(context.transport, requests, REPLY_TIMEOUT_S)).items():
        states[node_id] = _state_of(result)
    member_stats = [MemberStats(member.name, member.zone, *states[member.node_id]) for member in members]
    return StatsReport(node, member_stats, find_slow_members(member_stats))


def _state_of(result: PeerResult) -> tuple[StatsStatus, StatsSample | None]:
    """Convert a member's reply to a statistics request, or the failure, to the member's state and statistics."""
    match result:
        case StatsReply(sample):
            return "ok", sample
        case NoReply(sent):
            return "silent" if sent else "down", None
        case _:
            return "changing", None
