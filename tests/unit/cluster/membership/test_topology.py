"""Tests of the initial topology, the cluster id and the topology fingerprint."""

import msgspec
import pytest

from kvstore.cluster.membership.topology import Topology, decode_topology, encode_topology, initial_topology
from kvstore.storage.ballot import NODE_IDS_MAX

PARTITION_COUNT = 64
ADDRESSES = {"n1": ("10.0.0.1", 7101), "n2": ("10.0.0.2", 7101), "n3": ("10.0.0.3", 7101)}


def test_initial_topology_does_not_depend_on_member_order_and_round_trips() -> None:
    one = initial_topology("c", ADDRESSES, {}, 3, PARTITION_COUNT)
    other = initial_topology("c", dict(reversed(ADDRESSES.items())), {}, 3, PARTITION_COUNT)
    assert one == other
    assert one.fingerprint == other.fingerprint
    assert decode_topology(encode_topology(one)) == one
    assert [member.node_id for member in one.members] == [0, 1, 2]
    assert one.epoch == 1


@pytest.mark.parametrize(
    "other",
    [
        initial_topology("d", ADDRESSES, {}, 3, PARTITION_COUNT),
        initial_topology("c", ADDRESSES | {"n4": ("10.0.0.4", 7101)}, {}, 3, PARTITION_COUNT),
        initial_topology("c", ADDRESSES | {"n3": ("10.0.0.4", 7101)}, {}, 3, PARTITION_COUNT),
        initial_topology("c", ADDRESSES | {"n3": ("10.0.0.3", 7102)}, {}, 3, PARTITION_COUNT),
        initial_topology("c", {"m" + name: address for name, address in ADDRESSES.items()}, {}, 3, PARTITION_COUNT),
        initial_topology("c", ADDRESSES, {}, 2, PARTITION_COUNT),
        initial_topology("c", ADDRESSES, {}, 3, PARTITION_COUNT * 2),
    ],
    ids=["cluster name", "extra member", "host", "port", "names", "replication factor", "partitions"],
)
def test_different_initial_settings_give_a_different_cluster_id(other: Topology) -> None:
    """Nodes that were started with different settings must not form a quorum together."""
    topology = initial_topology("c", ADDRESSES, {}, 3, PARTITION_COUNT)
    assert other.cluster_id != topology.cluster_id
    assert other.fingerprint != topology.fingerprint


def test_zones_and_epoch_change_the_fingerprint() -> None:
    """Zones are not part of the cluster id, because a node may learn them only after it has started."""
    topology = initial_topology("c", ADDRESSES, {}, 3, PARTITION_COUNT)
    zoned = initial_topology("c", ADDRESSES, {"n1": "a"}, 3, PARTITION_COUNT)
    assert zoned.cluster_id == topology.cluster_id
    assert zoned.fingerprint != topology.fingerprint
    assert msgspec.structs.replace(topology, epoch=2).fingerprint != topology.fingerprint


def test_member_count_is_limited_by_the_node_id_bits_of_a_ballot() -> None:
    many = {f"n{number}": ("10.0.0.1", number) for number in range(NODE_IDS_MAX + 1)}
    with pytest.raises(ValueError, match="node ids end at 1023"):
        initial_topology("c", many, {}, 3, 1)
