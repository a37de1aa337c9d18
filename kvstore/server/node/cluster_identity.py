"""To which cluster a node's folder belongs: the one that it knows, or a new one that is made of copies."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping

import structlog
from msgspec import structs

from kvstore.api.addresses import HostPort
from kvstore.cluster.assembly import CLOCK_CEILING
from kvstore.cluster.link.discovery import DiscoveryFailure
from kvstore.cluster.membership.membership import (
    PeerAddresses,
    address_mismatch,
    copies_have_all_writes,
    topology_from_copies,
    zone_mismatch,
)
from kvstore.cluster.membership.peer_history import PEERS, keep_only_incarnations
from kvstore.cluster.membership.topology import Topology, decode_topology, encode_topology
from kvstore.cluster.rebalancing.epoch_metadata import NODE_ID, TOPOLOGY
from kvstore.cluster.recovery.startup_check import DIRECTORY_IDENTITY, RECOVERY, UNVERIFIED_FROM
from kvstore.cluster.replica.hash_trees import HashTrees
from kvstore.cluster.runtime.ballot_clock import RESERVE_MS
from kvstore.server.config.node_config import NodeConfig
from kvstore.storage.engine import DataDirectoryUnusable, StorageBatch, StorageEngine

FetchTopology = Callable[[Topology, list[HostPort]], Awaitable[Topology | DiscoveryFailure]]
"""(what the folder knows, peer addresses) -> the newest topology of the members there, or why none tells."""
MEMBER = "member"
"""The fact that says whose folder it is."""
CLUSTER = "cluster"
"""The fact that says the name of the cluster it was made for."""
HINTS_PAGE_SIZE = 1_000
log = structlog.get_logger()


async def load_topology(
    config: NodeConfig,
    engine: StorageEngine,
    directory_identity: str,
    now_ms: int,
    fetch_topology: FetchTopology | None = None,
) -> Topology | None:
    """The topology that the folder goes by; None for a new folder. place: as ClusterNode is given it.

    Where the node was told to, a folder of another cluster is made one of the new cluster first, all of it or nothing.
    Raises DataDirectoryUnusable where the folder and what the node was told don't fit together; then nothing
    was touched.
    """
    metadata = engine.metadata
    _check_owner(config, metadata.get(MEMBER), config.name, "")
    if not config.new_cluster:
        _check_owner(config, metadata.get(CLUSTER), config.cluster_name, "cluster ")
    if TOPOLOGY not in metadata:
        return None
    known = decode_topology(metadata[TOPOLOGY])
    if NODE_ID in metadata and int(metadata[NODE_ID]) not in known.by_node_id:
        return known  # it has left
    if config.name not in known.by_name:
        raise DataDirectoryUnusable(f"{config.data} knows a cluster that {config.name} is no member of")
    configured = {member.name: (member.host, member.port) for member in config.members}
    zones = {member.name: member.zone for member in config.members} | {config.name: config.zone}
    if len(known.members) == len(configured) == 1 and not config.new_cluster:
        known = _relocate_single_node(known, *configured[config.name], "" if known.is_changed else zones[config.name])
    if known.is_changed or config.join:  # settings tell how a cluster began
        zones = {}
        if not config.new_cluster:
            return known
    if not config.new_cluster:
        if _is_relocated(config.name, known, configured, _is_copy(metadata, directory_identity)):
            await _check_membership_changed(config, known, configured, fetch_topology)
        _warn_of_ignored_settings(config, known, address_mismatch(known, configured) or zone_mismatch(known, zones))
        return known
    if (moved := zone_mismatch(known, zones)) is not None:
        raise DataDirectoryUnusable(
            f"{config.data} belongs to a cluster whose zones can't be changed by settings, for they say who holds "
            f"which keys: {moved}. Nothing was touched; leave the zones out, or write them as they were, and see "
            "`kvstore cluster zone`"
        )
    return await _join_cluster_of_copies(config, engine, known, configured, directory_identity, now_ms)


async def _join_cluster_of_copies(
    config: NodeConfig,
    engine: StorageEngine,
    known: Topology,
    configured: PeerAddresses,
    directory_identity: str,
    now_ms: int,
) -> Topology:
    try:
        topology = topology_from_copies(known, config.cluster_name, configured, config.replicas)
    except ValueError as reason:
        raise DataDirectoryUnusable(
            f"{config.data} is of no use for this new cluster: {reason}. Nothing was touched"
        ) from None
    if topology is not known:
        if (
            directory_identity
            and engine.metadata.get(DIRECTORY_IDENTITY) == directory_identity.encode()
            and address_mismatch(known, configured) is None
        ):
            raise DataDirectoryUnusable(
                f"{config.data} is no copy, and its members are where they were: with --new-cluster this node would "
                "leave them for good. Nothing was touched; start it without that"
            )
        await _convert_copy(config, engine, known, topology, now_ms)
    return topology


def _is_copy(metadata: Mapping[str, bytes], directory_identity: str) -> bool:
    """Return whether the database is known to be a copy. Some file systems, and older releases, do not record that."""
    recorded = metadata.get(DIRECTORY_IDENTITY, b"").split()[:1]
    return bool(directory_identity and recorded) and recorded != [directory_identity.encode()]


def _is_relocated(name: str, known: Topology, configured: PeerAddresses, is_copy: bool) -> bool:
    """Return whether the settings describe a copy at another address, or a whole cluster that has moved.

    Any other difference may be another way to write the same addresses, so the node starts with the members that it
    has stored. That is safe even for a copy: peers admit only the process that answers at the address they know.
    """
    own = known.by_name[name]
    (host, port) = configured[name]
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
    config: NodeConfig, known: Topology, configured: PeerAddresses, fetch_topology: FetchTopology | None
) -> None:
    """Raise DataDirectoryUnusable, unless the members were changed while this node was down, which may explain
    its settings.

    This asks only the members on whose addresses the data directory and the settings agree.
    """
    agreed = [member for member in known.members if configured.get(member.name) == (member.peer_host, member.peer_port)]
    newest = (
        None
        if fetch_topology is None
        else await fetch_topology(known, [HostPort(member.peer_host, member.peer_port) for member in agreed])
    )
    if not (isinstance(newest, Topology) and newest.is_changed):
        raise DataDirectoryUnusable(
            f"{config.data} belongs to a cluster whose members can't be changed by settings: "
            f"{address_mismatch(known, configured)}. "
            "Nothing was touched. If this folder is a copy (a backup, a rehearsal), or "
            "the whole cluster has moved, add --new-cluster on each of its nodes: with all their keys they become a "
            "cluster of their own, which never talks to the old one. Otherwise start this node with the members that "
            "it knows, and see `kvstore cluster`"
        )


def _relocate_single_node(known: Topology, host: str, port: int, zone: str) -> Topology:
    """The same cluster of one, wherever it was before: nobody else goes by that."""
    (member,) = known.members
    moved = structs.replace(member, peer_host=host, peer_port=port, zone=zone or member.zone)
    if moved != member:
        log.warning(
            "this folder was made at another address or in another zone, and goes on here; if it is a copy, "
            "--new-cluster gives it an identity of its own",
            was=f"{member.peer_host}:{member.peer_port}",
        )
    return structs.replace(known, members=(moved,))


def _check_owner(config: NodeConfig, found: bytes | None, expected: str, kind: str) -> None:
    owner = expected if found is None else found.decode()
    if owner != expected:
        raise DataDirectoryUnusable(
            f"{config.data} is the folder of {kind}{owner}, not of {expected}; nothing was touched. "
            "Give each node a folder of its own; a copy keeps its node's name, and --new-cluster makes it part of "
            "another cluster"
        )


def _warn_of_ignored_settings(config: NodeConfig, known: Topology, difference: str | None) -> None:
    if difference is not None:
        log.warning(
            "the settings differ from the members stored in the data directory, and the stored members are used; "
            "change members with `kvstore cluster`, or start copies with --new-cluster",
            difference=difference,
        )
    if (config.replicas, config.partitions) != (known.replicas, known.partitions):
        log.warning("the folder goes before the settings, which only tell how a cluster begins",
                    replicas=known.replicas, partitions=known.partitions)  # fmt: skip


async def _convert_copy(
    config: NodeConfig, engine: StorageEngine, known: Topology, topology: Topology, now_ms: int
) -> None:
    """Makes the folder one of the new cluster.

    What its node remembers of the others was true of the originals, and so was what they remembered of it: copies of
    different moments, started without being told so, send one another into recovery for ever.
    """
    metadata = engine.metadata
    ceiling_ms = max(int(metadata.get(CLOCK_CEILING, b"0")), now_ms) + RESERVE_MS
    batch = StorageBatch(
        metadata={
            TOPOLOGY: encode_topology(topology),
            CLUSTER: config.cluster_name.encode(),
            PEERS: keep_only_incarnations(metadata.get(PEERS)),
            UNVERIFIED_FROM: b"",
            RECOVERY: b"",
            DIRECTORY_IDENTITY: b"",
            CLOCK_CEILING: str(ceiling_ms).encode(),
        }
    )
    if not await _is_consistent(engine, known.partitions):
        log.error("this copy has not all that its node had: it was made while the node wrote", data=str(config.data))
        if topology.n > 1:
            batch.metadata[RECOVERY] = b"its folder is a copy that was made while the node wrote, and not all is in it"
    await _filter_hints(topology, engine, batch)
    await engine.write(batch)
    names = [member.name for member in topology.members]
    log.warning("this folder is a copy, and belongs to a cluster of its own from now on", members=names,
                cluster_id=topology.cluster_id, copy_of=known.cluster_id)  # fmt: skip
    if not copies_have_all_writes(known, topology):
        log.warning("too few folders were copied to have all writes: what only the others had is missing",
                    others=[member.name for member in known.members if member.name not in names])  # fmt: skip


async def _is_consistent(engine: StorageEngine, partitions: int) -> bool:
    """Whether the rows come to the sums that were written with them: files copied one by one may not fit together."""
    sums = {leaf: total for leaf, total in engine.leaves.items() if total}
    return not engine.leaves_are_corrupt and sums == await HashTrees(partitions, {}).rebuild(engine)


async def _filter_hints(topology: Topology, engine: StorageEngine, batch: StorageBatch) -> None:
    """Hints for members that the new cluster has not go, unless others are to have them, too."""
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
