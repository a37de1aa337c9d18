"""A builder of cluster overviews for the routing tests."""

import msgspec

from kvstore.backends.cluster.routing.table import RoutingOverview
from kvstore.cluster.membership.topology import Topology


def overview(topology: Topology, node: str, healthy: frozenset[int], **changes: object) -> RoutingOverview:
    """Return the cluster overview that `node` serves.

    Other nodes list an unhealthy member as down, and that member reports a health flag for itself.
    """
    fields = {
        "cluster_id": topology.cluster_id,
        "node": node,
        "epoch": topology.epoch,
        "n": topology.n,
        "partitions": topology.partitions,
        "placement": topology.placement,
        "members": [
            {
                "name": member.name,
                "slot": member.node_id,
                "zone": member.zone,
                "state": "self" if member.name == node else "alive" if member.node_id in healthy else "down",
                "unfit": ["its disk is full"] if member.name == node and member.node_id not in healthy else [],
            }
            for member in topology.members
        ],
    }
    return msgspec.convert(fields | changes, RoutingOverview)
