"""Helpers that inspect and prepare the replicas of an in-process cluster."""

from collections import Counter
from copy import deepcopy

from kvstore.cluster.membership.health import HealthFlag
from kvstore.cluster.replica.hash_trees import digest
from kvstore.storage.fences import fences_digest
from tests.support.in_process_cluster import Cluster, Node, until
from tests.support.memory_engine import MemoryDirectory


def ballot_above_all(cluster: Cluster, node_id: int) -> int:
    """Return a ballot of the given node that is above every ballot issued so far."""
    return cluster.nodes[node_id].ballots.next_ballot(max(node.ballots.highest for node in cluster.nodes))


def copy_directory(node: Node) -> MemoryDirectory:
    """Return a copy of the node's data directory as it is now, on which another node can start."""
    directory = deepcopy(node.engine.directory)
    directory.in_use = False
    return directory


async def wait_until_recovered(node: Node) -> None:
    """Wait until the node has passed its startup check and is not recovering."""
    await until(lambda: not node.health.flags & (HealthFlag.UNVERIFIED | HealthFlag.RECOVERING))


def assert_hash_trees_match_rows(*nodes: Node) -> None:
    """Check on each node that the leaf sums on disk and in memory match the rows on disk."""
    for node in nodes:
        sums = Counter[int]()
        for key, state in node.engine.directory.states.items():
            if (record := state.record) is not None:
                sums[node.trees.leaf_of(key)] += digest(key, record.ballot, fences_digest(record.fences))
        expected = {leaf: total & (1 << 64) - 1 for leaf, total in sums.items()}
        assert {leaf: total for leaf, total in node.engine.directory.leaves.items() if total} == expected
        assert all(node.trees.sum_of(leaf) == total for leaf, total in expected.items())
