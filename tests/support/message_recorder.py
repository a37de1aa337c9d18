"""Records the requests between the nodes of an in-process cluster, for tests that count messages."""

from collections.abc import Callable

from kvstore.cluster.protocol.messages.heartbeats import Heartbeat
from kvstore.cluster.protocol.messages.replication import Accept, AcceptMany, PeerRequest
from tests.support.in_process_cluster import Cluster, Rule

RecordedRequests = list[tuple[int, PeerRequest]]
"""A (target node id, request) pair for each request."""
RequestsWithSource = list[tuple[int, int, PeerRequest]]
"""A (source node id, target node id, request) triple for each request."""


def record_requests(cluster: Cluster) -> RecordedRequests:
    """Return a list that collects every request between nodes from now on, except heartbeats."""
    recorded: RecordedRequests = []
    _observe(cluster, lambda _, target, request: recorded.append((target, request)))
    return recorded


def record_requests_with_source(cluster: Cluster) -> RequestsWithSource:
    """Return a list that collects every request between nodes and its sender from now on, except heartbeats."""
    recorded: RequestsWithSource = []
    _observe(cluster, lambda source, target, request: recorded.append((source, target, request)))
    return recorded


def batched_accepts(recorded: RecordedRequests) -> list[Accept]:
    """Return the accepts that were sent in accept rounds, to any replica."""
    return [accept for _, request in recorded if isinstance(request, AcceptMany) for accept in request.accepts]


def _observe(cluster: Cluster, on_request: Callable[[int, int, PeerRequest], None]) -> None:
    rule_for = cluster.network.rule_for

    def observing_rule_for(source: int, target: int, request: PeerRequest) -> Rule:
        if not isinstance(request, Heartbeat):
            on_request(source, target, request)
        return rule_for(source, target, request)

    cluster.network.rule_for = observing_rule_for  # type: ignore[method-assign]
