"""Collects the statistics of all members concurrently over the peer connections."""

from collections.abc import Sequence

from kvstore.api.bodies.stats_report import MemberStats, StatsReport, StatsStatus
from kvstore.cluster.coordination.driver import ProtocolContext
from kvstore.cluster.link.transport import broadcast
from kvstore.cluster.membership.topology import Member
from kvstore.cluster.model.problems import MemberReport
from kvstore.cluster.model.stats import StatsSample
from kvstore.cluster.protocol.messages.replication import NoReply
from kvstore.cluster.protocol.messages.stats import StatsReply, StatsRequest
from kvstore.server.stats.slow_node import find_slow_members
from kvstore.server.stats.windows import WINDOW_S, started_within

REPLY_TIMEOUT_S = 1.5
"""How long to wait for a member's statistics. A member that takes longer is reported as `silent`."""


async def collect_cluster_stats(
    node: str, members: Sequence[Member], context: ProtocolContext, request: StatsRequest
) -> tuple[StatsReport, dict[str, MemberReport]]:
    """Ask every member for its statistics, and return them with the slow members and any reports of problems.

    `node` is the name of this node. The call takes at most REPLY_TIMEOUT_S.
    """
    results = await broadcast(context.transport, {member.node_id: request for member in members}, REPLY_TIMEOUT_S)

    def state_of(node_id: int) -> tuple[StatsStatus, StatsSample | None]:
        match results[node_id]:
            case StatsReply(sample):
                return "ok", sample
            case NoReply(sent):
                return "silent" if sent else "down", None
            case _:
                return "changing", None

    member_stats = [MemberStats(member.name, member.zone, *state_of(member.node_id)) for member in members]
    replies = {member.name: results.get(member.node_id) for member in members}
    reports = {name: reply.report for name, reply in replies.items() if isinstance(reply, StatsReply) and reply.report}
    return StatsReport(
        node, member_stats, find_slow_members(member_stats), started_within(member_stats, WINDOW_S)
    ), reports
