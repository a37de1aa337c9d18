"""Pure functions that compute the sequence of topologies in a membership change, one for each epoch.

    start ──► ADMITTING ──► JOINT ──► STREAMING ──► SWITCHED ──► DONE
                  └───────────┴───────────┴───── abort ────► RETURNING ──► ABORTED

Any two consecutive epochs both require a majority of the old replicas, or both require a majority of the new ones, so
their quorums intersect. cluster/rebalancing/topology_register.py makes sure that only one successor of each topology is
chosen.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import assert_never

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
    EXPIRE_TOKENS_STEP,
    ChangePhase,
    Member,
    MembershipChange,
    Placement,
    RemovedMember,
    Topology,
    intersects_every_majority,
)
from kvstore.cluster.model.consistency import majority
from kvstore.cluster.model.keys import TOKENS_KEY
from kvstore.cluster.model.placement import rebalance_replica_sets, rebalance_sites
from kvstore.cluster.model.sites import has_sites, site_of, spread_replicas
from kvstore.storage.ballot import NODE_IDS_MAX
from kvstore.storage.keyspace import partition_of

FORCED_EPOCH_GAP = 100
"""The number of topology epochs to skip when an operator forces recovery after a majority of nodes was lost.

The lost nodes may have reached later epochs, which must not be reused. The gap is multiplied by the forcing node's id
plus one, so that two nodes never force the same epoch.
"""


class InvalidChange(ValueError):
    """A membership change cannot be applied to the current topology. The message says why, and what to do."""


def begin_change(
    topology: Topology, steps: Sequence[MembershipStep], waiting: Iterable[Member], dead: Collection[int]
) -> Topology:
    """Return the topology for the first epoch of a membership change. Raises InvalidChange.

    Args:
        topology: The current topology.
        steps: The steps that the operator has staged.
        waiting: The nodes that are asking to be admitted.
        dead: The ids of the members that are down. The change does not wait for those among them that leave.
    """
    draft = _ChangeDraft(topology, waiting)
    for step in steps:
        draft.apply(step)
    members = tuple(draft.members.values())
    if not members:
        raise InvalidChange("Cannot remove the last member: every key would be lost. Add another node first")
    sets = [
        [draft.replacements.get(name, name) for name in map(topology.name_of, node_ids)] for node_ids in topology.owners
    ]
    joining = [member for member in members if member.node_id not in topology.by_node_id]
    leaving = [member.node_id for member in topology.members if member.name not in draft.members]
    empty = {member.name for member in joining} - set(draft.replacements.values())
    change = MembershipChange(
        topology.epoch + 1,
        tuple(map(str, steps)),
        ChangePhase.ADMITTING,
        voters=topology.voters,
        members=members,
        replicas=draft.replicas,
        placement=_compute_placement(
            sets, members, draft.replicas, draft.site_counts(), empty, balance=Balance() in steps
        ),
        joining=tuple(member.node_id for member in joining),
        given_up=tuple(node_id for node_id in leaving if node_id in dead),
    )
    # A new address applies at once, because the member may be unreachable at its old one. A new zone applies only after
    # the partitions have moved.
    readdressed = (replace(draft.members.get(member.name, member), zone=member.zone) for member in topology.members)
    current = (*readdressed, *joining)
    _check_unique_addresses([member for member in current if member.node_id not in change.given_up])
    return replace(topology, epoch=change.number, members=current, placement=topology.owners, last_change=change)


def advance_change(topology: Topology, keys: int = 0, size_bytes: int = 0) -> Topology:
    """Return the topology for the next epoch of the membership change in progress.

    `keys` and `size_bytes` are the amounts of data copied to new replicas in the current epoch. They are recorded when
    the copying ends.
    """
    change = topology.change
    assert change is not None, "no membership change is in progress"
    next_epoch = replace(topology, epoch=topology.epoch + 1)
    if change.phase in (ChangePhase.ADMITTING, ChangePhase.JOINT):
        phase = ChangePhase.JOINT if change.phase is ChangePhase.ADMITTING else ChangePhase.STREAMING
        return replace(next_epoch, last_change=replace(change, phase=phase))
    if change.phase is ChangePhase.STREAMING:
        copied = replace(change, keys_copied=keys, bytes_copied=size_bytes)
        switched = replace(copied, phase=ChangePhase.SWITCHED, voters=change.member_ids, placement=topology.owners)
        return replace(next_epoch, replicas=change.replicas, placement=change.placement, last_change=switched)
    leaving = sorted(topology.leaving)
    removed = (RemovedMember(topology.name_of(node_id), node_id, node_id in change.given_up) for node_id in leaving)
    phase = ChangePhase.DONE if change.phase is ChangePhase.SWITCHED else ChangePhase.ABORTED
    moved = len(topology.moving_partitions)
    ended = replace(change, phase=phase, voters=(), members=(), placement=(), partitions=moved)
    return replace(next_epoch, members=change.members, removed=(*topology.removed, *removed), last_change=ended)


def abort_change(topology: Topology) -> Topology:
    """Return the topology that starts rolling back the membership change in progress.

    No data is lost, because every write acknowledged during the change is also on a majority of the old replicas.
    """
    change = topology.change
    assert change is not None, "no membership change is in progress"
    members = tuple(member for member in topology.members if member.node_id not in change.joining)
    returning = replace(change, phase=ChangePhase.RETURNING, members=members)
    return replace(topology, epoch=topology.epoch + 1, last_change=returning)


def surviving_replicas(topology: Topology, intact: Collection[int]) -> dict[int, tuple[int, ...]]:
    """Find the partitions that have lost a majority of their replicas, and return the remaining replicas of each.

    `intact` holds the ids of the members that still have their data.
    """
    return {
        partition: tuple(node_id for node_id in topology.replica_ids[partition] if node_id in intact)
        for partition, node_ids in enumerate(topology.owners)
        if sum(node_id in intact for node_id in node_ids) < majority(len(node_ids))
    }


def may_lose_token_writes(topology: Topology, intact: Collection[int]) -> bool:
    """Return True if a forced recovery with these intact members may lose a committed write to the token table."""
    owners = topology.owners[partition_of(TOKENS_KEY, topology.partitions)]
    return topology.is_expiring_tokens or not intersects_every_majority(intact, owners)


def force_change(
    topology: Topology,
    survivors: Collection[int],
    intact: Collection[int],
    voters: Sequence[int],
    by_node_id: int,
    *,
    keep_tokens: bool = False,
) -> Topology:
    """Return the first topology of a forced recovery, which removes a lost majority of nodes without their agreement.

    The data on the surviving nodes is treated as all the data there is.

    Args:
        topology: The current topology.
        survivors: The ids of the members that remain in the cluster.
        intact: The ids of the survivors that are known to have lost no state. The others merge what they have left.
        voters: The ids of the members that vote on the following epochs.
        by_node_id: The id of the node that forces the change.
        keep_tokens: True to leave the access tokens valid even if a revocation may be lost.
    """
    members = tuple(member for member in topology.members if member.node_id in survivors)
    recovering = set(survivors).difference(intact)
    surviving = {
        partition: (*left, *(node_id for node_id in topology.owners[partition] if node_id in recovering))
        for partition, left in surviving_replicas(topology, intact).items()
    }
    owners = [surviving.get(partition, node_ids) for partition, node_ids in enumerate(topology.owners)]
    sets = [list(map(topology.name_of, node_ids)) for node_ids in owners]
    placement = _compute_placement(sets, members, topology.replicas, {}, ())
    dead = tuple(node_id for node_id in topology.by_node_id if node_id not in survivors)
    steps = ["recover", *(str(Leave(name)) for name in topology.names(dead))]
    if may_lose_token_writes(topology, intact) and not keep_tokens:
        steps.append(EXPIRE_TOKENS_STEP)
        # The first voter drives the change, and another member may run a release that does not know this step.
        voters = sorted(voters, key=by_node_id.__ne__)
    change = MembershipChange(
        topology.epoch + FORCED_EPOCH_GAP * (by_node_id + 1),
        tuple(steps),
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
    sets: list[list[str]],
    members: Sequence[Member],
    replicas: int,
    site_counts: Mapping[str, int],
    joining: Collection[str],
    balance: bool = False,
) -> Placement:
    """Without `site_counts`, a cluster with sites spreads its replicas evenly over them."""
    zones = {member.name: member.zone for member in members}
    node_ids = {member.name: member.node_id for member in members}
    if has_sites(zones.values()):
        counts = site_counts or spread_replicas(zones.values(), replicas)
        placed = rebalance_sites(sets, zones, counts, joining=joining, balance=balance)
    else:
        placed = rebalance_replica_sets(sets, zones, replicas, joining=joining, balance=balance)
    return tuple(tuple(node_ids[name] for name in names) for names in placed)


def _check_unique_addresses(members: Iterable[Member]) -> None:
    seen: dict[str, str] = {}
    for member in members:
        if (other := seen.setdefault(member.peer.lower(), member.name)) != member.name:
            raise InvalidChange(
                f"Duplicate address: {other} and {member.name} would both be at {member.peer}. Change one of them"
            )


class _ChangeDraft:
    """Builds the member list and replication factor that result from a membership change, one step at a time."""

    def __init__(self, topology: Topology, waiting: Iterable[Member]) -> None:
        self._before: Mapping[str, Member] = topology.by_name
        self._waiting = list(waiting)
        self._last_node_id = max((*topology.by_node_id, *(removed.node_id for removed in topology.removed)))
        self.members = dict(topology.by_name)
        self.replicas = topology.replicas
        self.replacements: dict[str, str] = {}
        self._chosen_counts: Mapping[str, int] = {}
        self._kept_counts = topology.sites if topology.n == topology.replicas else {}

    def site_counts(self) -> Mapping[str, int]:
        """Return the replicas of each site, or nothing if they are to be spread. Raises InvalidChange.

        If members leave, a site gets no more replicas than it has nodes. Such a plan cannot be committed (plans.py),
        but its steps can be staged, so that the operator can still add a join.
        """
        nodes = Counter(site_of(member.zone) for member in self.members.values())
        if self._chosen_counts and nodes[""]:
            raise InvalidChange("Not every member has a site. First stage a zone such as east/rack1 for each member")
        for site, count in self._chosen_counts.items():
            if nodes[site] < count:
                raise InvalidChange(
                    f"Too few nodes: the site {site} would have {nodes[site]} for {count} replicas. Stage the join of "
                    "more nodes first, or give the site fewer replicas"
                )
        counts = self._chosen_counts or self._kept_counts
        return {site: min(count, nodes[site]) for site, count in counts.items() if count and nodes[site]}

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
                    raise InvalidChange(
                        f"{name} is not a member yet. To set its address, start it with the right --peer"
                    )
                self.members[name] = replace(self._member(name), peer_host=host, peer_port=port)
            case SetZone(name, zone):
                self.members[name] = replace(self._member(name), zone=zone)
            case SetReplicas(replicas, sites):
                self.replicas, self._chosen_counts, self._kept_counts = replicas, dict(sites), {}
            case Balance():
                pass  # It moves partitions, but changes no member.
            case _:
                assert_never(step)

    def _member(self, name: str) -> Member:
        if name in self.members:
            return self.members[name]
        if name in self._before:
            raise InvalidChange(f"{name} is already staged to leave the cluster")
        raise InvalidChange(f"Unknown node: {name} is not a member. The members are {', '.join(self._before)}")

    def _admit(self, name: str, zone: str = "") -> None:
        if name in self._before:
            raise InvalidChange(
                f"{name} is a member already. If it has lost its data directory, start it with an empty one and "
                "--join, and it recovers its data automatically. "
                f"If its address is no longer {self._before[name].peer}, also "
                f"commit `kvstore cluster address {name} HOST:PORT`"
            )
        if name in self.members:
            raise InvalidChange(f"{name} is already staged to join the cluster")
        found = [candidate for candidate in self._waiting if candidate.name == name]
        if not found:
            names = ", ".join(candidate.name for candidate in self._waiting)
            others = f" (waiting nodes: {names})" if self._waiting else ""
            raise InvalidChange(
                f"Node not found: no node called {name} is waiting to join{others}. Start it with `kvstore serve "
                f"--name {name} --join HOST:PORT`. Its /readyz shows whether it reaches the cluster"
            )
        if len(found) > 1:
            raise InvalidChange(
                f"Duplicate node name: the nodes at {' and '.join(candidate.peer for candidate in found)} are called "
                f"{name}. Stop all but one of them"
            )
        self._last_node_id += 1
        if self._last_node_id >= NODE_IDS_MAX:
            raise InvalidChange(
                f"No node ids left: a cluster can admit only {NODE_IDS_MAX} nodes over its lifetime. "
                "Export the keys into a new cluster"
            )
        self.members[name] = replace(found[0], node_id=self._last_node_id, zone=found[0].zone or zone)
