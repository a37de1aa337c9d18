"""Helpers that make replicas differ and check that they converge."""

from collections import Counter
from collections.abc import Iterable

from kvstore.cluster.protocol.messages.repair import (
    CompareEntries,
    CompareLeaves,
    CompareRoots,
)
from kvstore.cluster.protocol.messages.replication import (
    Accept,
    PeerRequest,
)
from kvstore.storage.ballot import NONE
from kvstore.storage.record import Record
from tests.support.in_process_cluster import Cluster, form_cluster

INTERVAL_S = 1.0
SEVERAL_ROUNDS_S = 3 * INTERVAL_S
COMPARE_REQUESTS = (CompareRoots, CompareLeaves, CompareEntries)


async def form_with_anti_entropy(count: int = 3, *, partitions: int = 8) -> Cluster:
    return await form_cluster(count, partitions=partitions, anti_entropy_interval_s=INTERVAL_S)


def new_record(cluster: Cluster, value: bytes | None = b"new", *, weak: bool = False) -> Record:
    """Return a record with a ballot above all ballots that were issued."""
    highest = max(node.ballots.highest for node in cluster.nodes)
    ballot = cluster.nodes[0].ballots.next_ballot(highest)
    return Record(ballot, ballot, weak, value)


async def accept_on(cluster: Cluster, key: bytes, record: Record, node_ids: Iterable[int]) -> None:
    """Store the record on the given replicas only."""
    for node_id in node_ids:
        await cluster.send(node_id, Accept(key, record, NONE))


def records_on_disk(cluster: Cluster, key: bytes) -> list[Record | None]:
    """Return the record that each replica of the key has on disk, in preference order."""
    states = [cluster.nodes[node_id].engine.directory.states.get(key) for node_id in cluster.topology.replicas_of(key)]
    return [state.record if state is not None else None for state in states]


def all_hold(cluster: Cluster, records: dict[bytes, Record]) -> bool:
    """Return True if all replicas hold these writes, and agree on the ballot of each."""
    for key, record in records.items():
        found = records_on_disk(cluster, key)
        if any(stored is None or stored.version != record.version or stored.value != record.value for stored in found):
            return False
        if len({stored.ballot for stored in found if stored is not None}) > 1:
            return False
    return True


def are_equal(cluster: Cluster) -> bool:
    return all(
        len(set(records_on_disk(cluster, key))) == 1 for node in cluster.nodes for key in node.engine.directory.states
    )


def count_by_type(recorded: Iterable[tuple[int, int, PeerRequest]], *wanted: type) -> Counter[str]:
    return Counter(type(request).__name__ for _, _, request in recorded if not wanted or isinstance(request, wanted))


def totals(cluster: Cluster, name: str) -> int:
    return sum(getattr(node.anti_entropy.stats.totals, name) for node in cluster.nodes)
