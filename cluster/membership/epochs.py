"""Which topology follows which. Pure: that only one of them does is for cluster/rebalancing/topology_register.py to see
to.

    begun ──► ADMITTING ──► JOINT ──► STREAMING ──► SWITCHED ──► DONE
                  └───────────┴───────────┴──turned back──► RETURNING ──► ABORTED

Of any two that follow one another, one needs the old majority or the new one, and so does the other.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence

from msgspec.structs import replace

from kvstore.cluster.membership.steps import Address, Balance, Join, Leave, Replace, Replicas, Step, Zone
from kvstore.cluster.membership.topology import Former, Member, Move, Phase, Placement, Topology
from kvstore.cluster.model.consistency import majority
from kvstore.cluster.model.placement import rearranged
from kvstore.storage.ballot import NODE_IDS_MAX

FORCED_EPOCHS = 100
"""Are left out where a lost majority is given up: it may have been further than the survivors know. Times the slot of
who does it, so that no two arrive at one epoch."""


class Impossible(ValueError):
    """These steps can't be taken from this topology; says why, and what to do."""


def begun(topology: Topology, steps: Sequence[Step], waiting: Iterable[Member], dead: Collection[int]) -> Topology:
    """The first epoch of a change. waiting: the nodes that ask to be admitted. Raises Impossible."""
    draft = _Draft(topology, waiting)
    for step in steps:
        draft.take(step)
    members = tuple(draft.members.values())
    if not members:
        raise Impossible("no member would be left, and the last copy of every key would go; let another one join first")
    sets = [[draft.heirs.get(name, name) for name in map(topology.name_of, node_ids)] for node_ids in topology.homes]
    joining = [member for member in members if member.node_id not in topology.by_node_id]
    empty = {member.name for member in joining} - set(draft.heirs.values())
    move = Move(
        topology.epoch + 1,
        tuple(map(str, steps)),
        Phase.ADMITTING,
        electorate=topology.electorate,
        members=members,
        replicas=draft.replicas,
        placement=_placed(sets, members, draft.replicas, empty, balance=Balance() in steps),
        joining=tuple(member.node_id for member in joining),
        given_up=tuple(
            one.node_id for one in topology.members if one.node_id in dead and one.name not in draft.members
        ),
    )
    # Addresses hold at once, for a member may be reached nowhere else. Zones hold when the partitions have moved.
    now = (*(replace(draft.members.get(one.name, one), zone=one.zone) for one in topology.members), *joining)
    _refuse_shared_addresses([member for member in now if member.node_id not in move.given_up])
    return replace(topology, epoch=move.number, members=now, placement=topology.homes, last_move=move)


def advanced(topology: Topology, keys: int = 0, size: int = 0) -> Topology:
    """The next epoch of the change that is under way. keys, size: what was copied in this one, the latter in bytes."""
    move = topology.move
    assert move is not None, "nothing is under way"
    following = replace(topology, epoch=topology.epoch + 1)
    if move.phase in (Phase.ADMITTING, Phase.JOINT):
        phase = Phase.JOINT if move.phase is Phase.ADMITTING else Phase.STREAMING
        return replace(following, last_move=replace(move, phase=phase))
    if move.phase is Phase.STREAMING:
        staying = tuple(member.node_id for member in move.members)
        switched = replace(
            move,
            phase=Phase.SWITCHED,
            electorate=staying,
            placement=topology.homes,
            keys_copied=keys,
            bytes_copied=size,
        )
        return replace(following, replicas=move.replicas, placement=move.placement, last_move=switched)
    gone = (
        Former(topology.name_of(node_id), node_id, node_id in move.given_up) for node_id in sorted(topology.leaving)
    )
    phase = Phase.DONE if move.phase is Phase.SWITCHED else Phase.ABORTED
    ended = replace(move, phase=phase, electorate=(), members=(), placement=(), partitions=len(topology.moving))
    return replace(following, members=move.members, former=(*topology.former, *gone), last_move=ended)


def turned_back(topology: Topology) -> Topology:
    """The next epoch of a change that is aborted: all that was acknowledged meanwhile is on the old replicas, too."""
    move = topology.move
    assert move is not None, "nothing is under way"
    members = tuple(member for member in topology.members if member.node_id not in move.joining)
    return replace(topology, epoch=topology.epoch + 1, last_move=replace(move, phase=Phase.RETURNING, members=members))


def remains(topology: Topology, whole: Collection[int]) -> dict[int, tuple[int, ...]]:
    """Of the partitions that have no majority among these members: which of them hold anything of each."""
    return {
        partition: tuple(node_id for node_id in topology.replica_ids[partition] if node_id in whole)
        for partition, node_ids in enumerate(topology.homes)
        if sum(node_id in whole for node_id in node_ids) < majority(len(node_ids))
    }


def forced(
    topology: Topology, survivors: Collection[int], whole: Collection[int], electorate: Sequence[int], by: int
) -> Topology:
    """The first epoch of a change that nobody has voted for: what is left of a lost majority counts as all there is.

    whole: those survivors that have not lost their memory. by: the slot of who does it.
    """
    members = tuple(member for member in topology.members if member.node_id in survivors)
    left = remains(topology, whole)
    homes = [left.get(partition, node_ids) for partition, node_ids in enumerate(topology.homes)]
    placement = _placed([list(map(topology.name_of, node_ids)) for node_ids in homes], members, topology.replicas, ())
    dead = tuple(node_id for node_id in topology.by_node_id if node_id not in survivors)
    move = Move(
        topology.epoch + FORCED_EPOCHS * (by + 1),
        ("recover", *(str(Leave(name)) for name in topology.names(dead))),
        Phase.ADMITTING,
        electorate=tuple(electorate),
        members=members,
        replicas=topology.replicas,
        placement=placement,
        given_up=dead,
        is_forced=True,
    )
    now = tuple(old or new for old, new in zip(homes, placement, strict=True))
    return replace(topology, epoch=move.number, placement=now, last_move=move)


def _placed(
    sets: list[list[str]], members: Sequence[Member], replicas: int, joining: Collection[str], balance: bool = False
) -> Placement:
    zones = {one.name: one.zone for one in members}
    node_ids = {one.name: one.node_id for one in members}
    placed = rearranged(sets, zones, replicas, joining=joining, balance=balance)
    return tuple(tuple(node_ids[name] for name in names) for names in placed)


def _refuse_shared_addresses(members: Iterable[Member]) -> None:
    seen: dict[str, str] = {}
    for member in members:
        if (other := seen.setdefault(member.peer.lower(), member.name)) != member.name:
            raise Impossible(f"{other} and {member.name} would both be at {member.peer}; give each an address")


class _Draft:
    """The members as they will be, step by step."""

    def __init__(self, topology: Topology, waiting: Iterable[Member]) -> None:
        self._before: Mapping[str, Member] = topology.by_name
        self._waiting = list(waiting)
        self._last_slot = max((*topology.by_node_id, *(former.node_id for former in topology.former)))
        self.members = dict(topology.by_name)
        self.replicas = topology.replicas
        self.heirs: dict[str, str] = {}

    def take(self, step: Step) -> None:
        match step:
            case Join(name):
                self._admit(name)
            case Leave(name):
                del self.members[self._member(name).name]
            case Replace(old, new):
                self._admit(new, self._member(old).zone)
                self.heirs[old] = new
                del self.members[old]
            case Address(name, host, port):
                if self._member(name).name not in self._before:
                    raise Impossible(f"{name} is no member yet; start it with the --peer that it shall have")
                self.members[name] = replace(self._member(name), peer_host=host, peer_port=port)
            case Zone(name, zone):
                self.members[name] = replace(self._member(name), zone=zone)
            case Replicas(replicas):
                self.replicas = replicas

    def _member(self, name: str) -> Member:
        if name in self.members:
            return self.members[name]
        if name in self._before:
            raise Impossible(f"{name} leaves by a step that is staged")
        raise Impossible(f"{name} is no member; the members are {', '.join(self._before)}")

    def _admit(self, name: str, zone: str = "") -> None:
        if name in self._before:
            raise Impossible(
                f"{name} is a member already. If it has lost its folder, start it with an empty one and --join: it "
                f"learns all anew by itself. If it is at another address than {self._before[name].peer} now, also "
                f"commit `kvstore cluster address {name} HOST:PORT`"
            )
        if name in self.members:
            raise Impossible(f"{name} joins by a step that is staged")
        found = [one for one in self._waiting if one.name == name]
        if not found:
            others = f" (those that do: {', '.join(one.name for one in self._waiting)})" if self._waiting else ""
            raise Impossible(
                f"no node called {name} waits to be admitted{others}; start it with `kvstore serve --name {name} "
                "--join HOST:PORT`, and its /readyz says whether it gets through"
            )
        if len(found) > 1:
            raise Impossible(f"nodes at {' and '.join(one.peer for one in found)} are called {name}; stop all but one")
        self._last_slot += 1
        if self._last_slot >= NODE_IDS_MAX:
            raise Impossible(f"a cluster admits {NODE_IDS_MAX} nodes in all its life; export its keys into a new one")
        self.members[name] = replace(found[0], node_id=self._last_slot, zone=found[0].zone or zone)
