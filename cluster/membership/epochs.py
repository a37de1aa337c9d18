"""Which topology follows which. Pure: that only one of them does is for cluster/rebalancing/topology_register.py to see
to.

    begun ──► ADMITTING ──► JOINT ──► STREAMING ──► SWITCHED ──► DONE
                  └───────────┴───────────┴──turned back──► RETURNING ──► ABORTED

Of any two that follow one another, one needs the old majority or the new one, and so does the other.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence

from msgspec.structs import replace

from kvstore.cluster.membership.steps import (
    Balance,
    Join,
    Leave,
    MembershipStep,
    Replace,
    SetAddress,
    SetReplicas,
    SetZone,
)
from kvstore.cluster.membership.topology import (
    ChangePhase,
    Member,
    MembershipChange,
    Placement,
    RemovedMember,
    Topology,
)
from kvstore.cluster.model.consistency import majority
from kvstore.cluster.model.placement import rebalance_replica_sets
from kvstore.storage.ballot import NODE_IDS_MAX

FORCED_EPOCH_GAP = 100
"""Are left out where a lost majority is given up: it may have been further than the survivors know. Times the slot of
who does it, so that no two arrive at one epoch."""


class InvalidChange(ValueError):
    """These steps can't be taken from this topology; says why, and what to do."""


def begin_change(
    topology: Topology, steps: Sequence[MembershipStep], waiting: Iterable[Member], dead: Collection[int]
) -> Topology:
    """The first epoch of a change. waiting: the nodes that ask to be admitted. Raises Impossible."""
    draft = _ChangeDraft(topology, waiting)
    for step in steps:
        draft.apply(step)
    members = tuple(draft.members.values())
    if not members:
        raise InvalidChange(
            "no member would be left, and the last copy of every key would go; let another one join first"
        )
    sets = [
        [draft.replacements.get(name, name) for name in map(topology.name_of, node_ids)] for node_ids in topology.owners
    ]
    joining = [member for member in members if member.node_id not in topology.by_node_id]
    empty = {member.name for member in joining} - set(draft.replacements.values())
    change = MembershipChange(
        topology.epoch + 1,
        tuple(map(str, steps)),
        ChangePhase.ADMITTING,
        voters=topology.voters,
        members=members,
        replicas=draft.replicas,
        placement=_compute_placement(sets, members, draft.replicas, empty, balance=Balance() in steps),
        joining=tuple(member.node_id for member in joining),
        given_up=tuple(
            member.node_id for member in topology.members if member.node_id in dead and member.name not in draft.members
        ),
    )
    # Addresses hold at once, for a member may be reached nowhere else. Zones hold when the partitions have moved.
    current_members = (
        *(replace(draft.members.get(member.name, member), zone=member.zone) for member in topology.members),
        *joining,
    )
    _check_unique_addresses([member for member in current_members if member.node_id not in change.given_up])
    return replace(
        topology, epoch=change.number, members=current_members, placement=topology.owners, last_change=change
    )


def advance_change(topology: Topology, keys: int = 0, size_bytes: int = 0) -> Topology:
    """The next epoch of the change that is under way. keys, size: what was copied in this one, the latter in bytes."""
    change = topology.change
    assert change is not None, "nothing is under way"
    next_epoch = replace(topology, epoch=topology.epoch + 1)
    if change.phase in (ChangePhase.ADMITTING, ChangePhase.JOINT):
        phase = ChangePhase.JOINT if change.phase is ChangePhase.ADMITTING else ChangePhase.STREAMING
        return replace(next_epoch, last_change=replace(change, phase=phase))
    if change.phase is ChangePhase.STREAMING:
        staying = tuple(member.node_id for member in change.members)
        switched = replace(
            change,
            phase=ChangePhase.SWITCHED,
            voters=staying,
            placement=topology.owners,
            keys_copied=keys,
            bytes_copied=size_bytes,
        )
        return replace(next_epoch, replicas=change.replicas, placement=change.placement, last_change=switched)
    removed = (
        RemovedMember(topology.name_of(node_id), node_id, node_id in change.given_up)
        for node_id in sorted(topology.leaving)
    )
    phase = ChangePhase.DONE if change.phase is ChangePhase.SWITCHED else ChangePhase.ABORTED
    ended = replace(
        change, phase=phase, voters=(), members=(), placement=(), partitions=len(topology.moving_partitions)
    )
    return replace(next_epoch, members=change.members, removed=(*topology.removed, *removed), last_change=ended)


def abort_change(topology: Topology) -> Topology:
    """The next epoch of a change that is aborted: all that was acknowledged meanwhile is on the old replicas, too."""
    change = topology.change
    assert change is not None, "nothing is under way"
    members = tuple(member for member in topology.members if member.node_id not in change.joining)
    return replace(
        topology, epoch=topology.epoch + 1, last_change=replace(change, phase=ChangePhase.RETURNING, members=members)
    )


def surviving_replicas(topology: Topology, intact: Collection[int]) -> dict[int, tuple[int, ...]]:
    """Of the partitions that have no majority among these members: which of them hold anything of each."""
    return {
        partition: tuple(node_id for node_id in topology.replica_ids[partition] if node_id in intact)
        for partition, node_ids in enumerate(topology.owners)
        if sum(node_id in intact for node_id in node_ids) < majority(len(node_ids))
    }


def force_change(
    topology: Topology, survivors: Collection[int], intact: Collection[int], voters: Sequence[int], by_node_id: int
) -> Topology:
    """The first epoch of a change that nobody has voted for: what is left of a lost majority counts as all there is.

    whole: those survivors that have not lost their memory. by: the slot of who does it.
    """
    members = tuple(member for member in topology.members if member.node_id in survivors)
    surviving = surviving_replicas(topology, intact)
    owners = [surviving.get(partition, node_ids) for partition, node_ids in enumerate(topology.owners)]
    placement = _compute_placement(
        [list(map(topology.name_of, node_ids)) for node_ids in owners], members, topology.replicas, ()
    )
    dead = tuple(node_id for node_id in topology.by_node_id if node_id not in survivors)
    change = MembershipChange(
        topology.epoch + FORCED_EPOCH_GAP * (by_node_id + 1),
        ("recover", *(str(Leave(name)) for name in topology.names(dead))),
        ChangePhase.ADMITTING,
        voters=tuple(voters),
        members=members,
        replicas=topology.replicas,
        placement=placement,
        given_up=dead,
        is_forced=True,
    )
    current_placement = tuple(old or new for old, new in zip(owners, placement, strict=True))
    return replace(topology, epoch=change.number, placement=current_placement, last_change=change)


def _compute_placement(
    sets: list[list[str]], members: Sequence[Member], replicas: int, joining: Collection[str], balance: bool = False
) -> Placement:
    zones = {member.name: member.zone for member in members}
    node_ids = {member.name: member.node_id for member in members}
    placed = rebalance_replica_sets(sets, zones, replicas, joining=joining, balance=balance)
    return tuple(tuple(node_ids[name] for name in names) for names in placed)


def _check_unique_addresses(members: Iterable[Member]) -> None:
    seen: dict[str, str] = {}
    for member in members:
        if (other := seen.setdefault(member.peer.lower(), member.name)) != member.name:
            raise InvalidChange(f"{other} and {member.name} would both be at {member.peer}; give each an address")


class _ChangeDraft:
    """The members as they will be, step by step."""

    def __init__(self, topology: Topology, waiting: Iterable[Member]) -> None:
        self._before: Mapping[str, Member] = topology.by_name
        self._waiting = list(waiting)
        self._last_node_id = max((*topology.by_node_id, *(removed.node_id for removed in topology.removed)))
        self.members = dict(topology.by_name)
        self.replicas = topology.replicas
        self.replacements: dict[str, str] = {}

    def apply(self, step: MembershipStep) -> None:
        match step:
            case Join(name):
                self._admit(name)
            case Leave(name):
                del self.members[self._member(name).name]
            case Replace(old, new):
                self._admit(new, self._member(old).zone)
                self.replacements[old] = new
                del self.members[old]
            case SetAddress(name, host, port):
                if self._member(name).name not in self._before:
                    raise InvalidChange(f"{name} is no member yet; start it with the --peer that it shall have")
                self.members[name] = replace(self._member(name), peer_host=host, peer_port=port)
            case SetZone(name, zone):
                self.members[name] = replace(self._member(name), zone=zone)
            case SetReplicas(replicas):
                self.replicas = replicas

    def _member(self, name: str) -> Member:
        if name in self.members:
            return self.members[name]
        if name in self._before:
            raise InvalidChange(f"{name} leaves by a step that is staged")
        raise InvalidChange(f"{name} is no member; the members are {', '.join(self._before)}")

    def _admit(self, name: str, zone: str = "") -> None:
        if name in self._before:
            raise InvalidChange(
                f"{name} is a member already. If it has lost its folder, start it with an empty one and --join: it "
                f"learns all anew by itself. If it is at another address than {self._before[name].peer} now, also "
                f"commit `kvstore cluster address {name} HOST:PORT`"
            )
        if name in self.members:
            raise InvalidChange(f"{name} joins by a step that is staged")
        found = [candidate for candidate in self._waiting if candidate.name == name]
        if not found:
            others = (
                f" (those that do: {', '.join(candidate.name for candidate in self._waiting)})" if self._waiting else ""
            )
            raise InvalidChange(
                f"no node called {name} waits to be admitted{others}; start it with `kvstore serve --name {name} "
                "--join HOST:PORT`, and its /readyz says whether it gets through"
            )
        if len(found) > 1:
            raise InvalidChange(
                f"nodes at {' and '.join(candidate.peer for candidate in found)} are called {name}; stop all but one"
            )
        self._last_node_id += 1
        if self._last_node_id >= NODE_IDS_MAX:
            raise InvalidChange(
                f"a cluster admits {NODE_IDS_MAX} nodes in all its life; export its keys into a new one"
            )
        self.members[name] = replace(found[0], node_id=self._last_node_id, zone=found[0].zone or zone)
