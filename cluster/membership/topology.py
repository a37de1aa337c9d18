"""The topology: members, replication factor, partitions, and the epoch that numbers it.

Everything that depends on who is a member is worked out once, here, when a topology is made. A request runs under
one topology from its beginning to its end, and replicas serve it for one epoch longer: so any two epochs that follow
one another have quorums that meet, and no request notices the step from the one to the other.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from enum import StrEnum
from functools import cached_property
from hashlib import sha256
from zlib import crc32

import msgspec

from kvstore.cluster.model.consistency import majority
from kvstore.cluster.model.placement import replica_set
from kvstore.cluster.protocol.quorum import JointVotes, VoteCounter
from kvstore.storage.ballot import NODE_IDS_MAX
from kvstore.storage.keyspace import partition_of, slices_of


class Member(msgspec.Struct, frozen=True):
    """One node of the cluster. The peer address is where other nodes reach it."""

    name: str
    node_id: int = msgspec.field(name="slot")
    peer_host: str
    peer_port: int
    zone: str = ""

    @property
    def peer(self) -> str:
        """HOST:PORT."""
        return f"[{self.peer_host}]:{self.peer_port}" if ":" in self.peer_host else f"{self.peer_host}:{self.peer_port}"


class RemovedMember(msgspec.Struct, frozen=True):
    """A node that was a member. Its name may be given again, its slot never."""

    name: str
    node_id: int = msgspec.field(name="slot")
    is_given_up: bool
    """It was dead, and has handed on nothing."""


Placement = tuple[tuple[int, ...], ...]
"""The slots that hold each partition, in order of preference."""
ReplicaQuorum = tuple[tuple[int, ...], VoteCounter]
"""Slots in ascending order, for whom they prefer is one to those who vote; and what they are counted with."""


class ChangePhase(StrEnum):
    """The epochs of a change, one each."""

    ADMITTING = "admitting"
    """Those who join are members, and hold nothing yet."""
    JOINT = "joint"
    """Requests need both majorities. Those from before, which need the old one alone, are still served."""
    STREAMING = "streaming"
    """They are not any more: what a majority of the old replicas holds now is all that the new ones may lack."""
    SWITCHED = "switched"
    """The last step is taken: the new replicas alone count. The old ones still serve requests from before."""
    DONE = "done"
    RETURNING = "returning"
    """In place of the last step: the old replicas alone count again, and those who were to join leave."""
    ABORTED = "aborted"


class MembershipChange(msgspec.Struct, frozen=True, omit_defaults=True):
    """A change of the members that was committed."""

    number: int
    """Its first epoch."""
    steps: tuple[str, ...]
    phase: ChangePhase
    voters: tuple[int, ...] = msgspec.field(name="electorate", default=())
    """See Topology.electorate."""
    members: tuple[Member, ...] = ()
    """As they will be."""
    replicas: int = 0
    placement: Placement = ()
    """The other one: as it will be, and after the last step as it was."""
    joining: tuple[int, ...] = ()
    given_up: tuple[int, ...] = ()
    """Those who leave and were dead when it was committed: nobody waits for them."""
    is_forced: bool = False
    """A lost majority is given up: there is no way back."""
    partitions: int = 0
    keys_copied: int = 0
    bytes_copied: int = 0
    """What it has moved, for people to look at afterwards."""

    @property
    def may_abort(self) -> bool:
        """Whether the last step is still to be taken, and there is something to go back to."""
        return self.phase in (ChangePhase.ADMITTING, ChangePhase.JOINT, ChangePhase.STREAMING) and not self.is_forced


class Topology(msgspec.Struct, frozen=True, dict=True, omit_defaults=True):
    """Who is in the cluster and who holds what. Immutable; a change makes a new one with the next epoch.

    The first one has none of the fields with defaults, and is byte for byte what nodes of protocol 4 know.
    """

    cluster_id: str
    epoch: int
    members: tuple[Member, ...]
    replicas: int
    """The replication factor that was asked for; `n` is what the members allow."""
    partitions: int
    placement: Placement = ()
    """Empty where it is that of rendezvous hashing, as it is at first."""
    last_change: MembershipChange | None = msgspec.field(name="last_move", default=None)
    removed: tuple[RemovedMember, ...] = msgspec.field(name="former", default=())

    @property
    def is_changed(self) -> bool:
        """Whether a change was ever committed: from then on nodes and folders are of version 5."""
        return bool(self.placement)

    @cached_property
    def change(self) -> MembershipChange | None:
        """The change that is under way."""
        change = self.last_change
        return None if change is None or change.phase in (ChangePhase.DONE, ChangePhase.ABORTED) else change

    @cached_property
    def n(self) -> int:
        """Replicas of each key."""
        return max(map(len, self.placement), default=min(self.replicas, len(self.members)))

    @cached_property
    def majority(self) -> int:
        """Replicas of which any two groups share one."""
        return majority(self.n)

    @cached_property
    def by_node_id(self) -> dict[int, Member]:
        """Members by slot."""
        return {member.node_id: member for member in self.members}

    @cached_property
    def by_name(self) -> dict[str, Member]:
        """Members by name."""
        return {member.name: member for member in self.members}

    @cached_property
    def voters(self) -> tuple[int, ...]:
        """Who decides the next epoch: the members, less those who may still be sent back or have nothing left."""
        return tuple(self.by_node_id) if self.change is None else self.change.voters

    @cached_property
    def leaving(self) -> frozenset[int]:
        """Who will be no member once the change has ended."""
        staying = self.members if self.change is None else self.change.members
        return frozenset(self.by_node_id) - {member.node_id for member in staying}

    @cached_property
    def owners(self) -> Placement:
        """The replicas that have all of each partition."""
        if self.placement:
            return self.placement
        zones = {member.name: member.zone for member in self.members}
        sets = [replica_set(partition, zones, self.replicas) for partition in range(self.partitions)]
        return tuple(tuple(self.by_name[name].node_id for name in names) for names in sets)

    @cached_property
    def replica_sets(self) -> tuple[Placement, ...]:
        """Of each partition the replica sets in which a vote has to be won: its homes, and while it moves the next."""
        if self.change is None or self.change.phase not in (ChangePhase.JOINT, ChangePhase.STREAMING):
            return tuple((node_ids,) for node_ids in self.owners)
        pairs = zip(self.owners, self.change.placement, strict=True)
        return tuple((old,) if set(old) == set(new) else (old, new) for old, new in pairs)

    @cached_property
    def moving_partitions(self) -> tuple[int, ...]:
        """The partitions that the change gives another replica set."""
        others = () if self.change is None else self.change.placement
        return tuple(
            partition for partition, node_ids in enumerate(others) if set(node_ids) != set(self.owners[partition])
        )

    @cached_property
    def replica_ids(self) -> Placement:
        """Who is asked about each partition, in order of preference: all of its sets."""
        return tuple(
            tuple(dict.fromkeys(node_id for node_ids in sets for node_id in node_ids)) for sets in self.replica_sets
        )

    @cached_property
    def votes(self) -> tuple[VoteCounter, ...]:
        """What the replicas of each partition are counted with."""
        return tuple(
            len if len(sets) == 1 and len(sets[0]) == self.n else JointVotes(self.n, tuple(map(frozenset, sets)))
            for sets in self.replica_sets
        )

    @cached_property
    def _quorums(self) -> tuple[ReplicaQuorum, ...]:
        return tuple(
            (tuple(sorted(node_ids)), votes) for node_ids, votes in zip(self.replica_ids, self.votes, strict=True)
        )

    @cached_property
    def fingerprint(self) -> int:
        """32 bits that differ, all but surely, where anything in two topologies of one epoch differs."""
        return crc32(encode_topology(self))

    @cached_property
    def _names(self) -> dict[int, str]:
        return {member.node_id: member.name for member in self.removed} | {
            member.node_id: member.name for member in self.members
        }

    def name_of(self, node_id: int) -> str:
        """The name of who is, or was, in that slot."""
        return self._names.get(node_id) or f"slot {node_id}"

    def names(self, node_ids: Iterable[int]) -> tuple[str, ...]:
        """The names of the members in these slots, in order."""
        return tuple(sorted(map(self._names.__getitem__, node_ids)))

    def replicas_of(self, key: bytes) -> tuple[int, ...]:
        """The slots that hold the key, in order of preference."""
        return self.replica_ids[partition_of(key, self.partitions)]

    def votes_of(self, key: bytes) -> VoteCounter:
        """What the replicas of the key are counted with."""
        return len if self.change is None else self.votes[partition_of(key, self.partitions)]

    def serves(self, epoch: int) -> bool:
        """Whether a request that runs under that epoch is served."""
        return epoch == self.epoch or (self.is_changed and epoch == self.epoch - 1)

    def is_transient(self, node_id: int) -> bool:
        """Whether that node may be gone soon, and nobody would wait for what it alone has."""
        return node_id not in self.by_node_id or node_id in self.leaving or node_id not in self.voters

    def holds_partition(self, node_id: int, partition: int) -> bool:
        """Whether that node may be asked about the partition by a request that is served."""
        if node_id in self.replica_ids[partition]:
            return True
        return self.is_ending and self.change is not None and node_id in self.change.placement[partition]

    @property
    def is_ending(self) -> bool:
        """Whether the change is decided, one way or the other, and only what was begun before has still to end."""
        return self.change is not None and self.change.phase in (ChangePhase.SWITCHED, ChangePhase.RETURNING)

    def replicas_of_each(self, keys: Iterable[bytes]) -> list[tuple[int, ...]]:
        """replicas_of() for each of these keys."""
        replica_ids = self.replica_ids
        return [replica_ids[partition] for partition in slices_of(keys, self.partitions)]

    def quorum_of_each(self, keys: Iterable[bytes]) -> list[ReplicaQuorum]:
        """Who votes on each of these keys."""
        quorums = self._quorums
        return [quorums[partition] for partition in slices_of(keys, self.partitions)]


def initial_topology(
    cluster_name: str,
    addresses: Mapping[str, tuple[str, int]],
    zones: Mapping[str, str],
    replicas: int,
    partitions: int,
    *,
    is_of_copies: bool = False,
) -> Topology:
    """The first topology, epoch 1, the same on every node that is given the same members.

    addresses: name -> peer host and port of every first member; zones: name -> zone. Slots follow the names'
    order. The cluster's id covers all that nodes must agree on before they may vote together; is_of_copies: see
    cluster_id_of().
    """
    if len(addresses) > NODE_IDS_MAX:
        raise ValueError(f"{len(addresses)} members, but slots end at {NODE_IDS_MAX - 1}")
    members = tuple(
        Member(name, node_id, *addresses[name], zone=zones.get(name, ""))
        for node_id, name in enumerate(sorted(addresses))
    )
    cluster_id = cluster_id_of(cluster_name, addresses, replicas, partitions, is_of_copies=is_of_copies)
    return Topology(cluster_id, 1, members, replicas, partitions)


def cluster_id_of(
    cluster_name: str,
    addresses: Mapping[str, tuple[str, int]],
    replicas: int,
    partitions: int,
    *,
    is_of_copies: bool = False,
) -> str:
    """32 hexadecimal digits that differ when name, members, replication factor or partitions differ.

    is_of_copies: it is made of copies of another cluster's folders, so it is not that one, though all else were equal.
    """
    listed = ",".join(f"{name}={host}:{port}" for name, (host, port) in sorted(addresses.items()))
    description = f"{cluster_name}|{listed}|{replicas}|{partitions}{'|of copies' if is_of_copies else ''}"
    return sha256(description.encode()).hexdigest()[:32]


encode_topology = msgspec.msgpack.Encoder().encode
decode_topology = msgspec.msgpack.Decoder(Topology).decode
