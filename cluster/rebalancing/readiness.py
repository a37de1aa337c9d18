"""Readiness: whether a change may take its next step, by what the members report. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from kvstore.cluster.membership.health import FLAG_DESCRIPTIONS, HealthFlag
from kvstore.cluster.membership.topology import ChangePhase, MembershipChange, Topology
from kvstore.cluster.model.consistency import majority
from kvstore.cluster.protocol.rebalancing_messages import ProgressReply

Reports = Mapping[int, ProgressReply]
"""By slot, of those that have answered in the topology's epoch."""


def shares_done(topology: Topology, reports: Reports) -> list[float]:
    """How much is streamed of each partition that moves."""
    shares = dict.fromkeys(topology.moving_partitions, 0.0)
    for report in reports.values():
        for partition, share in report.progress.items():
            shares[partition] = max(share, shares[partition])
    return list(shares.values())


def is_streamed(topology: Topology, reports: Reports) -> bool:
    """Whether all of them are with their new replicas."""
    return all(share == 1.0 for share in shares_done(topology, reports))


def gaining(topology: Topology, move: MembershipChange) -> set[int]:
    """Who is to get a partition that it has not."""
    return {
        node_id
        for old, new in zip(topology.owners, move.placement, strict=True)
        for node_id in new
        if node_id not in old
    }


def obstacles(topology: Topology, reports: Reports) -> Iterator[str]:
    """What stands against the next epoch, in words, beside a stream that is not through."""
    move = topology.change
    if move is None:
        return
    for node_ids in dict.fromkeys((move.voters, tuple(member.node_id for member in move.members))):
        if len(reports.keys() & node_ids) < majority(len(node_ids)):
            yield f"a majority of {', '.join(topology.names(node_ids))}"
    forgetful = [node_id for node_id in move.voters if node_id in reports and not reports[node_id].is_voting]
    if len(move.voters) - len(forgetful) < majority(len(move.voters)):
        yield f"{', '.join(topology.names(forgetful))}: votes were lost; if that lasts, see `kvstore cluster recover`"
    if topology.is_ending:
        return
    arriving = gaining(topology, move).union(move.joining)
    leaving = topology.leaving.difference(move.given_up)
    for node_id in sorted(arriving | leaving):
        name = topology.name_of(node_id)
        report = reports.get(node_id)
        if report is None:
            way_out = "recover" if move.is_forced else "abort"
            yield f"{name}: it does not answer at {topology.by_node_id[node_id].peer}; if it stays away, {way_out}"
        elif node_id in arriving and (reason := _why_not_ready(topology, report, reports)) is not None:
            yield f"{name}: {reason}"
        elif node_id in leaving and report.pending_writes and move.phase is ChangePhase.STREAMING:
            yield f"{name}: it hands on {report.pending_writes} weak writes that it keeps for others"


def _why_not_ready(topology: Topology, report: ProgressReply, reports: Reports) -> str | None:
    """Why a member can't take partitions now."""
    if report.health_flags:
        return "; ".join(FLAG_DESCRIPTIONS[bar] for bar in HealthFlag(report.health_flags))
    if topology.change is None or topology.change.phase is not ChangePhase.ADMITTING:
        return None
    if not report.is_cleaned_up:
        return "it makes sure that nothing is left in its folder of partitions that it does not hold"
    if unreached := reports.keys() & report.unreachable:
        return f"it does not reach {', '.join(topology.names(unreached))}"
    return None


def is_calm(topology: Topology, reports: Reports) -> bool:
    """Whether no request would notice the next epoch. Nothing but that rests on it."""
    is_linked = not any(reports.keys() & report.unreachable for report in reports.values())
    is_owed = topology.is_ending and any(
        reports[node_id].pending_writes for node_id in reports.keys() & topology.leaving
    )
    return is_linked and not is_owed and all(report.is_drained for report in reports.values())
