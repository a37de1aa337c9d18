"""Holds the topology that this node currently uses, and builds the first topology of a cluster.

A node with a stored topology uses that topology. A node with a new data directory builds epoch 1 from the list of
initial members, which is the same on every node. Placement depends on zones, but a node may be configured with only its
own zone. In that case the first topology is complete once every member has reported its zone in a handshake, and no
node votes before then.

A copy of a data directory contains everything that its node knew, including the cluster id and the members' addresses.
A node therefore always uses its stored addresses, whatever its settings say. Only an operator can tell a copy from a
node that has moved. The operator either changes the node's address (epochs.py), or makes the copy part of a new
cluster, which cannot talk to the original one.
"""

from collections.abc import Callable, Mapping

from msgspec import structs

from kvstore.cluster.membership.topology import PeerAddresses, RemovedMember, Topology, cluster_id_of

FORMING = 0
"""The placeholder epoch number of a new cluster's topology until all zones are known. The first real epoch is 1."""


class Membership:
    """Holds this node's current cluster topology.

    A new cluster's topology is incomplete until every member has reported its zone. Until then its epoch is 0, and it
    must not be used.
    """

    def __init__(self, topology: Topology, *, unknown_zones: set[str], on_formed: Callable[[Topology], None]) -> None:
        """Start from a stored or initial topology.

        Args:
            topology: The topology to start from.
            unknown_zones: The names of the members that still have to report their zones.
            on_formed: Stores the first topology on disk, once all zones are known.
        """
        self._on_formed = on_formed
        self._unknown_zones = unknown_zones
        self.topology = structs.replace(topology, epoch=FORMING) if unknown_zones else topology
        self.is_formed = not unknown_zones
        """True once the topology is complete, so that the node may serve requests."""

    @property
    def unknown_zones(self) -> list[str]:
        """Return the sorted names of the members that have not reported their zones yet."""
        return sorted(self._unknown_zones)

    def enter(self, topology: Topology) -> None:
        """Switch to a topology that a membership change has produced."""
        self.topology = topology
        self._unknown_zones = set()
        self.is_formed = True

    def check_peer(self, name: str, zone: str) -> str | None:
        """Check an authenticated peer's name and zone, and record the zone if it was unknown.

        Return the reason to reject the peer, or None to accept it.
        """
        member = self.topology.by_name.get(name)
        if member is None:
            return f"Unknown node: {name} is not a member of this cluster. Compare --members on both nodes"
        if name in self._unknown_zones:
            self._set_zone(name, zone)
        elif member.zone != zone and not self.topology.is_changed:
            return (
                f"Zone mismatch: {name} reports zone {zone!r}, but the topology has it in zone {member.zone!r}. "
                "Set --zone on every node or on none, and change a node's zone with `kvstore cluster zone`"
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
    """Describe the first member whose configured zone differs from its stored zone, or return None.

    An empty zone in `zones` means that none was configured, and matches any stored zone.
    """
    for member in known.members:
        zone = zones.get(member.name, "")
        if zone not in {"", member.zone}:
            return f"{member.name} is in zone {member.zone!r}, but the settings say {zone!r}"
    return None


def address_mismatch(known: Topology, configured: PeerAddresses) -> str | None:
    """Describe how the configured members differ from the stored members, or return None if they agree."""
    names = [member.name for member in known.members]
    if sorted(names) != sorted(configured):
        return f"the members are {', '.join(names)}, but --members lists {', '.join(sorted(configured))}"
    for member in known.members:
        host, port = configured[member.name]
        if (host.lower(), port) != (member.peer_host.lower(), member.peer_port):
            return f"{member.name} is at {member.peer_host}:{member.peer_port}, but --members says {host}:{port}"
    return None


def topology_from_copies(known: Topology, cluster_name: str, configured: PeerAddresses, replicas: int) -> Topology:
    """Return the first topology of a new cluster that is started from copies of another cluster's data directories.

    `known` is the topology of the original cluster. Every node computes the same result. Raises ValueError if some keys
    would belong on nodes whose copies do not contain them.
    """
    cluster_id = cluster_id_of(cluster_name, configured, replicas, known.partitions, is_of_copies=True)
    if cluster_id == known.cluster_id:
        return known
    names = ", ".join(member.name for member in known.members)
    if not configured.keys() <= known.by_name.keys():
        raise ValueError(
            f"copied data directories must keep their node names. The members were {names}, but --members lists "
            f"{', '.join(configured)}"
        )
    members = tuple(
        structs.replace(member, peer_host=configured[member.name][0], peer_port=configured[member.name][1])
        for member in known.members
        if member.name in configured
    )
    topology = Topology(cluster_id, 1, members, replicas, known.partitions)
    n = min(known.n, len(members))
    copied = topology.by_node_id
    if known.is_changed:  # The epoch must be later than the one that a new node builds from the same settings.
        owners = tuple(tuple(node_id for node_id in node_ids if node_id in copied) for node_ids in known.owners)
        left_out = (member for member in known.members if member.node_id not in copied)
        removed = (*known.removed, *(RemovedMember(member.name, member.node_id, True) for member in left_out))
        topology = structs.replace(topology, epoch=known.epoch + 1, placement=owners, removed=removed)
    sets = zip(known.owners, topology.owners, strict=True)
    if replicas != known.replicas or any(len(now) < n or not set(now) <= set(before) for before, now in sets):
        raise ValueError(
            "some keys would be assigned to nodes whose copied data directories do not contain them. "
            f"Copy the data directories of all members ({names}), and start them with --replicas {known.replicas}"
        )
    return topology


def copies_have_all_writes(known: Topology, topology: Topology) -> bool:
    """Return True if a cluster started from copied data directories is sure to see every write that the original
    committed.

    This holds if every majority of the new cluster overlaps every majority of the original cluster.
    """
    return known.n - known.majority < topology.majority
