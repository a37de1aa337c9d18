"""What nodes told of their cluster, and what follows from it for one client: which endpoint to ask about a key.

Only endpoints that the client was given are ever named: addresses that nodes tell may not be reached from where the
client is (containers, port mappings, loopback). Who stands behind an endpoint is what answered there.

The router learns that in the background, and doubts it when something says otherwise.

    learnt     once a client has sent so many requests that a better place would have saved more than learning costs:
               who sends one, as most commands do, asks nothing more. Each endpoint is asked once who it is, and how it
               sees the cluster
    looked at  again after a while, or soon after an endpoint failed, fell silent, said that it can't now or is about to
               stop, or answered under another topology or as another node than it was taken for
    dropped    at once, until the next look, is an endpoint that failed; for good is one that answers as several nodes,
               as a load balancer does
    kept       until the next look is the table of an older epoch: a change takes five, and most move no primary

What is sent is never changed by it, nor who is asked after the first: only who that is.
"""

from __future__ import annotations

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
    """A member, as a node sees it."""

    name: str
    zone: str
    state: str
    unfit: tuple[str, ...] = ()
    node_id: int = msgspec.field(default=-1, name="slot")

    @property
    def is_healthy(self) -> bool:
        """Whether that node would let it be a primary."""
        return self.state in _HEALTHY_STATES and not self.unfit


class RoutingOverview(msgspec.Struct, frozen=True):
    """GET /v1/cluster, as far as placement goes."""

    cluster_id: str
    node: str
    epoch: Annotated[int, msgspec.Meta(ge=0)]
    n: Annotated[int, msgspec.Meta(ge=1, le=NODE_IDS_MAX)]
    partitions: Annotated[int, msgspec.Meta(ge=1, le=PARTITIONS_MAX)]
    members: Annotated[tuple[RoutingMember, ...], msgspec.Meta(min_length=1, max_length=NODE_IDS_MAX)]
    placement: tuple[tuple[int, ...], ...] = ()
    """The slots that hold each partition; empty where it is that of rendezvous hashing."""

    def __post_init__(self) -> None:
        if len(self.placement) not in (0, self.partitions):
            raise ValueError("the placement is not that of these partitions")

    @property
    def is_from_member(self) -> bool:
        """Whether who tells it is a member: one that neither waits for its first topology nor has left."""
        return self.epoch > 0 and any(member.name == self.node for member in self.members)


decode_overview = msgspec.json.Decoder(RoutingOverview).decode
"""Raises msgspec.MsgspecError for what no node would say."""


class RoutingTable:
    """Of one moment. `without()` makes the next."""

    def __init__(
        self, overview: RoutingOverview, endpoints: Mapping[str, str], healthy: Collection[str], replica_offset: int
    ) -> None:
        """overview: of the newest topology; endpoints: by the name of the node; fit: the names of who may be asked.

        turn: any number. Which of its replicas a client asks about a key is always the same, and clients of different
        turns share the replicas among them.
        """
        self._overview = overview
        self._endpoints = endpoints
        self._healthy = frozenset(healthy)
        self._replica_offset = replica_offset
        self._zones = {member.name: member.zone for member in overview.members}
        self._names = {member.node_id: member.name for member in overview.members}
        self._chosen: dict[tuple[int, bool], str | None] = {}
        self.signatures = {
            endpoint: f'coordinator="{name}", epoch={overview.epoch},' for name, endpoint in endpoints.items()
        }
        """By endpoint: what a receipt has in it as long as this table is right."""

    @staticmethod
    def from_overviews(overviews: Mapping[str, RoutingOverview], replica_offset: int) -> RoutingTable | None:
        """The table that follows from what was told, by endpoint; None where there is nothing to choose.

        Of several topologies the newest counts, of several clusters that of the first member. A member is fit when
        more than half of those who speak of it say so: one that is cut off calls itself fit, and all the others not.
        """
        overviews = {endpoint: overview for endpoint, overview in overviews.items() if overview.is_from_member}
        first = next(iter(overviews.values()), None)
        if first is None:
            return None
        epoch = max(overview.epoch for overview in overviews.values() if overview.cluster_id == first.cluster_id)
        newest = (first.cluster_id, epoch)
        current = {
            endpoint: overview
            for endpoint, overview in overviews.items()
            if (overview.cluster_id, overview.epoch) == newest
        }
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

    @property
    def all_are_replicas(self) -> bool:
        """Whether every node holds every key."""
        return self._overview.n >= len(self._zones)

    def endpoint_for(self, route: Destination) -> str | None:
        """Whom to ask first; None where that makes no difference, or nobody is known."""
        if self.all_are_replicas and not route.to_primary:
            return None
        choice = (partition_of(route.key, self._overview.partitions), route.to_primary)
        if choice not in self._chosen:
            self._chosen[choice] = self._choose(*choice)
        return self._chosen[choice]

    def without(self, endpoint: str) -> RoutingTable:
        """The same, but that this endpoint is not asked first any more."""
        remaining = {name: other for name, other in self._endpoints.items() if other != endpoint}
        return RoutingTable(self._overview, remaining, self._healthy, self._replica_offset)

    def _choose(self, partition: int, to_primary: bool) -> str | None:
        """By the cluster's own rule of placement. The primary is the first that is fit, for the cluster as for us."""
        if placement := self._overview.placement:
            names = tuple(self._names[node_id] for node_id in placement[partition] if node_id in self._names)
        else:
            names = replica_set(partition, self._zones, self._overview.n)
        if names and not to_primary:
            start = self._replica_offset % len(names)
            names = names[start:] + names[:start]
        return next(
            (self._endpoints[name] for name in names if name in self._healthy and name in self._endpoints), None
        )
