"""Asks all members for their figures, at once, over the peer link."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from kvstore.api.stats_report import MemberStats, Report, State
from kvstore.cluster.coordination.driver import ProtocolContext
from kvstore.cluster.link.transport import ask
from kvstore.cluster.membership.topology import Member
from kvstore.cluster.protocol.messages import INSPECTING_PROTOCOL, NoReply
from kvstore.cluster.protocol.stats_messages import AskStats, Figures, Stats
from kvstore.server.stats.slow_node import judge

ANSWER_S = 1.5
"""A member that takes longer is silent."""


async def survey(node: str, members: Sequence[Member], context: ProtocolContext) -> Report:
    """What this node finds within ANSWER_S."""
    answers = await asyncio.gather(*(_ask(member.node_id, context) for member in members))
    found = [MemberStats(member.name, member.zone, *told) for member, told in zip(members, answers, strict=True)]
    return Report(node, found, judge(found))


async def _ask(node_id: int, context: ProtocolContext) -> tuple[State, Figures | None]:
    if (protocol := context.peer_health.protocols.get(node_id, 0)) < INSPECTING_PROTOCOL:
        return "older" if protocol and context.transport.is_alive(node_id) else "down", None
    match await ask(context.transport, node_id, AskStats(), ANSWER_S):
        case Stats(figures):
            return "ok", figures
        case NoReply(sent):
            return "silent" if sent else "down", None
        case _:
            return "changing", None
