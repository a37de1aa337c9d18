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
from kvstore.cluster.rebalancing.outcomes import Loss, Plan, Share, Transfer
from kvstore.storage.keyspace import partition_of


def id_of(*decisive: object) -> str:
    """Twelve hexadecimal digits that differ where anything of this does."""
    return sha256(repr(decisive).encode()).hexdigest()[:12]


def plan_of(
    before: Topology, begun: Topology, dead: Collection[int], weights: Mapping[int, MeasurePartitionReply]
) -> Plan:
    """begun: the change's first epoch. dead: the members that don't answer. weights: of the partitions that move."""
    move = begun.change
    assert move is not None
    transfers = tuple(_transfers(begun, move, weights))
    copied = [transfer for transfer in transfers if transfer.target is not None]
    spare = min(_spare(node_ids, dead) for node_ids in (*begun.owners, *move.placement))
    return Plan(
        id_of(before.epoch, move.steps, move.given_up),
        before.epoch,
        move.steps,
        n_before=before.n,
        n_after=len(move.placement[0]),
        members=tuple(_shares(begun, move, dead)),
        transfers=transfers,
        partitions=len(begun.moving_partitions),
        keys=sum(transfer.keys for transfer in copied),
        bytes=sum(transfer.bytes for transfer in copied),
        may_fail=max(spare, 0),
        warnings=(*_of_the_absent(before, begun, move, dead), *_of_the_shape(before, move)),
        refusals=tuple(_refusals(begun, move, dead)),
    )


def _spare(node_ids: Collection[int], dead: Collection[int]) -> int:
    """How many of these are alive beyond their majority."""
    return sum(node_id not in dead for node_id in node_ids) - majority(len(node_ids))


def _shares(begun: Topology, move: MembershipChange, dead: Collection[int]) -> Iterator[Share]:
    before, after = (
        Counter(node_id for node_ids in sets for node_id in node_ids) for sets in (begun.owners, move.placement)
    )
    for node_id, member in (begun.by_node_id | {member.node_id: member for member in move.members}).items():
        yield Share(
            member.name,
            member.zone,
            "joins" if node_id in move.joining else "leaves" if node_id in begun.leaving else "stays",
            node_id not in dead,
            before[node_id],
            after[node_id],
        )


def _transfers(
    begun: Topology, move: MembershipChange, weights: Mapping[int, MeasurePartitionReply]
) -> Iterator[Transfer]:
    ways: defaultdict[tuple[str, str], list[int]] = defaultdict(list)
    for partition in begun.moving_partitions:
        old = set(begun.owners[partition])
        new = set(move.placement[partition])
        for way in zip_longest(begun.names(old - new), begun.names(new - old), fillvalue=""):
            ways[way].append(partition)
    for (source, target), partitions in sorted(ways.items()):
        known = [weights[partition] for partition in partitions if partition in weights]
        keys = sum(one.keys for one in known)
        size = sum(one.bytes for one in known)
        yield Transfer(source or None, target or None, tuple(partitions), keys, size)


def _refusals(begun: Topology, move: MembershipChange, dead: Collection[int]) -> Iterator[str]:
    def absent(sets: list[tuple[int, ...]]) -> str:
        return ", ".join(begun.names({node_id for node_ids in sets for node_id in node_ids if node_id in dead}))

    if lost := [begun.owners[one] for one in begun.moving_partitions if _spare(begun.owners[one], dead) < 0]:
        yield (
            f"{len(lost)} partitions that would move have no majority without {absent(lost)}, where the last copy of "
            "acknowledged writes may be; bring back who is away, or see `kvstore cluster recover`"
        )
    coming = [
        *(move.placement[one] for one in begun.moving_partitions),
        tuple(member.node_id for member in move.members),
    ]
    if short := [node_ids for node_ids in coming if _spare(node_ids, dead) < 0]:
        yield f"there would be no majority without {absent(short)}; bring back who is away, or stage that it leaves"


def _of_the_absent(before: Topology, begun: Topology, move: MembershipChange, dead: Collection[int]) -> Iterator[str]:
    for name in begun.names(move.given_up):
        yield (
            f"{name} does not answer, and is given up for dead: weak and eventual writes that it alone has "
            "acknowledged, and had not handed on, are lost. Strong writes are not"
        )
    touched = {
        node_id for one in begun.moving_partitions for node_id in set(begun.owners[one]) ^ set(move.placement[one])
    }
    for name in begun.names(touched.intersection(dead).difference(move.given_up)):
        yield f"{name} does not answer, and gains or gives up partitions: the change waits until it is back"
    for member in before.members:
        if (peer := begun.by_node_id[member.node_id].peer) != member.peer:
            yield f"{member.name} is called at {peer} from the commit on, also after an abort: give it that --peer"


def _of_the_shape(before: Topology, move: MembershipChange) -> Iterator[str]:
    n = len(move.placement[0])
    zones = {member.node_id: member.zone for member in move.members}
    if n < move.replicas:
        yield f"{move.replicas} replicas are asked for, and there will be members for {n}; N rises when more join"
    if n < before.n:
        yield f"requests that ask for more than r={n} or w={n} will be refused"
    if n < 3:
        yield f"with N={n}, strong requests fail while {'the' if n == 1 else 'either'} replica of their key is away"
    if any(zones.values()):
        if without := [member.name for member in move.members if not member.zone]:
            yield f"no zone is named for {', '.join(without)}, which counts as one more; see `kvstore cluster zone`"
        counts = [Counter(map(zones.__getitem__, node_ids)) for node_ids in move.placement]
        if n >= 3 and any(n - max(count.values()) < majority(n) for count in counts):
            yield "there are too few zones: when one of them fails, some partitions have no majority"


def loss_of(before: Topology, forced: Topology, whole: Collection[int]) -> Loss:
    """What is forgotten on the way from the one to the other. whole: the members that answer and remember."""
    move = forced.change
    left = surviving_replicas(before, whole)
    assert move is not None
    lost = tuple(one for one, node_ids in left.items() if not set(node_ids).intersection(before.owners[one]))
    behind = tuple(one for one in left if one not in lost)
    forgotten = before.names(move.given_up)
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
    if left:
        warnings.append(
            "a transaction with keys in those partitions may be left half applied, and a request may be applied again "
            "when it is repeated with its idempotency key"
        )
    if partition_of(TOKENS_KEY, before.partitions) in left:
        warnings.append(
            "the tokens, if there are any, are in one of them: some or all may be gone, and revoked ones may be valid "
            "again; look at `kvstore token list` afterwards"
        )
    if forgotten:
        warnings.append(
            f"removed for good, with the weak writes that nobody else has: {', '.join(forgotten)}. Make sure that they "
            "are dead and not merely cut off from here, for else they go on taking writes that are lost, too"
        )
    return Loss(
        id_of(before.epoch, forgotten, lost, behind),
        is_done=False,
        survivors=tuple(member.name for member in move.members),
        forgotten=forgotten,
        partitions=before.partitions,
        partitions_lost=lost,
        partitions_behind=behind,
        n_after=len(move.placement[0]),
        warnings=tuple(warnings) or ("no key and no member is lost: only votes on a change of members are",),
    )
