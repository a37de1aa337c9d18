"""The routing table, which maps a key to the endpoint to try first. It is built from the nodes' views of their cluster.

The table contains only endpoints that the client already uses. The addresses that nodes advertise may be unreachable
for the client, because of containers, port mappings or loopback addresses, so only pool/member_follower.py adds them.
The client learns which node is behind an endpoint from that endpoint's own response.
"""

from collections import Counter
from collections.abc import Collection, Mapping
from typing import Annotated

import msgspec

from kvstore.api.limits import PARTITIONS_MAX
from kvstore.backends.cluster.routing.route import Destination
from kvstore.cluster.model.placement import replica_set
from kvstore.storage.ballot import NODE_IDS_MAX
from kvstore.storage.keyspace import partition_of

_HEALTHY_STATES = frozenset({"self", "alive"})


class RoutingMember(msgspec.Struct, frozen=True):
    """A cluster member as one node reports it, with the fields that routing needs."""

    name: str
    zone: str
    state: str
    unfit: tuple[str, ...] = ()
    node_id: int = msgspec.field(default=-1, name="slot")
    sickness: dict[str, object] | None = None

    @property
    def is_healthy(self) -> bool:
        """Return True if the reporting node considers this member healthy enough to be a primary."""
        return self.state in _HEALTHY_STATES and not self.unfit


class RoutingOverview(msgspec.Struct, frozen=True):
    """The fields of a response to GET /v1/cluster that determine where keys are placed."""

    cluster_id: str
    node: str
    epoch: Annotated[int, msgspec.Meta(ge=0)]
    n: Annotated[int, msgspec.Meta(ge=1, le=NODE_IDS_MAX)]
    partitions: Annotated[int, msgspec.Meta(ge=1, le=PARTITIONS_MAX)]
    members: Annotated[tuple[RoutingMember, ...], msgspec.Meta(min_length=1, max_length=NODE_IDS_MAX)]
    placement: tuple[tuple[int, ...], ...] = ()
    """The node ids of the replicas of each partition. Empty if rendezvous hashing determines the placement."""
    shared_orders: tuple[tuple[int, ...], ...] = ()
    """The order of preference of each replica set. Empty while each partition uses its order in the placement."""

    def __post_init__(self) -> None:
        if len(self.placement) not in (0, self.partitions):
            raise ValueError("Invalid cluster overview: the placement does not have one entry for each partition")

    @property
    def is_from_member(self) -> bool:
        """Return True if the reporting node is a cluster member, as opposed to a node that has not joined yet or has
        left.
        """
        return self.epoch > 0 and any(member.name == self.node for member in self.members)


decode_overview = msgspec.json.Decoder(RoutingOverview).decode
"""Decodes a response to GET /v1/cluster. Raises msgspec.MsgspecError if the body is not a valid overview."""


def member_overviews(overviews: Mapping[str, RoutingOverview]) -> dict[str, RoutingOverview]:
    """Return the overviews that come from the members of one cluster. The first member decides which cluster."""
    cluster_id = next((each.cluster_id for each in overviews.values() if each.is_from_member), None)
    return {url: each for url, each in overviews.items() if each.is_from_member and each.cluster_id == cluster_id}


class RoutingTable:
    """Maps keys to endpoints, according to the topology and the node health at one moment. A table is immutable."""

    def __init__(
        self, overview: RoutingOverview, endpoints: Mapping[str, str], healthy: Collection[str], replica_offset: int
    ) -> None:
        """Create a routing table.

        Args:
            overview: An overview with the newest topology.
            endpoints: The endpoint of each node, by node name.
            healthy: The names of the nodes that may be chosen.
            replica_offset: Any number. A client always chooses the same replica for a key, and clients with
                different offsets spread their requests over the replicas.
        """
        self._overview = overview
        self._endpoints = endpoints
        self._healthy = healthy
        self._replica_offset = replica_offset
        self._zones = {member.name: member.zone for member in overview.members}
        self._names = {member.node_id: member.name for member in overview.members}
        self.all_are_replicas = overview.n >= len(self._zones)
        """Whether every node stores every key."""
        self.healthy_endpoints = {endpoint for name, endpoint in endpoints.items() if name in healthy}
        sick = {member.name for member in overview.members if member.sickness}
        self.sick_endpoints = {endpoint for name, endpoint in endpoints.items() if name in sick}
        orders = (tuple(self._names.get(node_id, "") for node_id in order) for order in overview.shared_orders)
        self._shared_orders = {frozenset(names): names for names in orders}
        self._replicas: dict[tuple[int, bool, int], tuple[str, ...]] = {}
        self.signatures = {
            endpoint: f'coordinator="{name}", epoch={overview.epoch},' for name, endpoint in endpoints.items()
        }
        """The node name and topology version that each endpoint's responses should report while this table is current.
        """

    @staticmethod
    def from_overviews(overviews: Mapping[str, RoutingOverview], replica_offset: int) -> RoutingTable | None:
        """Build a routing table from each endpoint's response to GET /v1/cluster.

        Return None if there are fewer than two nodes to choose from. Responses with an outdated topology are ignored,
        and so are responses from a different cluster than the first. A member counts as healthy if more than half of
        the remaining responses say so, because a partitioned node reports itself as healthy and all other nodes as
        unhealthy.
        """
        overviews = member_overviews(overviews)
        epoch = max((overview.epoch for overview in overviews.values()), default=0)
        current = {endpoint: overview for endpoint, overview in overviews.items() if overview.epoch == epoch}
        endpoints: dict[str, str] = {}
        for endpoint, overview in current.items():
            endpoints.setdefault(overview.node, endpoint)
        if len(endpoints) < 2:
            return None
        healthy_votes = Counter(
            member.name for overview in current.values() for member in overview.members if member.is_healthy
        )
        healthy = {name for name, count in healthy_votes.items() if 2 * count > len(current)}
        return RoutingTable(next(iter(current.values())), endpoints, healthy, replica_offset)

    def endpoint_for(self, route: Destination, turn: int | None = None) -> str | None:
        """Return the endpoint to try first, or None if the choice makes no difference or no suitable node is known.

        If the keys of a replica set have one primary, `turn` selects the replica for a write that may spread.
        """
        if route.to_primary or not self.all_are_replicas:
            for endpoint in self.replica_endpoints(route, turn):
                if endpoint in self.healthy_endpoints:  # As in the cluster, the first healthy one is the primary.
                    return endpoint
        return None

    def replica_endpoints(self, route: Destination, turn: int | None = None) -> tuple[str, ...]:
        """Return the known endpoints of the key's replicas, healthy or not, in the order of preference."""
        shift = turn % self._overview.n if turn and route.may_spread else 0
        choice = (partition_of(route.key, self._overview.partitions), route.to_primary, shift)
        if (endpoints := self._replicas.get(choice)) is None:
            names = self._replica_names(*choice)
            endpoints = self._replicas[choice] = tuple(filter(None, map(self._endpoints.get, names)))
        return endpoints

    def without(self, endpoint: str) -> RoutingTable:
        """Return a copy of this table that never chooses the given endpoint."""
        remaining = {name: other for name, other in self._endpoints.items() if other != endpoint}
        return RoutingTable(self._overview, remaining, self._healthy, self._replica_offset)

    def _replica_names(self, partition: int, to_primary: bool, shift: int) -> tuple[str, ...]:
        if placement := self._overview.placement:
            names = tuple(self._names[node_id] for node_id in placement[partition] if node_id in self._names)
        else:
            names = replica_set(partition, self._zones, self._overview.n)
        if names and not to_primary:  # Partitions with the same replicas go to the same one, and so share requests.
            names = tuple(sorted(names))
            start = self._replica_offset % len(names)
            names = names[start:] + names[:start]
        elif (shared := self._shared_orders.get(frozenset(names))) is not None:
            names = shared[shift:] + shared[:shift]
        return names
