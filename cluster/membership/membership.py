"""Membership: the topology this node acts under, and how the first one comes to be.

A folder that knows its topology goes by that. A new one forms epoch 1 from the list of first members, which is the
same on every node. Zones are part of it, for placement depends on them, but each node may be told only its own: then
the first topology is complete once every member has said its zone in a handshake, and until then nobody votes.

A copy of a folder holds all that its node knew, the cluster's identity and its members' addresses too. A node therefore
always uses the addresses that it has stored, whatever its settings say. Only an operator can tell a copy from a node
that has moved, and says so by changing the node's address (epochs.py), or by making the copy part of another cluster,
which can't reach the first one.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from msgspec import structs

from kvstore.cluster.membership.topology import RemovedMember, Topology, cluster_id_of

FORMING = 0
"""The epoch before the first."""
PeerAddresses = Mapping[str, tuple[str, int]]
"""Name -> host and port at which the other members reach it."""


class Membership:
    """The current topology. Until it is formed its epoch is 0 and it must not be acted under."""

    def __init__(self, topology: Topology, *, unknown_zones: set[str], on_formed: Callable[[Topology], None]) -> None:
        """unheard: the members whose zones are still to be told. on_formed puts the first topology on disk."""
        self._on_formed = on_formed
        self._unknown_zones = unknown_zones
        self.topology = structs.replace(topology, epoch=FORMING) if unknown_zones else topology
        self.is_formed = not unknown_zones
        """Whether requests may be served."""

    @property
    def unknown_zones(self) -> list[str]:
        """The members that have not yet said where they stand."""
        return sorted(self._unknown_zones)

    def enter(self, topology: Topology) -> None:
        """From now on it is this one, which a change has made."""
        self.topology = topology
        self._unknown_zones = set()
        self.is_formed = True

    def check_peer(self, name: str, zone: str) -> str | None:
        """A peer has introduced itself and proved the secret. Gives the reason to refuse it, or None."""
        member = self.topology.by_name.get(name)
        if member is None:
            return f"{name} is no member of this cluster; compare --members of both"
        if name in self._unknown_zones:
            self._set_zone(name, zone)
        elif member.zone != zone and not self.topology.is_changed:
            return (
                f"{name} says it stands in zone {zone!r}, this node knows it in {member.zone!r}; give every node its "
                "--zone or none, and move a node with `kvstore cluster zone`"
            )
        return None

    def _set_zone(self, name: str, zone: str) -> None:
        members = tuple(
            structs.replace(member, zone=zone) if member.name == name else member for member in self.topology.members
        )
        self._unknown_zones.discard(name)
        epoch = FORMING if self._unknown_zones else FORMING + 1
        self.topology = structs.replace(self.topology, members=members, epoch=epoch)
        self.is_formed = not self._unknown_zones
        if self.is_formed:
            self._on_formed(self.topology)


def zone_mismatch(known: Topology, zones: Mapping[str, str]) -> str | None:
    """Which member is in another zone than the node was told; None where none is. A zone of "" tells nothing."""
    for member in known.members:
        zone = zones.get(member.name, "")
        if zone not in {"", member.zone}:
            return f"{member.name} stands in zone {member.zone!r}, and the settings say {zone!r}"
    return None


def address_mismatch(known: Topology, configured: PeerAddresses) -> str | None:
    """What a node was told of the members that its folder knows otherwise; None where they agree."""
    names = [member.name for member in known.members]
    if sorted(names) != sorted(configured):
        return f"the members are {', '.join(names)}, and --members names {', '.join(sorted(configured))}"
    for member in known.members:
        host, port = configured[member.name]
        if (host.lower(), port) != (member.peer_host.lower(), member.peer_port):
            return f"{member.name} is at {member.peer_host}:{member.peer_port}, and --members says {host}:{port}"
    return None


def topology_from_copies(known: Topology, cluster_name: str, configured: PeerAddresses, replicas: int) -> Topology:
    """The first topology of a new cluster, made of copies of folders of `known`: the same on each of them.

    Raises ValueError where some of its keys would have to be on nodes whose folders don't hold them.
    """
    cluster_id = cluster_id_of(cluster_name, configured, replicas, known.partitions, is_of_copies=True)
    if cluster_id == known.cluster_id:
        return known
    names = ", ".join(member.name for member in known.members)
    if not configured.keys() <= known.by_name.keys():
        raise ValueError(
            f"copies keep their names, and the members were {names}; --members names {', '.join(configured)}"
        )
    members = tuple(
        structs.replace(member, peer_host=configured[member.name][0], peer_port=configured[member.name][1])
        for member in known.members
        if member.name in configured
    )
    topology = Topology(cluster_id, 1, members, replicas, known.partitions)
    n = min(known.n, len(members))
    copied = topology.by_node_id
    if known.is_changed:  # a later epoch than the one that a new folder forms from the same settings
        owners = tuple(tuple(node_id for node_id in node_ids if node_id in copied) for node_ids in known.owners)
        removed = (
            RemovedMember(member.name, member.node_id, True) for member in known.members if member.node_id not in copied
        )
        topology = structs.replace(
            topology, epoch=known.epoch + 1, placement=owners, removed=(*known.removed, *removed)
        )
    sets = zip(known.owners, topology.owners, strict=True)
    if replicas != known.replicas or any(len(now) < n or not set(now) <= set(before) for before, now in sets):
        raise ValueError(
            "keys would have to be on other nodes than those that hold them: copy the folders of all members "
            f"({names}), and start them with --replicas {known.replicas}"
        )
    return topology


def copies_have_all_writes(known: Topology, topology: Topology) -> bool:
    """Whether any majority of these few folders has all that a majority of the cluster had that they are copies of."""
    return known.n - known.majority < topology.majority
