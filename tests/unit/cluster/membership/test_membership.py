"""Tests of forming a cluster, checking peers, and starting a new cluster from copied data directories."""

import pytest

from kvstore.cluster.membership.membership import (
    FORMING,
    Membership,
    address_mismatch,
    copies_have_all_writes,
    topology_from_copies,
    zone_mismatch,
)
from kvstore.cluster.membership.topology import Topology, initial_topology

FIVE_NODES = ("n1", "n2", "n3", "n4", "n5")
ADDRESSES = {"n1": ("10.0.0.1", 7101), "n2": ("10.0.0.2", 7101), "n3": ("10.0.0.3", 7101)}


def forming_membership(unknown_zones: set[str]) -> tuple[Membership, list[Topology]]:
    formed: list[Topology] = []
    return Membership(
        initial_topology("c", ADDRESSES, {"n1": "a"}, 3, 8), unknown_zones=unknown_zones, on_formed=formed.append
    ), formed


def test_cluster_forms_once_when_every_member_has_reported_its_zone() -> None:
    """Replica placement depends on the zones, so it is unknown until then."""
    membership, formed = forming_membership({"n2", "n3"})
    assert not membership.is_formed
    assert membership.topology.epoch == FORMING
    assert membership.check_peer("n3", "c") is None
    assert membership.unknown_zones == ["n2"]
    assert not membership.is_formed
    assert membership.check_peer("n3", "c") is None, "a peer may repeat its handshake"
    assert membership.check_peer("n2", "b") is None
    assert membership.is_formed
    assert formed == [initial_topology("c", ADDRESSES, {"n1": "a", "n2": "b", "n3": "c"}, 3, 8)]
    assert membership.topology == formed[0]
    assert membership.check_peer("n2", "b") is None
    assert len(formed) == 1


def test_non_member_and_member_with_a_changed_zone_are_rejected() -> None:
    membership, _ = forming_membership({"n2", "n3"})
    membership.check_peer("n2", "b")
    before = membership.topology
    assert "not a member of this cluster" in (membership.check_peer("n9", "b") or "")
    assert "zone 'x'" in (membership.check_peer("n2", "x") or "")
    assert membership.topology == before


def test_node_with_a_stored_topology_is_formed_immediately() -> None:
    membership, formed = forming_membership(set())
    assert membership.is_formed
    assert formed == []


NEW_ADDRESSES = {name: ("127.0.0.1", port) for name, (_, port) in ADDRESSES.items()}


def test_settings_that_differ_from_the_stored_topology_are_reported() -> None:
    """Different members or addresses mean that the data directory is a copy or that the node has moved."""
    known = initial_topology("c", ADDRESSES, {}, 3, 8)
    assert address_mismatch(known, ADDRESSES) is None
    assert address_mismatch(known, NEW_ADDRESSES) == "n1 is at 10.0.0.1:7101, but --members says 127.0.0.1:7101"
    assert zone_mismatch(known, {"n1": "", "n2": ""}) is None
    assert zone_mismatch(known, {"n2": "a"}) == "n2 is in zone '', but the settings say 'a'"
    assert "lists n1, n2" in (address_mismatch(known, {name: ADDRESSES[name] for name in ("n2", "n1")}) or "")


def test_copied_data_directories_form_a_new_cluster_with_the_same_placement() -> None:
    """Each node derives the topology by itself at every start. The cluster id is new even at the old addresses."""
    known = initial_topology("c", ADDRESSES, {"n1": "a", "n2": "b"}, 3, 8)
    new = topology_from_copies(known, "c", NEW_ADDRESSES, 3)
    assert new == topology_from_copies(known, "c", dict(reversed(NEW_ADDRESSES.items())), 3)
    assert topology_from_copies(new, "c", NEW_ADDRESSES, 3) is new
    assert new.replica_ids == known.replica_ids
    assert new.cluster_id == initial_topology("c", NEW_ADDRESSES, {}, 3, 8, is_of_copies=True).cluster_id, (
        "a node with an empty data directory must derive the same cluster id"
    )
    assert len({known.cluster_id, new.cluster_id, topology_from_copies(known, "c", ADDRESSES, 3).cluster_id}) == 3
    assert copies_have_all_writes(known, new)


def test_subset_of_copies_forms_a_cluster_only_if_it_holds_every_partition() -> None:
    """A cluster made from one of three data directories keeps that node id, and may lack some writes."""
    known = initial_topology("c", ADDRESSES, {}, 3, 8)
    one, two = (
        topology_from_copies(known, "c", {name: NEW_ADDRESSES[name] for name in names}, 3)
        for names in (["n2"], ["n1", "n3"])
    )
    assert [member.node_id for member in one.members] == [known.by_name["n2"].node_id]
    assert not copies_have_all_writes(known, one)
    assert copies_have_all_writes(known, two)
    five = initial_topology("c", {name: ("10.0.0.1", port) for port, name in enumerate(FIVE_NODES)}, {}, 3, 8)
    with pytest.raises(ValueError, match="Copy the data directories of all members"):
        topology_from_copies(five, "c", NEW_ADDRESSES, 3)
    with pytest.raises(ValueError, match="--replicas 3"):
        topology_from_copies(known, "c", NEW_ADDRESSES, 2)
    with pytest.raises(ValueError, match="copied data directories must keep their node names"):
        topology_from_copies(known, "c", {"test": ("127.0.0.1", 1)}, 3)
