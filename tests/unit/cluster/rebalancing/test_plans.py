"""What steps make of a topology, and what an operator is told before he commits them."""

from __future__ import annotations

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
    SetReplicas,
    SetZone,
    add_step,
)
from kvstore.cluster.membership.topology import Member, Topology, initial_topology
from kvstore.cluster.protocol.rebalancing_messages import MeasurePartitionReply
from kvstore.cluster.rebalancing.outcomes import ChangePlan
from kvstore.cluster.rebalancing.plans import assess_data_loss, build_plan

WAITING = [Member("new", -1, "host", 99), Member("twin", -1, "host", 97), Member("twin", -1, "host", 98)]


def cluster(nodes: int, replicas: int = 3, zones: str = "") -> Topology:
    addresses = {f"n{node_id}": ("host", node_id) for node_id in range(nodes)}
    return initial_topology("c", addresses, dict(zip(addresses, zones, strict=False)), replicas, 64)


def plan(topology: Topology, *steps: MembershipStep, dead: Collection[int] = ()) -> ChangePlan:
    weights = dict.fromkeys(range(64), MeasurePartitionReply(10, 1_000))
    return build_plan(topology, epochs.begin_change(topology, steps, WAITING, dead), dead, weights)


def ended(topology: Topology) -> Topology:
    return topology if topology.change is None else ended(epochs.advance_change(topology))


@pytest.mark.parametrize(
    ("steps", "said"),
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
def test_steps_that_make_no_sense(steps: list[MembershipStep], said: str) -> None:
    with pytest.raises(epochs.InvalidChange, match=said):
        plan(cluster(3), *steps)


def test_a_step_takes_the_place_of_one_that_sets_the_same() -> None:
    staged = (SetReplicas(5), Join("new"), SetZone("n0", "a"))
    assert add_step(staged, Join("new")) == staged
    assert add_step(staged, SetReplicas(4)) == (SetReplicas(4), *staged[1:])
    assert add_step(staged, SetZone("n1", "b")) == (*staged, SetZone("n1", "b"))


def test_who_replaces_a_dead_member_gets_its_zone_and_its_partitions_and_nothing_else_moves() -> None:
    topology = cluster(6, zones="abcabc")
    told = plan(topology, Replace("n4", "new"), dead=[4])
    held = tuple(partition for partition, node_ids in enumerate(topology.owners) if 4 in node_ids)
    assert [(one.source, one.target, one.partitions) for one in told.transfers] == [("n4", "new", held)]
    assert (told.bytes, told.may_fail, told.refusals, told.members[-1].zone) == (1_000 * len(held), 0, (), "b")
    assert "removed without handing over its data" in told.warnings[0]
    assert told.id != plan(topology, Replace("n4", "new")).id


@pytest.mark.parametrize(("replicas", "dead"), [(1, [0]), (2, [0]), (3, [0, 1])])
def test_the_last_copy_is_not_given_up(replicas: int, dead: list[int]) -> None:
    assert "may hold the only copies" in plan(cluster(5, replicas), Leave("n0"), dead=dead).refusals[0]


def test_the_living_do_not_leave_the_dead_alone() -> None:
    assert "no majority without n2" in plan(cluster(3), Leave("n0"), dead=[2]).refusals[0]


def test_a_loss_names_each_partition_and_what_is_left_is_spread_again() -> None:
    topology = cluster(5)
    left = {3, 4}
    forced = epochs.force_change(topology, left, left, sorted(left), by_node_id=3)
    loss = assess_data_loss(topology, forced, left)
    copies = [len(left.intersection(node_ids)) for node_ids in topology.owners]
    assert loss.forgotten == ("n0", "n1", "n2")
    assert loss.partitions_lost == tuple(partition for partition, count in enumerate(copies) if count == 0)
    assert loss.partitions_behind == tuple(partition for partition, count in enumerate(copies) if count == 1)
    assert all(set(node_ids) == left for node_ids in ended(forced).owners)


def test_copies_of_a_cluster_that_has_changed_keep_their_partitions() -> None:
    grown = ended(epochs.begin_change(cluster(3), [Join("new")], WAITING, ()))
    elsewhere = {member.name: ("elsewhere", member.node_id) for member in grown.members}
    assert topology_from_copies(grown, "c", elsewhere, 3).owners == grown.owners
    del elsewhere["n0"]
    with pytest.raises(ValueError, match="Copy the data directories of all members"):
        topology_from_copies(grown, "c", elsewhere, 3)
