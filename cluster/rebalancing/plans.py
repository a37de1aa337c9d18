"""Pure functions that describe what a membership change would do and what it risks, for review before a commit."""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping
from hashlib import sha256
from itertools import chain, zip_longest

from msgspec.structs import replace

from kvstore.cluster.membership.epochs import may_lose_token_writes, surviving_replicas
from kvstore.cluster.membership.machines import shared_machine_warnings
from kvstore.cluster.membership.topology import MembershipChange, Topology
from kvstore.cluster.model import policy_overlap
from kvstore.cluster.model.consistency import majority
from kvstore.cluster.model.policies import PolicyTable
from kvstore.cluster.model.sites import SiteStatus, describe_counts, describe_tolerance, has_sites, site_of
from kvstore.cluster.protocol.messages.rebalancing import MeasurePartitionReply
from kvstore.cluster.rebalancing.outcomes import ChangePlan, DataLoss, MemberShare, Transfer


def short_id(*values: object) -> str:
    """Return a 12-digit hexadecimal id that is a hash of the `repr` of the values.

    Such ids identify the plan of a membership change and the preview of a forced recovery. Nodes of different releases
    must compute the same ids, so callers pass only built-in types.
    """
    return sha256(repr(values).encode()).hexdigest()[:12]


def build_plan(
    before: Topology, first: Topology, down: Collection[int], sizes: Mapping[int, MeasurePartitionReply]
) -> ChangePlan:
    """Return the plan of a membership change, with its transfers, warnings and the reasons to refuse it.

    Args:
        before: The current topology.
        first: The topology of the change's first epoch.
        down: The ids of the members that are down.
        sizes: The size of each partition that moves.
    """
    change = first.change
    assert change is not None
    transfers = tuple(_transfers(first, change, sizes))
    copied = [transfer for transfer in transfers if transfer.target is not None]
    spare = min(_spare_replicas(node_ids, down) for node_ids in (*first.owners, *change.placement))
    sites = tuple(_sites_after(change, down))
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
        sites=sites,
        site_tolerance=describe_tolerance(sites) if sites else None,
        warnings=(*_member_warnings(before, first, change, down), *_replication_warnings(before, change)),
        refusals=(*_refusals(first, change, down), *_site_refusals(before, change)),
    )


def with_policy_effects(plan: ChangePlan, table: PolicyTable) -> ChangePlan:
    """Add the warnings and the refusal that the plan's number of replicas causes for these policies."""
    counts = plan.n_before, plan.n_after
    warnings, refusals = policy_overlap.lowered_count_warnings(table, *counts), []
    if broken := policy_overlap.broken_overlaps(table, *counts):
        refusals.append(
            f"{policy_overlap.describe_overlaps(broken, *counts)}. Change `r` or `w` first: "
            f"{policy_overlap.OVERLAP_ADVICE}, and `--unset r --unset w` gives that guarantee up"
        )
    elif ended := policy_overlap.ended_overlaps(table, *counts):
        warnings.append(policy_overlap.describe_overlaps(ended, *counts))
    return replace(plan, warnings=(*plan.warnings, *warnings), refusals=(*plan.refusals, *refusals))


def _spare_replicas(node_ids: Collection[int], down: Collection[int]) -> int:
    """Return how many more of these nodes are up than a majority needs. The result is negative without a majority."""
    return sum(node_id not in down for node_id in node_ids) - majority(len(node_ids))


def _sites_after(change: MembershipChange, down: Collection[int]) -> Iterator[SiteStatus]:
    if not has_sites([member.zone for member in change.members]):
        return
    for site in sorted({site_of(member.zone) for member in change.members}):
        here = {member.node_id for member in change.members if site_of(member.zone) == site}
        replica_sets = {*change.placement}
        has_quorum = all(_spare_replicas(here.intersection(node_ids), down) >= 0 for node_ids in replica_sets)
        can_be_lost = all(_spare_replicas(node_ids, here.union(down)) >= 0 for node_ids in replica_sets)
        replicas = len(here.intersection(change.placement[0]))
        yield SiteStatus(site, replicas, len(here), len(here.difference(down)), has_quorum, can_be_lost)


def _shares(first: Topology, change: MembershipChange, down: Collection[int]) -> Iterator[MemberShare]:
    before = Counter(chain(*first.owners))
    after = Counter(chain(*change.placement))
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

    present_sets = [first.owners[partition] for partition in first.moving_partitions]
    if lost := [node_ids for node_ids in present_sets if _spare_replicas(node_ids, down) < 0]:
        yield (
            f"Quorum unavailable: {len(lost)} partitions that would move have no majority without {absent(lost)}, "
            "which may hold the only copies of acknowledged writes. Restart the nodes that are down, or, if they are "
            "gone permanently, see `kvstore cluster recover`"
        )
    future_sets = [*(change.placement[partition] for partition in first.moving_partitions), change.member_ids]
    if short := [node_ids for node_ids in future_sets if _spare_replicas(node_ids, down) < 0]:
        yield (
            f"Quorum unavailable: after the change there would be no majority without {absent(short)}. Restart the "
            "nodes that are down, or stage their removal with `kvstore cluster leave NAME`"
        )


def _site_refusals(before: Topology, change: MembershipChange) -> Iterator[str]:
    without = [member.name for member in change.members if not site_of(member.zone)]
    if 0 < len(without) < len(change.members):
        yield (
            f"Either all members or none must have a site, but {', '.join(without)} would have none. Stage a zone "
            "such as east/rack1 for each with `kvstore cluster zone`, or zones without a site for all others"
        )
    elif not without and len(change.placement[0]) < min(before.n, change.replicas):
        yield (
            "Too few nodes: a site would have fewer nodes than replicas. Stage the join of another node, or fewer "
            "replicas with `kvstore cluster replicas`"
        )


def _site_warnings(change: MembershipChange) -> Iterator[str]:
    sites = {member.node_id: site_of(member.zone) for member in change.members}
    counts = Counter(map(sites.__getitem__, change.placement[0]))
    if unused := sorted(set(sites.values()) - counts.keys()):
        yield f"These sites will store nothing: {', '.join(unused)}. Give them replicas with `kvstore cluster replicas`"
    if pairs := sorted(site for site, count in counts.items() if count == majority(count) > 1):
        yield f"With two replicas, local quorums at {' and '.join(pairs)} fail while one of them is down"
    if vital := sorted(site for site, count in counts.items() if counts.total() - count < majority(counts.total())):
        yield f"With the replicas {describe_counts(counts)}, strong requests fail while {' or '.join(vital)} is down"


def _member_warnings(
    before: Topology, first: Topology, change: MembershipChange, down: Collection[int]
) -> Iterator[str]:
    for name in first.names(change.given_up):
        yield (
            f"{name} is down and will be removed without handing over its data. Weak and eventual writes that exist "
            f"only on {name} will be lost. Strong writes are safe"
        )
    pairs = zip(first.owners, change.placement, strict=True)
    touched = {node_id for old, new in pairs for node_id in set(old) ^ set(new)}
    touched.update(*(first.local_quorums_among(down, partition) for partition in first.moving_partitions))
    for name in first.names(touched.intersection(down).difference(change.given_up)):
        yield f"{name} is down, but has to receive or hand over partitions. The change will wait until it is back"
    for member in before.members:
        if (peer := first.by_node_id[member.node_id].peer) != member.peer:
            yield (
                f"After the commit, the other nodes will connect to {member.name} at {peer}, even if the change is "
                f"aborted. Start {member.name} with --peer {peer}"
            )


def _replication_warnings(before: Topology, change: MembershipChange) -> Iterator[str]:
    n = len(change.placement[0])
    zones = {member.node_id: member.zone for member in change.members}
    replicas = "1 replica" if n == 1 else f"{n} replicas"
    if n < change.replicas:
        yield (
            f"The replication factor is {change.replicas}, but each key will have only {replicas} until more nodes join"
        )
    if n < before.n:
        yield f"Requests that ask for more than r={n} or w={n} will be rejected"
    if n < 3:
        yield f"With {replicas} per key, strong requests fail while {'that' if n == 1 else 'either'} replica is down"
    yield from shared_machine_warnings({member.node_id: member.peer for member in change.members}, change.placement)
    if has_sites(zones.values()):
        yield from _site_warnings(change)
    elif any(zones.values()):
        if without := [member.name for member in change.members if not member.zone]:
            yield (
                f"No zone is set for {', '.join(without)}. Nodes without a zone together count as one extra zone. "
                "Set a zone with `kvstore cluster zone`"
            )
        counts = [Counter(map(zones.__getitem__, node_ids)) for node_ids in change.placement]
        if n >= 3 and any(n - max(count.values()) < majority(n) for count in counts):
            yield "Too few zones: the failure of a single zone can leave some partitions without a majority"


def assess_data_loss(
    before: Topology, forced: Topology, intact: Collection[int], unverified: Collection[int] = ()
) -> DataLoss:
    """Return the members and data that are lost when the topology `forced` replaces `before` in a forced recovery.

    `intact` holds the ids of the members that are reachable and have not lost state, and `unverified` those of the
    members that do not know whether they have.
    """
    change = forced.change
    survivors = surviving_replicas(before, intact)
    assert change is not None
    with_data = {partition: {*left, *unverified} for partition, left in survivors.items()}
    lost = tuple(partition for partition in survivors if with_data[partition].isdisjoint(before.owners[partition]))
    behind = tuple(partition for partition in survivors if partition not in lost)
    forgotten = before.names(change.given_up)
    warnings = []
    recovering = set(change.member_ids).difference(intact)
    merged = {partition for partition in survivors if not recovering.isdisjoint(before.owners[partition])}
    if merged:
        warnings.append(
            f"{len(merged)} of {before.partitions} partitions have replicas that are recovering or unverified. Their "
            "keys keep the newest value that any surviving replica still has. All other writes, locks and votes are "
            "lost"
        )
    if emptied := set(lost) - merged:
        warnings.append(
            f"{len(emptied)} of {before.partitions} partitions have no intact replica left. "
            "All of their keys, locks and votes are lost"
        )
    if behind:
        warnings.append(
            f"{len(behind)} of {before.partitions} partitions have only a minority of their replicas left. "
            "Acknowledged writes and deletes that those replicas missed are lost, even strong ones, and a lock may be "
            "granted while another client still holds it"
        )
    if survivors:
        warnings.append(
            "A transaction with keys in the affected partitions may be left partly applied, and a request that is "
            "retried with its idempotency key may be applied twice"
        )
    if forced.is_expiring_tokens:
        warnings.append(
            "Access tokens, if you use any, may be lost. The others come back expired, because the survivors may have "
            "missed a revocation or a rotation. Afterwards, use the root token to check `kvstore token list`, and "
            "within six days run `kvstore token extend NAME --expires 90d` for each token that should work. "
            "A recovery with --keep-tokens leaves all of them valid"
        )
    elif may_lose_token_writes(before, intact):
        warnings.append(
            "Access tokens, if you use any, may be lost, and revoked tokens and replaced secrets may work again. "
            "Check `kvstore token list` afterwards"
        )
    if forgotten:
        warnings.append(
            f"These members are removed permanently, with any weak writes that only they hold: {', '.join(forgotten)}. "
            "Make sure that they are stopped and not just cut off by the network. Otherwise they keep accepting "
            "writes, which will be lost too"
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
        warnings=tuple(warnings) or ("No keys and no members are lost. Only votes on a membership change are lost",),
    )
