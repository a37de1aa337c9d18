"""The cluster topology: its members, replication factor, partition placement and epoch number.

Everything that depends on the membership is computed once for each topology and cached. Each new topology has a higher
epoch number. A request uses one topology from start to finish, and replicas also accept requests from the previous
epoch. The quorums of any two consecutive epochs intersect, so a topology change does not disturb requests in flight.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping
from enum import StrEnum
from functools import cached_property
from hashlib import sha256
from itertools import chain
from typing import Protocol
from zlib import crc32

import msgspec
from msgspec.structs import replace

from kvstore.cluster.model.consistency import Site, majority
from kvstore.cluster.model.placement import replica_set
from kvstore.cluster.model.shared_order import shared_orders
from kvstore.cluster.model.sites import has_sites, site_of, smaller_sites
from kvstore.cluster.protocol.quorum import JointVotes, SiteVotes, VoteCounter
from kvstore.storage.ballot import NODE_IDS_MAX
from kvstore.storage.keyspace import partition_of, slices_of


class Member(msgspec.Struct, frozen=True):
    """One node of the cluster, with the peer address at which the other nodes reach it."""

    name: str
    node_id: int = msgspec.field(name="slot")
    peer_host: str
    peer_port: int
    zone: str = ""

    @property
    def peer(self) -> str:
        """Return the peer address as HOST:PORT."""
        return f"[{self.peer_host}]:{self.peer_port}" if ":" in self.peer_host else f"{self.peer_host}:{self.peer_port}"


class RemovedMember(msgspec.Struct, frozen=True):
    """A node that has left the cluster. Its name may be used again, but its node id never is."""

    name: str
    node_id: int = msgspec.field(name="slot")
    is_given_up: bool
    """True if the node was down when it was removed, and so did not hand over its data."""


PeerAddresses = Mapping[str, tuple[str, int]]
"""Maps each member's name to the host and port at which the other members reach it."""
Placement = tuple[tuple[int, ...], ...]
"""For each partition, the ids of the nodes that hold it, in the stored order."""
ReplicaQuorum = tuple[tuple[int, ...], VoteCounter]
"""The ids of a key's replicas and the function that counts their votes.

The ids are sorted, because the order of preference does not matter for voting.
"""


class _HasKey(Protocol):
    @property
    def key(self) -> bytes: ...


class ChangePhase(StrEnum):
    """The phases of a membership change. Each phase has its own topology, with a new epoch number."""

    ADMITTING = "admitting"
    """The joining nodes have become members, but hold no data yet."""
    JOINT = "joint"
    """In this phase of a membership change, new requests need a majority of both the old and the new replicas.

    Requests that started in the previous phase, which need only a majority of the old replicas, are still served.
    """
    STREAMING = "streaming"
    """In this phase of a membership change, data is copied to the new replicas.

    Every write that is still served must also reach a majority of the new replicas. So only earlier writes need
    copying, and a majority of the old replicas has all of them.
    """
    SWITCHED = "switched"
    """In this phase of a membership change, only the new replicas count towards a quorum.

    The old replicas still serve requests that started in the previous phase.
    """
    DONE = "done"
    RETURNING = "returning"
    """The membership change is being rolled back. Only the old replicas count for a quorum, and the joining nodes
    leave.
    """
    ABORTED = "aborted"


EXPIRE_TOKENS_STEP = "expire tokens"
"""The step of a forced recovery that may have lost the revocation of an access token."""


class MembershipChange(msgspec.Struct, frozen=True, omit_defaults=True):
    """A committed membership change, which is either in progress or finished."""

    number: int
    """The topology epoch in which this membership change began. The number also serves as the id of the change."""
    steps: tuple[str, ...]
    phase: ChangePhase
    voters: tuple[int, ...] = msgspec.field(name="electorate", default=())
    """The ids of the members that vote on the next topology while this membership change is in progress."""
    members: tuple[Member, ...] = ()
    """The members that the cluster will have when the membership change has finished."""
    replicas: int = 0
    placement: Placement = ()
    """The assignment of partitions to nodes that is currently not in effect.

    Before the membership change switches to the new replicas, this is the new assignment. Afterwards it is the old one.
    """
    joining: tuple[int, ...] = ()
    given_up: tuple[int, ...] = ()
    """The ids of leaving members that were down when the membership change began. The change does not wait for them."""
    is_forced: bool = False
    """True if an operator forced this membership change after a majority of nodes was lost. It cannot be aborted."""
    partitions: int = 0
    keys_copied: int = 0
    bytes_copied: int = 0
    """The bytes that the membership change has copied. Like `partitions` and `keys_copied`, this is only for display.
    """

    @property
    def member_ids(self) -> tuple[int, ...]:
        return tuple(member.node_id for member in self.members)

    @property
    def may_abort(self) -> bool:
        """Return True if the membership change can be aborted: it is not forced and has not switched to the new
        replicas.
        """
        return self.phase in (ChangePhase.ADMITTING, ChangePhase.JOINT, ChangePhase.STREAMING) and not self.is_forced


class Topology(msgspec.Struct, frozen=True, dict=True, omit_defaults=True):
    """The members of the cluster and the partitions that each holds.

    A topology is immutable. A membership change creates new topologies with higher epoch numbers.

    A cluster's first topology sets none of the fields that have defaults, so its encoding is the same in every
    release.
    """

    cluster_id: str
    epoch: int
    members: tuple[Member, ...]
    replicas: int
    """The configured replication factor. The effective one, `n`, is lower if there are too few members."""
    partitions: int
    placement: Placement = ()
    """For each partition, the ids of the nodes that hold it.

    This is empty until the first membership change. Until then, rendezvous hashing assigns the partitions.
    """
    last_change: MembershipChange | None = msgspec.field(name="last_move", default=None)
    removed: tuple[RemovedMember, ...] = msgspec.field(name="former", default=())

    @cached_property
    def is_changed(self) -> bool:
        """Return True if the cluster's membership was ever changed. Protocol version 5 and schema version 5 are then
        required.
        """
        return bool(self.placement)

    @cached_property
    def change(self) -> MembershipChange | None:
        """Return the membership change in progress, or None."""
        change = self.last_change
        return None if change is None or change.phase in (ChangePhase.DONE, ChangePhase.ABORTED) else change

    @cached_property
    def n(self) -> int:
        """Return the number of replicas of each key."""
        return max(map(len, self.placement), default=min(self.replicas, len(self.members)))

    @cached_property
    def majority(self) -> int:
        """Return the size of a majority of a key's replicas."""
        return majority(self.n)

    @cached_property
    def by_node_id(self) -> dict[int, Member]:
        return {member.node_id: member for member in self.members}

    @cached_property
    def by_name(self) -> dict[str, Member]:
        return {member.name: member for member in self.members}

    @cached_property
    def voters(self) -> tuple[int, ...]:
        """Return the ids of the members that vote on the cluster's next topology.

        During a membership change, joining nodes vote only after the switch to the new replicas, and leaving nodes only
        before that switch.
        """
        return tuple(self.by_node_id) if self.change is None else self.change.voters

    @cached_property
    def leaving(self) -> frozenset[int]:
        """Return the ids of the nodes that the membership change in progress will remove from the cluster."""
        return frozenset() if self.change is None else frozenset(self.by_node_id).difference(self.change.member_ids)

    @cached_property
    def owners(self) -> Placement:
        """Return, for each partition, the ids of the replicas that hold all of its data, in the stored order."""
        if self.placement:
            return self.placement
        zones = {member.name: member.zone for member in self.members}
        sets = [replica_set(partition, zones, self.replicas) for partition in range(self.partitions)]
        return tuple(tuple(self.by_name[name].node_id for name in names) for names in sets)

    @cached_property
    def sites(self) -> dict[str, int]:
        """Return the number of replicas that each site has of every key. It is empty unless the cluster has sites."""
        lasting = [
            member for member in self.members if self.change is None or member.node_id not in self.change.joining
        ]
        if not has_sites([member.zone for member in lasting]):
            return {}
        counts = Counter(site_of(self.by_node_id[node_id].zone) for node_id in self.owners[0])
        return {site: counts[site] for site in sorted({site_of(member.zone) for member in self.members} - {""})}

    def site_of(self, name: str) -> Site:
        """Return the site of the member with this name. A node that is no member has no replicas at its site."""
        if not self.sites:
            return Site("", self.n, self.n)
        site = site_of(self.by_name[name].zone) if name in self.by_name else ""
        return Site(site, self.at_site(site).n, self.n)

    def at_site(self, site: str) -> Topology:
        """Return the part of the topology that a local quorum sees: one site's members, and their replicas."""
        if not self.sites:
            return self
        if (found := self._site_topologies.get(site)) is None:
            found = self._site_topologies[site] = self._restricted_to(site)
        return found

    @cached_property
    def _site_topologies(self) -> dict[str, Topology]:
        return {}

    def _restricted_to(self, site: str) -> Topology:
        here = {member.node_id: member for member in self.members if site_of(member.zone) == site}

        def restricted(placement: Placement) -> Placement:
            return tuple(tuple(filter(here.__contains__, node_ids)) for node_ids in placement)

        change = self.change and replace(self.change, placement=restricted(self.change.placement))
        return replace(self, members=tuple(here.values()), placement=restricted(self.owners), last_change=change)

    def local_quorums_among(self, node_ids: Collection[int], partition: int) -> set[int]:
        """Return those of the nodes that form a local quorum at a site that is gaining a replica of the partition.

        They may be the only holders of a local write, so the new replica cannot be filled without them.
        """
        found: set[int] = set()
        for site in self.sites:
            old, *new = map(set, self.at_site(site).replica_sets[partition])
            if new and new[0] - old and len(here := old.intersection(node_ids)) >= majority(len(old)):
                found |= here
        return found

    def local_write_votes(self, key: bytes, site: Site) -> VoteCounter:
        """Return the function that counts the votes of the key's replicas for a write with `w=local`."""
        here = self.at_site(site.name)
        return SiteVotes(frozenset(here.by_node_id), here.votes_of(key), site.needs_second_copy)

    @cached_property
    def _at_smaller_sites(self) -> set[int]:
        smaller = smaller_sites(self.sites)
        return {member.node_id for member in self.members if site_of(member.zone) in smaller}

    @cached_property
    def replica_sets(self) -> tuple[Placement, ...]:
        """Return, for each partition, the replica sets in which a request needs a majority.

        These are the partition's owners and, while the partition is being moved, also its future owners.
        """
        if self.change is None or self.change.phase not in (ChangePhase.JOINT, ChangePhase.STREAMING):
            return tuple((node_ids,) for node_ids in self.owners)
        pairs = zip(self.owners, self.change.placement, strict=True)
        return tuple((old,) if set(old) == set(new) else (old, new) for old, new in pairs)

    @cached_property
    def moving_partitions(self) -> tuple[int, ...]:
        """Return the partitions whose replica set is altered by the membership change in progress."""
        others = enumerate(() if self.change is None else self.change.placement)
        return tuple(partition for partition, node_ids in others if set(node_ids) != set(self.owners[partition]))

    @cached_property
    def losing(self) -> frozenset[int]:
        """Return the ids of the nodes that are in the old replica set of some partition, but not in its new one."""
        return frozenset(node_id for sets in self.replica_sets for node_id in sets[0] if node_id not in sets[-1])

    @cached_property
    def replica_ids(self) -> Placement:
        """Return, for each partition, the ids of the nodes in any of its replica sets, in the stored order."""
        return tuple(tuple(dict.fromkeys(chain(*sets))) for sets in self.replica_sets)

    @cached_property
    def shared_order(self) -> dict[tuple[int, ...], tuple[int, ...]]:
        """Map each entry of `replica_ids` to its replica set's order of preference. Future owners come last."""
        orders = shared_orders(self.owners, self._at_smaller_sites)
        return {
            node_ids: (*orders.get(frozenset(owners), ()), *node_ids[len(owners) :])
            for owners, node_ids in zip(self.owners, self.replica_ids, strict=True)
        }

    @cached_property
    def votes(self) -> tuple[VoteCounter, ...]:
        """Return, for each partition, a function that counts the votes of a set of replicas towards a quorum."""
        return tuple(
            len if len(sets) == 1 and len(sets[0]) == self.n else JointVotes(self.n, tuple(map(frozenset, sets)))
            for sets in self.replica_sets
        )

    def votes_by_partition(self, node_ids: Iterable[int]) -> list[int]:
        """Return, for each partition, how many votes these nodes have towards a quorum of its replicas."""
        present = set(node_ids)
        quorums = list(zip(self.replica_ids, self.votes, strict=True))
        counts = {(ids, votes): votes(present.intersection(ids)) for ids, votes in set(quorums)}  # Most sets repeat.
        return list(map(counts.__getitem__, quorums))

    @cached_property
    def _quorums(self) -> tuple[ReplicaQuorum, ...]:
        pairs = zip(self.replica_ids, self.votes, strict=True)
        return tuple((tuple(sorted(node_ids)), votes) for node_ids, votes in pairs)

    @cached_property
    def _has_one_quorum(self) -> bool:
        return len(set(self._quorums)) == 1

    @cached_property
    def fingerprint(self) -> int:
        """Return a 32-bit checksum that almost certainly differs between two different topologies of one epoch.

        The previous release would derive other replicas and primaries from zones with sites, so it must not agree.
        """
        return crc32(encode_topology(self), 1 if self.sites else 0)

    @cached_property
    def _names(self) -> dict[int, str]:
        everyone: list[RemovedMember | Member] = [*self.removed, *self.members]
        return {member.node_id: member.name for member in everyone}

    def peers_of(self, node_id: int) -> list[int]:
        """Return the ids of all other members."""
        return list(filter(node_id.__ne__, self.by_node_id))

    def name_of(self, node_id: int) -> str:
        """Return the name of the current or removed member with this node id."""
        return self._names.get(node_id) or f"slot {node_id}"

    def names(self, node_ids: Iterable[int]) -> tuple[str, ...]:
        """Return the sorted names of the members with these node ids."""
        return tuple(sorted(map(self._names.__getitem__, node_ids)))

    def replicas_of(self, key: bytes) -> tuple[int, ...]:
        """Return the ids of the nodes that hold the key, in the stored order. PeerHealth chooses the primary."""
        return self.replica_ids[partition_of(key, self.partitions)]

    def lasting_replicas_of(self, key: bytes) -> tuple[int, ...]:
        """Return the ids of the nodes that are in every replica set of the key."""
        sets = self.replica_sets[partition_of(key, self.partitions)]
        return sets[0] if len(sets) == 1 else tuple(node_id for node_id in sets[0] if node_id in sets[1])

    def votes_of(self, key: bytes) -> VoteCounter:
        """Return the function that counts the votes of the key's replicas."""
        return len if self.change is None else self.votes[partition_of(key, self.partitions)]

    def serves(self, epoch: int) -> bool:
        """Return True if a node with this topology accepts requests from a sender whose topology has the given epoch
        number.
        """
        return epoch == self.epoch or (self.is_changed and epoch == self.epoch - 1)

    def is_transient(self, node_id: int) -> bool:
        """Return True if the node may soon be out of the cluster, so that data that only it holds could be lost."""
        return node_id not in self.by_node_id or node_id in self.leaving or node_id not in self.voters

    def holds_partition(self, node_id: int, partition: int) -> bool:
        """Return True if the node is a replica of the partition, or was one in the previous topology that is still
        served.
        """
        if node_id in self.replica_ids[partition]:
            return True
        return self.is_ending and self.change is not None and node_id in self.change.placement[partition]

    def partitions_held_by(self, node_id: int) -> set[int]:
        return {partition for partition in range(self.partitions) if self.holds_partition(node_id, partition)}

    @property
    def is_merging(self) -> bool:
        """Return True in the first phase of a forced recovery, in which recovering replicas copy from each other."""
        return self.change is not None and self.change.is_forced and self.change.phase is ChangePhase.ADMITTING

    @property
    def is_expiring_tokens(self) -> bool:
        """Return True while a forced recovery has yet to expire the access tokens, which no node may then trust."""
        return self.is_merging and self.change is not None and EXPIRE_TOKENS_STEP in self.change.steps

    @property
    def is_ending(self) -> bool:
        """Return True if a membership change is in its last phase, in which it only waits for older requests to finish.

        The change has then either switched to the new replicas or been aborted.
        """
        return self.change is not None and self.change.phase in (ChangePhase.SWITCHED, ChangePhase.RETURNING)

    def group_by_quorum[Keyed: _HasKey](self, items: list[Keyed]) -> dict[ReplicaQuorum, list[Keyed]]:
        """Group items by the replicas of their keys, and keep their order within each group."""
        quorums = self._quorums
        if items and self._has_one_quorum:
            return {quorums[0]: items}
        groups: dict[ReplicaQuorum, list[Keyed]] = defaultdict(list)
        for item, partition in zip(items, slices_of([item.key for item in items], self.partitions), strict=True):
            groups[quorums[partition]].append(item)
        return groups


def intersects_every_majority(node_ids: Iterable[int], replicas: Collection[int]) -> bool:
    """Return True if every possible majority of `replicas` includes at least one of `node_ids`."""
    return len(set(replicas).difference(node_ids)) < majority(len(replicas))


def initial_topology(
    cluster_name: str,
    addresses: PeerAddresses,
    zones: Mapping[str, str],
    replicas: int,
    partitions: int,
    *,
    is_of_copies: bool = False,
) -> Topology:
    """Return a cluster's first topology, with epoch 1. All nodes with the same settings compute the same result.

    Node ids are assigned in the order of the names. The cluster id covers every setting on which nodes must agree
    before they may vote together.

    Args:
        cluster_name: The configured name of the cluster.
        addresses: The peer host and port of each initial member, by name.
        zones: The zone of each member, by name.
        replicas: The replication factor.
        partitions: The number of partitions.
        is_of_copies: True if the cluster runs on copies of another cluster's data directories.
    """
    if len(addresses) > NODE_IDS_MAX:
        raise ValueError(f"Too many members: {len(addresses)} were given, but node ids end at {NODE_IDS_MAX - 1}")
    numbered = enumerate(sorted(addresses))
    members = tuple(Member(name, node_id, *addresses[name], zone=zones.get(name, "")) for node_id, name in numbered)
    cluster_id = cluster_id_of(cluster_name, addresses, replicas, partitions, is_of_copies=is_of_copies)
    return Topology(cluster_id, 1, members, replicas, partitions)


def cluster_id_of(
    cluster_name: str, addresses: PeerAddresses, replicas: int, partitions: int, *, is_of_copies: bool = False
) -> str:
    """Return the cluster id, a hash of the name, members, replication factor and partition count in 32 hex digits.

    With `is_of_copies`, the cluster runs on copies of another cluster's data directories, and gets a different id even
    if all settings are equal.
    """
    listed = ",".join(f"{name}={host}:{port}" for name, (host, port) in sorted(addresses.items()))
    # The cluster id is stored and compared between nodes, so this text must stay byte for byte.
    description = f"{cluster_name}|{listed}|{replicas}|{partitions}{'|of copies' if is_of_copies else ''}"
    return sha256(description.encode()).hexdigest()[:32]


encode_topology = msgspec.msgpack.Encoder().encode
decode_topology = msgspec.msgpack.Decoder(Topology).decode
