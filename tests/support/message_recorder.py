"""What nodes say to one another, for tests that count it."""

from __future__ import annotations

from kvstore.cluster.protocol.heartbeat_messages import Heartbeat
from kvstore.cluster.protocol.messages import Accept, AcceptMany, PeerRequest
from tests.support.in_process_cluster import Cluster, Rule

Said = list[tuple[int, PeerRequest]]
"""(target, request)"""


def watch(cluster: Cluster) -> Said:
    """What nodes ask of one another from now on: (target, request)."""
    said: Said = []
    rule_for = cluster.network.rule_for

    def noting(source: int, target: int, request: PeerRequest) -> Rule:
        if not isinstance(request, Heartbeat):
            said.append((target, request))
        return rule_for(source, target, request)

    cluster.network.rule_for = noting  # type: ignore[method-assign]
    return said


def accepts(said: Said) -> list[Accept]:
    """Those that went in accept rounds, to whichever replica."""
    return [accept for _, request in said if isinstance(request, AcceptMany) for accept in request.accepts]
