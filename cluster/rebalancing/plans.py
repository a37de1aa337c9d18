"""Plans: what a change would do, and what is at risk, for a person to look at before it is committed. Pure."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping
from hashlib import sha256
from itertools import zip_longest

from kvstore.cluster.membership.epochs import surviving_replicas
from kvstore.cluster.membership.topology import MembershipChange, Topology
from kvstore.cluster.model.consistency import majority
from kvstore.cluster.model.keys import TOKENS_KEY
from kvstore.cluster.protocol.rebalancing_messages import MeasurePartitionReply
from kvstore.cluster.rebalancing.outcomes import ChangePlan, DataLoss, MemberShare, Transfer
from kvstore.storage.keyspace import partition_of


def short_id(*values: object) -> str:
    """Twelve hexadecimal digits that differ where anything of this does."""
    return sha256(repr(values).encode()).hexdigest()[:12]


def build_plan(
    before: Topology, first: Topology, down: Collection[int], sizes: Mapping[int, MeasurePartitionReply]
) -> ChangePlan:
    """begun: the change's first epoch. dead: the members that don't answer. weights: of the partitions that move."""
    change = first.change
    assert change is not None
    transfers = tuple(_transfers(first, change, sizes))
    copied = [transfer for transfer in transfers if transfer.target is not None]
    spare = min(_spare_replicas(node_ids, down) for node_ids in (*first.owners, *change.placement))
    return ChangePlan(
        short_id(before.epoch, change.steps, change.given_up),
        before.epoch,
        change.steps,
        n_before=before.n,
        n_after=len(change.placement[0]),
        members=tuple(_shares(first, change, down)),
        transfers=transfers,
        partitions=len(first.moving_partitions),
        keys=sum(transfer.keys for transfer in copied),
        bytes=sum(transfer.bytes for transfer in copied),
        may_fail=max(spare, 0),
        warnings=(*_member_warnings(before, first, change, down), *_replication_warnings(before, change)),
        refusals=tuple(_refusals(first, change, down)),
    )


def _spare_replicas(node_ids: Collection[int], down: Collection[int]) -> int:
    """How many of these are alive beyond their majority."""
    return sum(node_id not in down for node_id in node_ids) - majority(len(node_ids))


def _shares(first: Topology, change: MembershipChange, down: Collection[int]) -> Iterator[MemberShare]:
    before, after = (
        Counter(node_id for node_ids in sets for node_id in node_ids) for sets in (first.owners, change.placement)
    )
    for node_id, member in (first.by_node_id | {member.node_id: member for member in change.members}).items():
        yield MemberShare(
            member.name,
            member.zone,
            "joins" if node_id in change.joining else "leaves" if node_id in first.leaving else "stays",
            node_id not in down,
            before[node_id],
            after[node_id],
        )


def _transfers(
    first: Topology, change: MembershipChange, sizes: Mapping[int, MeasurePartitionReply]
) -> Iterator[Transfer]:
    routes: defaultdict[tuple[str, str], list[int]] = defaultdict(list)
    for partition in first.moving_partitions:
        old = set(first.owners[partition])
        new = set(change.placement[partition])
        for route in zip_longest(first.names(old - new), first.names(new - old), fillvalue=""):
            routes[route].append(partition)
    for (source, target), partitions in sorted(routes.items()):
        known = [sizes[partition] for partition in partitions if partition in sizes]
        keys = sum(measured.keys for measured in known)
        size = sum(measured.bytes for measured in known)
        yield Transfer(source or None, target or None, tuple(partitions), keys, size)


def _refusals(first: Topology, change: MembershipChange, down: Collection[int]) -> Iterator[str]:
    def absent(sets: list[tuple[int, ...]]) -> str:
        return ", ".join(first.names({node_id for node_ids in sets for node_id in node_ids if node_id in down}))

    if lost := [
        first.owners[partition]
        for partition in first.moving_partitions
        if _spare_replicas(first.owners[partition], down) < 0
    ]:
        yield (
            f"{len(lost)} partitions that would move have no majority without {absent(lost)}, where the last copy of "
            "acknowledged writes may be; bring back who is away, or see `kvstore cluster recover`"
        )
    future_sets = [
        *(change.placement[partition] for partition in first.moving_partitions),
        tuple(member.node_id for member in change.members),
    ]
    if short := [node_ids for node_ids in future_sets if _spare_replicas(node_ids, down) < 0]:
        yield f"there would be no majority without {absent(short)}; bring back who is away, or stage that it leaves"


def _member_warnings(
    before: Topology, first: Topology, change: MembershipChange, down: Collection[int]
) -> Iterator[str]:
    for name in first.names(change.given_up):
        yield (
            f"{name} does not answer, and is given up for dead: weak and eventual writes that it alone has "
            "acknowledged, and had not handed on, are lost. Strong writes are not"
        )
    touched = {
        node_id
        for partition in first.moving_partitions
        for node_id in set(first.owners[partition]) ^ set(change.placement[partition])
    }
    for name in first.names(touched.intersection(down).difference(change.given_up)):
        yield f"{name} does not answer, and gains or gives up partitions: the change waits until it is back"
    for member in before.members:
        if (peer := first.by_node_id[member.node_id].peer) != member.peer:
            yield f"{member.name} is called at {peer} from the commit on, also after an abort: give it that --peer"


def _replication_warnings(before: Topology, change: MembershipChange) -> Iterator[str]:
    n = len(change.placement[0])
    zones = {member.node_id: member.zone for member in change.members}
    if n < change.replicas:
        yield f"{change.replicas} replicas are asked for, and there will be members for {n}; N rises when more join"
    if n < before.n:
        yield f"requests that ask for more than r={n} or w={n} will be refused"
    if n < 3:
        yield f"with N={n}, strong requests fail while {'the' if n == 1 else 'either'} replica of their key is away"
    if any(zones.values()):
        if without := [member.name for member in change.members if not member.zone]:
            yield f"no zone is named for {', '.join(without)}, which counts as one more; see `kvstore cluster zone`"
        counts = [Counter(map(zones.__getitem__, node_ids)) for node_ids in change.placement]
        if n >= 3 and any(n - max(count.values()) < majority(n) for count in counts):
            yield "there are too few zones: when one of them fails, some partitions have no majority"


def assess_data_loss(before: Topology, forced: Topology, intact: Collection[int]) -> DataLoss:
    """What is forgotten on the way from the one to the other. whole: the members that answer and remember."""
    change = forced.change
    survivors = surviving_replicas(before, intact)
    assert change is not None
    lost = tuple(
        partition
        for partition, node_ids in survivors.items()
        if not set(node_ids).intersection(before.owners[partition])
    )
    behind = tuple(partition for partition in survivors if partition not in lost)
    forgotten = before.names(change.given_up)
    warnings = []
    if lost:
        warnings.append(
            f"{len(lost)} of {before.partitions} partitions have no whole copy left: "
            "their keys, locks and votes are lost"
        )
    if behind:
        warnings.append(
            f"{len(behind)} of {before.partitions} partitions have only a minority of their copies left: acknowledged "
            "writes and deletions that these had not got are lost, at any level, and a lock may be granted that "
            "somebody still holds"
        )
    if survivors:
        warnings.append(
            "a transaction with keys in those partitions may be left half applied, and a request may be applied again "
            "when it is repeated with its idempotency key"
        )
    if partition_of(TOKENS_KEY, before.partitions) in survivors:
        warnings.append(
            "the tokens, if there are any, are in one of them: some or all may be gone, and revoked ones may be valid "
            "again; look at `kvstore token list` afterwards"
        )
    if forgotten:
        warnings.append(
            f"removed for good, with the weak writes that nobody else has: {', '.join(forgotten)}. Make sure that they "
            "are dead and not merely cut off from here, for else they go on taking writes that are lost, too"
        )
    return DataLoss(
        short_id(before.epoch, forgotten, lost, behind),
        is_done=False,
        survivors=tuple(member.name for member in change.members),
        forgotten=forgotten,
        partitions=before.partitions,
        partitions_lost=lost,
        partitions_behind=behind,
        n_after=len(change.placement[0]),
        warnings=tuple(warnings) or ("no key and no member is lost: only votes on a change of members are",),
    )
