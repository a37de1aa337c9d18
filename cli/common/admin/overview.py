"""Types for the response to `GET /v1/cluster`, in which a node describes its view of the cluster.

The types declare only the fields that commands act on. Fields that a response may omit have defaults. The
client's routing table (`backends/cluster/routing/table.py`) decodes other fields, and checks them strictly.
"""

from typing import Any

import msgspec


class MemberOverview(msgspec.Struct, frozen=True):
    """One member of the cluster, as the responding node sees it."""

    name: str
    node_id: int = msgspec.field(name="slot")
    state: str
    """The member's state: "self" (the responding node), "alive", "suspect" or "down"."""
    peer: str | None = None
    """The HOST:PORT of the member's peer port."""
    http: str | None = None
    """The HOST:PORT of the member's HTTP API, or None if the member has not announced it yet."""
    last_http: str | None = None
    """While `http` is None, the address that the member announced before the responding node started."""
    incarnation: str | None = None
    """The id of the member's data directory, or None if the member has not announced it yet."""
    protocol: int | None = None
    """The highest peer protocol version that the member supports, or None if that is unknown."""


class ConvergenceOverview(msgspec.Struct, frozen=True):
    """How far the data on the responding node is in sync with the other replicas."""

    hints: int = 0
    """The number of writes that the node keeps for unreachable replicas."""
    displaced_writes: int = msgspec.field(default=0, name="kept_aside")
    """The number of weak writes that a replica refused or overwrote, and that the node has yet to reapply."""
    undelivered_oldest_s: float = 0.0
    superseded_writes: int = 0
    """How many waiting weak writes have lost to a newer write from elsewhere since the node started."""
    partitions_in_sync: int = 0
    partitions_differing: int = 0
    partitions_unchecked: int = 0
    anti_entropy_age_s: float | None = None
    """Seconds since the last anti-entropy round that reached all peers, or None before the first such round."""
    quarantined: int = 0
    """The number of corrupt records that the node has not repaired yet."""


class ClusterOverview(msgspec.Struct, frozen=True):
    """The membership and the state of a cluster, as reported by one of its nodes."""

    node: str
    """The name of the responding node."""
    cluster_id: str
    epoch: int
    """The version of the membership. It is 0 on a node that has never been admitted to a cluster."""
    replica_count: int = msgspec.field(name="n")
    members: tuple[MemberOverview, ...]
    raw: dict[str, Any]
    """The complete JSON response. `--output json` prints from it, so that fields of newer releases are not lost."""
    candidates: tuple[dict[str, Any], ...] = ()
    """The JSON objects of the nodes that wait to join the cluster. Each has a `name` and a `peer` address."""
    authentication: bool = False
    """Whether the node requires an access token."""
    restore_unfinished: bool = False
    sites: tuple[dict[str, Any], ...] = ()
    convergence: ConvergenceOverview | None = None

    @classmethod
    def from_json(cls, body: Any) -> ClusterOverview:
        """Convert a decoded JSON response. Raises msgspec.ValidationError if the response is not from a node."""
        return msgspec.convert({**body, "raw": body} if isinstance(body, dict) else body, cls)

    @property
    def is_member(self) -> bool:
        """Return whether the responding node considers itself a member of the cluster."""
        return self.is_member_according_to(self)

    def is_member_according_to(self, other: ClusterOverview) -> bool:
        """Return whether the responding node is listed as a member in `other`, another node's view of the cluster.

        The node id must match as well as the name, because the name of a removed member can be used again.
        """
        own = {(member.name, member.node_id) for member in self.members if member.state == "self"}
        return self.epoch > 0 and any((member.name, member.node_id) in own for member in other.members)
