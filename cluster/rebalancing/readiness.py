"""Pure functions that decide from the members' reports whether a membership change can enter its next phase."""

from collections.abc import Collection, Iterator, Mapping

from kvstore.cluster.membership.health import FLAG_DESCRIPTIONS, HealthFlag
from kvstore.cluster.membership.topology import ChangePhase, MembershipChange, Topology
from kvstore.cluster.model.consistency import majority
from kvstore.cluster.protocol.messages.rebalancing import ProgressReply

Reports = Mapping[int, ProgressReply]
"""Each member's report on its progress in the current phase of a membership change, by node id, if it replied."""


def transfer_fractions(topology: Topology, reports: Reports) -> list[float]:
    """Return the fraction, from 0 to 1, that has been copied of each moving partition."""
    fractions = dict.fromkeys(topology.moving_partitions, 0.0)
    for report in reports.values():
        for partition, fraction in report.progress.items():
            fractions[partition] = max(fraction, fractions[partition])
    return list(fractions.values())


def is_streamed(topology: Topology, reports: Reports) -> bool:
    """Return True if all moving partitions have been copied to their new replicas."""
    return all(fraction == 1.0 for fraction in transfer_fractions(topology, reports))


def gaining_members(topology: Topology, change: MembershipChange) -> set[int]:
    """Return the ids of the nodes that receive at least one new partition in a membership change."""
    pairs = zip(topology.owners, change.placement, strict=True)
    return {node_id for old, new in pairs for node_id in new if node_id not in old}


def blockers(topology: Topology, reports: Reports, down: Collection[int] = ()) -> Iterator[str]:
    """Describe each obstacle to the next phase of a membership change, except unfinished partition copies.

    `down` has the members that have been unreachable for a long time. A missing report alone does not show that a
    member is down: the member may still be connecting, be switching to the new epoch, or be waiting for its disk.
    """
    change = topology.change
    if change is None:
        return
    for node_ids in dict.fromkeys((change.voters, change.member_ids)):
        if len(reports.keys() & node_ids) < majority(len(node_ids)):
            yield f"replies from a majority of {', '.join(topology.names(node_ids))}"
    lost_votes = [node_id for node_id in change.voters if node_id in reports and not reports[node_id].is_voting]
    if len(change.voters) - len(lost_votes) < majority(len(change.voters)):
        yield (
            f"{', '.join(topology.names(lost_votes))}: cannot vote on the change after losing state. "
            "If this does not resolve by itself, see `kvstore cluster recover`"
        )
    if topology.is_ending:
        return
    if topology.is_merging:
        # In later phases, these members would need each other's votes to recover their own.
        for name in topology.names(
            node_id for node_id in reports.keys() & change.member_ids if not reports[node_id].is_voting
        ):
            yield f"{name}: it has not finished its own recovery"
    yield from _member_blockers(topology, change, reports, down)


def _member_blockers(
    topology: Topology, change: MembershipChange, reports: Reports, down: Collection[int]
) -> Iterator[str]:
    """Describe the members that cannot receive partitions yet, or that have yet to hand on their weak writes."""
    receiving = gaining_members(topology, change).union(change.joining)
    losing = topology.losing if change.phase is ChangePhase.STREAMING else ()
    giving = topology.leaving.union(losing).difference(change.given_up)
    holding = {node_id for node_id, report in reports.items() if report.pending_writes}.difference(change.given_up)
    for node_id in sorted(receiving | giving | holding):
        name = topology.name_of(node_id)
        report = reports.get(node_id)
        if report is None and node_id not in down:
            yield f"{name}: it has not reported its progress yet"
        elif report is None:
            command = "recover" if change.is_forced else "abort"
            yield (
                f"{name}: it does not reply at {topology.by_node_id[node_id].peer}. "
                f"If it stays down, run `kvstore cluster {command}`"
            )
        elif node_id in receiving and (reason := _not_ready_reason(topology, report, reports)) is not None:
            yield f"{name}: {reason}"
        elif node_id in holding and change.phase is ChangePhase.STREAMING:
            goal = "it can leave" if node_id in topology.leaving else "it can give up its partitions"
            goal = goal if node_id in giving else "its site can switch to the new replicas"
            yield f"{name}: it must deliver {report.pending_writes} pending weak writes before {goal}"


def _not_ready_reason(topology: Topology, report: ProgressReply, reports: Reports) -> str | None:
    """Return why a member cannot receive partitions yet, or None if it is ready."""
    if report.health_flags:
        return "; ".join(FLAG_DESCRIPTIONS[flag] for flag in HealthFlag(report.health_flags))
    if topology.change is None or topology.change.phase is not ChangePhase.ADMITTING:
        return None
    if not report.is_cleaned_up:
        return "it is deleting leftover data of partitions that it does not hold"
    if unreached := reports.keys() & report.unreachable:
        return f"it cannot reach {', '.join(topology.names(unreached))}"
    return None


def is_drained(topology: Topology, reports: Reports) -> bool:
    """Return True if a membership change can enter its next phase without disturbing any running request.

    This check only avoids failed requests. Safety does not depend on it.
    """
    is_connected = not any(reports.keys() & report.unreachable for report in reports.values())
    leaving = reports.keys() & topology.leaving
    has_pending_writes = topology.is_ending and any(reports[node_id].pending_writes for node_id in leaving)
    return is_connected and not has_pending_writes and all(report.is_drained for report in reports.values())
