"""Tests of the plan that an operator sees before committing a membership change."""

from collections.abc import Collection

import pytest

from kvstore.cluster.membership import epochs
from kvstore.cluster.membership.membership import topology_from_copies
from kvstore.cluster.membership.steps import (
    Join,
    Leave,
    MembershipStep,
    Replace,
    SetAddress,
    SetZone,
)
from kvstore.cluster.membership.topology import Member, Topology, initial_topology
from kvstore.cluster.model.keys import TOKENS_KEY
from kvstore.cluster.protocol.messages.rebalancing import MeasurePartitionReply
from kvstore.cluster.rebalancing.outcomes import ChangePlan
from kvstore.cluster.rebalancing.plans import assess_data_loss, build_plan

WAITING_NODES = [Member("new", -1, "host", 99), Member("twin", -1, "host", 97), Member("twin", -1, "host", 98)]


def cluster(nodes: int, replicas: int = 3, zones: str = "") -> Topology:
    addresses = {f"n{node_id}": ("host", node_id) for node_id in range(nodes)}
    return initial_topology("c", addresses, dict(zip(addresses, zones, strict=False)), replicas, 64)


def plan(topology: Topology, *steps: MembershipStep, dead: Collection[int] = ()) -> ChangePlan:
    weights = dict.fromkeys(range(64), MeasurePartitionReply(10, 1_000))
    return build_plan(topology, epochs.begin_change(topology, steps, WAITING_NODES, dead), dead, weights)


def finish_change(topology: Topology) -> Topology:
    return topology if topology.change is None else finish_change(epochs.advance_change(topology))


@pytest.mark.parametrize(
    ("steps", "message"),
    [
        ([Join("n1")], "is a member already"),
        ([Join("typo")], "no node called typo is waiting"),
        ([Join("twin")], "Stop all but one"),
        ([Leave("typo")], "The members are n0, n1, n2"),
        ([Leave("n0"), SetZone("n0", "a")], "already staged to leave"),
        ([Leave("n0"), Leave("n1"), Leave("n2")], "Cannot remove the last member"),
        ([Replace("n0", "new"), Replace("n1", "new")], "already staged to join"),
        ([SetAddress("n0", "HOST", 1)], "would both be at"),
    ],
)
def test_invalid_steps_are_rejected_with_a_reason(steps: list[MembershipStep], message: str) -> None:
    with pytest.raises(epochs.InvalidChange, match=message):
        plan(cluster(3), *steps)


def test_replacement_of_a_dead_member_inherits_its_zone_and_partitions_and_nothing_else_moves() -> None:
    topology = cluster(6, zones="abcabc")
    result = plan(topology, Replace("n4", "new"), dead=[4])
    held = tuple(partition for partition, node_ids in enumerate(topology.owners) if 4 in node_ids)
    assert [(transfer.source, transfer.target, transfer.partitions) for transfer in result.transfers] == [
        ("n4", "new", held)
    ]
    assert (result.bytes, result.may_fail, result.refusals, result.members[-1].zone) == (1_000 * len(held), 0, (), "b")
    assert "removed without handing over its data" in result.warnings[0]
    assert result.id != plan(topology, Replace("n4", "new")).id


@pytest.mark.parametrize(("replicas", "dead"), [(1, [0]), (2, [0]), (3, [0, 1])])
def test_plan_refuses_to_remove_a_member_that_may_hold_the_only_copies(replicas: int, dead: list[int]) -> None:
    assert "may hold the only copies" in plan(cluster(5, replicas), Leave("n0"), dead=dead).refusals[0]


def test_plan_refuses_a_leave_that_would_leave_no_live_majority() -> None:
    assert "no majority without n2" in plan(cluster(3), Leave("n0"), dead=[2]).refusals[0]


def test_forced_change_lists_lost_and_stale_partitions_and_rebalances_the_survivors() -> None:
    topology = cluster(5)
    survivors = {3, 4}
    forced = epochs.force_change(topology, survivors, survivors, sorted(survivors), by_node_id=3)
    loss = assess_data_loss(topology, forced, survivors)
    copies = [len(survivors.intersection(node_ids)) for node_ids in topology.owners]
    assert loss.forgotten == ("n0", "n1", "n2")
    assert loss.partitions_lost == tuple(partition for partition, count in enumerate(copies) if count == 0)
    assert loss.partitions_behind == tuple(partition for partition, count in enumerate(copies) if count == 1)
    assert all(set(node_ids) == survivors for node_ids in finish_change(forced).owners)


def test_forced_change_keeps_recovering_replicas_and_does_not_call_their_keys_lost() -> None:
    topology = cluster(3)
    forced = epochs.force_change(topology, {0, 1, 2}, (), [0], by_node_id=0)
    assert forced.owners == topology.owners
    warnings = " ".join(assess_data_loss(topology, forced, ()).warnings)
    assert "keep the newest value" in warnings
    assert "All of their keys" not in warnings


@pytest.mark.parametrize(
    ("nodes", "replicas", "left", "expires"), [(3, 3, 1, True), (5, 3, 1, True), (7, 3, 2, False), (2, 2, 1, False)]
)
def test_forced_change_expires_tokens_only_if_a_revocation_may_be_lost(nodes, replicas, left, expires) -> None:
    topology = cluster(nodes, replicas)
    survivors = topology.replicas_of(TOKENS_KEY)[:left]
    forced = epochs.force_change(topology, survivors, survivors, survivors, survivors[0])
    warnings = " ".join(assess_data_loss(topology, forced, survivors).warnings)
    assert (forced.is_expiring_tokens, "token extend" in warnings, "tokens" in warnings) == (expires,) * 3
    assert epochs.force_change(forced, survivors, survivors, survivors, survivors[0]).is_expiring_tokens == expires


def test_copies_of_a_rebalanced_cluster_keep_their_placement() -> None:
    grown = finish_change(epochs.begin_change(cluster(3), [Join("new")], WAITING_NODES, ()))
    elsewhere = {member.name: ("elsewhere", member.node_id) for member in grown.members}
    assert topology_from_copies(grown, "c", elsewhere, 3).owners == grown.owners
    del elsewhere["n0"]
    with pytest.raises(ValueError, match="Copy the data directories of all members"):
        topology_from_copies(grown, "c", elsewhere, 3)
