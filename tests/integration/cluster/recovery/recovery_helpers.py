"""Helpers that fill a cluster, make a node lose its state, and compare the replicas afterwards."""

from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.requests import WriteOk
from kvstore.cluster.protocol.messages.replication import (
    Accept,
)
from kvstore.storage.ballot import NONE
from kvstore.storage.record import Record
from tests.integration.cluster.replica_helpers import assert_hash_trees_match_rows
from tests.support.in_process_cluster import Cluster, Node, form_cluster

KEYS = [b"key-%d" % number for number in range(60)]
WAIT_S = 3.0
SCRUB_WAIT_S = 70.0
"""Enough time for one scrub pass and the repair of the records that it finds corrupt."""


async def restart_empty(cluster: Cluster, node_id: int) -> Node:
    """Restart the node on an empty data directory."""
    await cluster.kill(node_id)
    return await cluster.start_node(node_id)


def records(node: Node) -> dict[bytes, Record]:
    return {key: state.record for key, state in node.engine.directory.states.items() if state.record is not None}


def assert_replicas_equal(cluster: Cluster) -> None:
    first, *others = cluster.nodes
    for node in others:
        assert records(node) == records(first), node.node_id
        assert_hash_trees_match_rows(node)


async def filled_cluster(count: int = 3, *, replicas: int = 3) -> Cluster:
    """Return a cluster whose replicas all hold the same strong values, weak values and one tombstone."""
    cluster = await form_cluster(count, replicas=replicas)
    for number, key in enumerate(KEYS):
        level = Level.STRONG if number % 2 else Level.WEAK
        written = await cluster.put(number % count, key, b"first %d" % number, level=level, needed=min(count, replicas))
        assert isinstance(written, WriteOk)
    deletion = Record(ballot := cluster.nodes[0].ballots.next_ballot(), ballot, False, None)
    for node_id in cluster.topology.replicas_of(KEYS[0]):
        await cluster.send(node_id, Accept(KEYS[0], deletion, NONE))
    return cluster
