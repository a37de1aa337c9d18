"""Helpers for the tests of hinted handoff.

Anti-entropy would deliver the same writes as the hints, so these helpers drop its messages.
"""

import asyncio

from kvstore.cluster.coordination.weak_writing.hints import INTERVAL_S
from kvstore.cluster.model.requests import WriteOk, WriteOutcome
from kvstore.cluster.protocol.messages.repair import CompareRoots, Inventory, RepairPartition
from kvstore.cluster.protocol.messages.replication import (
    Accept,
    PeerRequest,
    PeerResult,
    Prepare,
    Respond,
    Unhealthy,
)
from kvstore.cluster.runtime.ballot_clock import BALLOT_MS_SHIFT
from kvstore.storage.record import Record
from tests.support.in_process_cluster import Cluster, Delivery, Node, form_cluster

KEY = b"key"
DELIVERY_WAIT_S = 4 * INTERVAL_S
"""Enough time to notice that a replica has returned and to deliver a few hints to it."""
ONE_HOUR = 3_600_000 << BALLOT_MS_SHIFT


def block_anti_entropy(cluster: Cluster) -> None:
    cluster.network.add_rule(Delivery.LOST, CompareRoots, RepairPartition, Inventory)


async def with_nodes_down(*node_ids: int, count: int = 3) -> Cluster:
    """Return a cluster in which the given nodes are known to be down."""
    cluster = await form_cluster(count)
    await asyncio.sleep(1)
    take_down(cluster, *node_ids)
    return cluster


async def with_all_replicas_down(*, count: int = 5) -> tuple[Cluster, bytes, Node]:
    """Return a cluster, a key whose replicas are all down, and a node that is no replica of the key."""
    cluster = await form_cluster(count)
    await asyncio.sleep(1)
    take_down(cluster, *cluster.topology.replicas_of(KEY))
    return cluster, KEY, cluster.nodes[non_replica_of(cluster, KEY)]


def take_down(cluster: Cluster, *node_ids: int) -> None:
    for node_id in node_ids:
        cluster.network.cut_off(node_id)
    block_anti_entropy(cluster)


def bring_all_back(cluster: Cluster) -> None:
    """Restore all links, but keep anti-entropy blocked."""
    cluster.network.heal()
    block_anti_entropy(cluster)


def non_replica_of(cluster: Cluster, key: bytes) -> int:
    """Return the id of a node that holds no replica of the key."""
    return next(node.node_id for node in cluster.nodes if node.node_id not in cluster.topology.replicas_of(key))


def record_on_disk(node: Node, key: bytes = KEY) -> Record | None:
    state = node.engine.directory.states.get(key)
    return state.record if state is not None else None


def hints_on_disk(node: Node) -> list[tuple[bytes, bytes | None, tuple[int, ...], bool]]:
    """Return (key, value, targets, is_only_copy) for each hint on the node's disk, oldest first."""
    directory = node.engine.directory
    assert len(node.hints) == len(directory.hints)
    return [
        (hint.key, hint.record.value, hint.targets, hint.is_only_copy)
        for hint in map(directory.hints.get, sorted(directory.hints))
        if hint is not None
    ]  # fmt: skip


async def promise_far_ahead(cluster: Cluster, key: bytes) -> None:
    """Make all replicas of the key promise a ballot an hour ahead, to a proposer that never continues."""
    for node_id in cluster.topology.replicas_of(key):
        await cluster.send(node_id, Prepare(key, cluster.nodes[node_id].ballots.next_ballot() + ONE_HOUR))


def assert_hinted(outcome: WriteOutcome) -> WriteOk:
    """Check that the write succeeded and stored a hint, and return its outcome."""
    assert isinstance(outcome, WriteOk), outcome
    assert outcome.hinted
    return outcome


class AcceptRecorder:
    """Records the accepts that reach a node and how many are in flight. Rejects the accepts of `rejected_keys`."""

    def __init__(self, node: Node, rejected_keys: set[bytes] | None = None) -> None:
        self.rejected_keys = rejected_keys or set()
        self.seen: list[tuple[bytes, bytes | None]] = []
        self.at_s: list[float] = []
        self.in_flight = self.max_in_flight = 0
        self._handle = node.on_request
        node.on_request = self._record  # type: ignore[method-assign]

    def _record(self, request: PeerRequest, age_ms: int, respond: Respond, token: int) -> None:
        if not isinstance(request, Accept):
            self._handle(request, age_ms, respond, token)
            return
        if request.key in self.rejected_keys:
            respond(token, Unhealthy("for a test"))
            return
        self.seen.append((request.key, request.record.value))
        self.at_s.append(asyncio.get_running_loop().time())
        self.in_flight += 1
        self.max_in_flight = max(self.max_in_flight, self.in_flight)

        def respond_counted(token: int, reply: PeerResult) -> None:
            self.in_flight -= 1
            respond(token, reply)  # type: ignore[arg-type]

        self._handle(request, age_ms, respond_counted, token)
