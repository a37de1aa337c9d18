"""Pins the HTTP addresses that a node stores of its peers."""

from msgspec.structs import replace

from kvstore.cluster.link.handshake import NodeIdentity
from kvstore.cluster.membership.topology import initial_topology
from kvstore.server.member.known_addresses import KnownAddresses

TOPOLOGY = replace(initial_topology("c", {"n1": ("h", 1), "n2": ("h", 2)}, {}, 2, 1), cluster_id="id")
WRITTEN = bytes.fromhex("92a269648101a3683a37")


def test_pinned_addresses_are_read_and_written_once():
    assert KnownAddresses(WRITTEN, lambda: TOPOLOGY, print).by_node_id == {1: "h:7"}
    stored = []
    addresses = KnownAddresses(None, lambda: TOPOLOGY, stored.append)
    for process in ("d.1", "d.2"):
        addresses.record(1, NodeIdentity(1, "id", "n2", process, "", "h:7"))
    assert stored == [WRITTEN]


def test_copy_in_a_new_cluster_forgets_the_addresses_of_the_original():
    assert KnownAddresses(WRITTEN, lambda: replace(TOPOLOGY, cluster_id="other"), print).by_node_id == {}
