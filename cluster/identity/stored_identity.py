"""Checks at startup that a node's data directory matches its settings, and handles the --new-cluster flag.

A data directory normally stays in the cluster that it was created for. With --new-cluster, copies of a cluster's data
directories are converted into a separate cluster. A directory whose node still waits to found its cluster, or has given
way to another (cluster/membership/founding.py), becomes new again when the settings are corrected.
"""

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import NamedTuple

import structlog
from msgspec import structs

from kvstore.cluster.assembly import CLOCK_CEILING
from kvstore.cluster.identity.settings import IdentitySettings
from kvstore.cluster.link.discovery import DiscoveryFailure
from kvstore.cluster.membership.directory_state import (
    DirectoryStage,
    DirectoryState,
)
from kvstore.cluster.membership.membership import (
    address_mismatch,
    copies_have_all_writes,
    topology_from_copies,
    zone_mismatch,
)
from kvstore.cluster.membership.topology import PeerAddresses, Topology, cluster_id_of
from kvstore.cluster.model.addresses import HostPort
from kvstore.cluster.replica.hash_trees import HashTrees
from kvstore.cluster.runtime.ballot_clock import RESERVE_MS
from kvstore.storage.engine import OUTBOX_METADATA, DataDirectoryUnusable, StorageBatch, StorageEngine
from kvstore.storage.sqlite.commit_count import COUNT_FILE_METADATA

FetchTopology = Callable[[Topology, list[HostPort]], Awaitable[Topology | DiscoveryFailure]]
"""A function that asks the peers at the given addresses for their cluster topology, and returns the newest one. Its
first argument is this node's stored topology.
"""
HINTS_PAGE_SIZE = 1_000
"""How many hinted handoff writes are read at a time while --new-cluster converts a copied data directory. The limit
bounds memory use.
"""
log = structlog.get_logger()


class StartPlan(NamedTuple):
    """How a node starts on a data directory that matches its settings."""

    topology: Topology | None
    """The node's topology, or None if the directory is new or becomes new again."""
    must_reset: bool = False
    copy_of: Topology | None = None
    """The stored topology, if --new-cluster must convert the directory."""
    warnings: Sequence[Callable[[], None]] = ()


async def load_topology(
    settings: IdentitySettings,
    engine: StorageEngine,
    directory_identity: str,
    now_ms: int,
    fetch_topology: FetchTopology | None = None,
) -> Topology | None:
    """Return the topology that is stored in the data directory, or None if the directory is new.

    With --new-cluster, a copy of another cluster's data directory is first converted to the new cluster, in one atomic
    write.

    Args:
        settings: The node's settings.
        engine: The open storage engine.
        directory_identity: The birth time of the database file, or an empty string if it is unknown.
        now_ms: The current Unix time in milliseconds.
        fetch_topology: Asks peers for their topology, if the settings and the stored members disagree.

    Raises:
        DataDirectoryUnusable: The data directory does not match the settings. Nothing has been changed.
    """
    plan = await plan_start(settings, DirectoryState(engine.metadata), directory_identity, fetch_topology)
    for warn in plan.warnings:
        warn()
    if plan.must_reset:
        await _reset(settings, engine)
    elif plan.topology is not None and plan.copy_of is not None:
        await _convert_copy(settings, engine, plan.copy_of, plan.topology, now_ms)
    return plan.topology


async def plan_start(
    settings: IdentitySettings,
    directory: DirectoryState,
    directory_identity: str,
    fetch_topology: FetchTopology | None,
) -> StartPlan:
    """Decide what `load_topology` does, without writing or logging. Raises DataDirectoryUnusable."""
    _check_owner(settings, directory.node_name, settings.name, "node")
    if not settings.new_cluster:
        _check_owner(settings, directory.cluster_name, settings.cluster_name, "cluster")
    known = directory.topology()
    if known is None or directory.is_removed_from(known):
        return StartPlan(known)
    if settings.name not in known.by_name:
        raise DataDirectoryUnusable(
            f"Wrong data directory: {settings.data} belongs to a cluster that has no member named {settings.name}. "
            "Nothing was changed. Correct --name or --data"
        )
    configured = {member.name: (member.host, member.port) for member in settings.members}
    zones = {member.name: member.zone for member in settings.members} | {settings.name: settings.zone}
    configured_id = cluster_id_of(
        settings.cluster_name, configured, settings.replicas, settings.partitions, is_of_copies=settings.new_cluster
    )
    is_corrected = bool(settings.join) or configured_id != known.cluster_id
    if is_corrected and not known.is_changed and (directory.stage is DirectoryStage.NEW or directory.has_given_way):
        return StartPlan(None, must_reset=True)
    warnings: list[Callable[[], None]] = []
    if len(known.members) == len(configured) == 1 and not settings.new_cluster:
        stored = known
        known = _relocate_single_node(
            known, *configured[settings.name], "" if known.is_changed else zones[settings.name]
        )
        warnings.append(partial(_warn_of_relocation, stored, known))
    if known.is_changed or settings.join:  # The settings describe only the cluster's initial members.
        zones = {}
        if not settings.new_cluster:
            return StartPlan(known, warnings=warnings)
    if not settings.new_cluster:
        if _is_relocated(settings.name, known, configured, directory.is_copy(directory_identity)):
            await _check_membership_changed(settings, known, configured, fetch_topology)
        difference = address_mismatch(known, configured) or zone_mismatch(known, zones)
        return StartPlan(known, warnings=[*warnings, partial(_warn_of_ignored_settings, settings, known, difference)])
    if (moved := zone_mismatch(known, zones)) is not None:
        raise DataDirectoryUnusable(
            f"Zone mismatch in {settings.data}: {moved}. Zones determine which nodes store each key, so they cannot be "
            "changed in the settings. Nothing was changed. Omit the zones or restore their original values, and use "
            "`kvstore cluster zone` to change a zone"
        )
    topology = _topology_of_copies(settings, directory, known, configured, directory_identity)
    return StartPlan(topology, copy_of=None if topology is known else known)


async def _reset(settings: IdentitySettings, engine: StorageEngine) -> None:
    """Make a data directory without records new again. Raises DataDirectoryUnusable if it has taken a write."""
    if any(engine.leaves.values()) or engine.leaves_are_corrupt or (await engine.hints(0, 1, 1)).hints:
        raise separate_directory_error(settings)
    kept = (CLOCK_CEILING, COUNT_FILE_METADATA, OUTBOX_METADATA)
    dropped = {name for name in engine.metadata if not name.startswith(kept)}
    await engine.write(DirectoryState(engine.metadata).reset(dropped))


def separate_directory_error(settings: IdentitySettings) -> DataDirectoryUnusable:
    return DataDirectoryUnusable(
        f"Cannot join: {settings.data} belongs to a separate cluster, and the keys of two clusters cannot be merged. "
        "Nothing was changed. To join, start this node with an empty data directory"
    )


def _topology_of_copies(
    settings: IdentitySettings, directory: DirectoryState, known: Topology, configured: PeerAddresses, identity: str
) -> Topology:
    """Return the topology of the cluster that --new-cluster creates, which is `known` if it has been created."""
    try:
        topology = topology_from_copies(known, settings.cluster_name, configured, settings.replicas)
    except ValueError as reason:
        raise DataDirectoryUnusable(
            f"Cannot use {settings.data} for the new cluster: {reason}. Nothing was changed. Start a copy of every "
            "member, with the original names and --replicas"
        ) from None
    if topology is not known and directory.is_original(identity) and address_mismatch(known, configured) is None:
        raise DataDirectoryUnusable(
            f"{settings.data} is an original data directory, not a copy. --new-cluster would permanently detach it "
            "from its cluster. Nothing was changed. Start the node without that flag"
        )
    return topology


def _is_relocated(name: str, known: Topology, configured: PeerAddresses, is_copy: bool) -> bool:
    """Return whether the configured addresses show that this node is a copy, or that the whole cluster has moved.

    Other differences from the stored addresses may just be another spelling, so the node then starts with its stored
    member list. That is safe even for a copy, because peers accept only the process that answers at the address they
    know.
    """
    own = known.by_name[name]
    host, port = configured[name]
    stored = HostPort(own.peer_host, own.peer_port)
    given = HostPort(host, port)
    if len(known.members) == 1 or stored == given:
        return False
    is_same_socket = stored.port == given.port and stored.is_loopback and given.is_loopback
    keeps_a_port = any(
        member.name in configured and configured[member.name][1] == member.peer_port for member in known.members
    )
    return (is_copy and not is_same_socket) or not keeps_a_port


async def _check_membership_changed(
    settings: IdentitySettings, known: Topology, configured: PeerAddresses, fetch_topology: FetchTopology | None
) -> None:
    """Check that a membership change explains why the configured members differ from the stored ones.

    Such a change would have happened while this node was down. The node asks only those members whose stored and
    configured addresses agree. Raises DataDirectoryUnusable if they do not confirm a change.
    """
    agreed = [member for member in known.members if configured.get(member.name) == (member.peer_host, member.peer_port)]
    peers = [HostPort(member.peer_host, member.peer_port) for member in agreed]
    newest = None if fetch_topology is None else await fetch_topology(known, peers)
    if not (isinstance(newest, Topology) and newest.is_changed):
        raise DataDirectoryUnusable(
            f"Member mismatch in {settings.data}: {address_mismatch(known, configured)}. The members of an existing "
            "cluster cannot be changed in the settings. Nothing was changed. If this data directory is a copy, or the "
            "whole cluster has moved, add --new-cluster on every node. The nodes then keep their keys and form a "
            "separate cluster that never contacts the old one. Otherwise, start this node with its original --members, "
            "and use `kvstore cluster` to change the members"
        )


def _relocate_single_node(known: Topology, host: str, port: int, zone: str) -> Topology:
    """Update the address and zone of a single-node cluster. This is safe because no other node depends on them."""
    (member,) = known.members
    moved = structs.replace(member, peer_host=host, peer_port=port, zone=zone or member.zone)
    return structs.replace(known, members=(moved,))


def _warn_of_relocation(stored: Topology, relocated: Topology) -> None:
    (member,) = stored.members
    if relocated.members != stored.members:
        log.warning(
            "the address or zone of this single-node cluster has changed; if the data directory is a copy, "
            "use --new-cluster to give it its own cluster id",
            was=f"{member.peer_host}:{member.peer_port}",
        )


def _check_owner(settings: IdentitySettings, owner: str | None, expected: str, kind: str) -> None:
    """Raise DataDirectoryUnusable if the stored node name or cluster name differs from the configured one."""
    if owner not in (None, expected):
        raise DataDirectoryUnusable(
            f"Wrong data directory: {settings.data} belongs to {kind} {owner}, not to {expected}. Nothing was changed. "
            "Give each node its own data directory. A copy must keep its node name, and needs --new-cluster to become "
            "part of another cluster"
        )


def _warn_of_ignored_settings(settings: IdentitySettings, known: Topology, difference: str | None) -> None:
    if difference is not None:
        log.warning(
            "the settings differ from the members stored in the data directory, and the stored members are used; "
            "change members with `kvstore cluster`, or start copies with --new-cluster",
            difference=difference,
        )
    if (settings.replicas, settings.partitions) != (known.replicas, known.partitions):
        log.warning(
            "ignoring --replicas and --partitions, which apply only to a new cluster; using the values stored in the "
            "data directory",
            replicas=known.replicas,
            partitions=known.partitions,
        )


async def _convert_copy(
    settings: IdentitySettings, engine: StorageEngine, known: Topology, topology: Topology, now_ms: int
) -> None:
    """Rewrite the metadata of a copied data directory, so that it belongs to the new cluster."""
    recovery_reason = ""
    if not await _is_consistent(engine, known.partitions):
        log.error("incomplete copy: the data directory was copied while its node was writing", data=str(settings.data))
        if topology.n > 1:
            recovery_reason = "its data directory is an incomplete copy, made while the node was writing"
    batch = DirectoryState(engine.metadata).convert_copy(settings.cluster_name, topology, recovery_reason)
    ceiling_ms = max(int(engine.metadata.get(CLOCK_CEILING, b"0")), now_ms) + RESERVE_MS
    batch.metadata[CLOCK_CEILING] = str(ceiling_ms).encode()
    await _filter_hints(topology, engine, batch)
    await engine.write(batch)
    names = [member.name for member in topology.members]
    log.warning(
        "the copied data directory now belongs to a new, separate cluster",
        members=names,
        cluster_id=topology.cluster_id,
        copy_of=known.cluster_id,
    )
    if not copies_have_all_writes(known, topology):
        log.warning(
            "writes may be missing, because too few of the original cluster's data directories were copied",
            others=[member.name for member in known.members if member.name not in names],
        )


async def _is_consistent(engine: StorageEngine, partitions: int) -> bool:
    """Return True if the stored keys match their anti-entropy checksums. Files copied from a running node may not."""
    sums = {leaf: total for leaf, total in engine.leaves.items() if total}
    return not engine.leaves_are_corrupt and sums == await HashTrees(partitions, {}).rebuild(engine)


async def _filter_hints(topology: Topology, engine: StorageEngine, batch: StorageBatch) -> None:
    """Add changes to `batch` that stop hinted handoff to nodes that are not members of the new cluster.

    A hinted write that has no recipient left is deleted.
    """
    number = 0
    is_complete = False
    while not is_complete:
        page = await engine.hints(number, HINTS_PAGE_SIZE, 1 << 24)
        for number, hint in page.hints.items():
            targets = tuple(node_id for node_id in hint.targets if node_id in topology.by_node_id)
            if not targets:
                batch.drop_hints.add(number)
            elif targets != hint.targets:
                batch.hints[number] = structs.replace(hint, targets=targets)
        number = max((number, *page.hints, *page.corrupt))
        is_complete = page.complete
