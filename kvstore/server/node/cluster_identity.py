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

Ask = Callable[[Topology, list[HostPort]], Awaitable[Topology | DiscoveryFailure]]
"""(what the folder knows, peer addresses) -> the newest topology of the members there, or why none tells."""
MEMBER = "member"
"""The fact that says whose folder it is."""
CLUSTER = "cluster"
"""The fact that says the name of the cluster it was made for."""
HINTS_AT_ONCE = 1_000
log = structlog.get_logger()


async def known_topology(
    config: NodeConfig, engine: StorageEngine, place: str, now_ms: int, ask: Ask | None = None
) -> Topology | None:
    """The topology that the folder goes by; None for a new folder. place: as ClusterNode is given it.

    Where the node was told to, a folder of another cluster is made one of the new cluster first, all of it or nothing.
    Raises DataDirectoryUnusable where the folder and what the node was told don't fit together; then nothing
    was touched.
    """
    facts = engine.metadata
    _refuse_unless_owned(config, facts.get(MEMBER), config.name, "")
    if not config.new_cluster:
        _refuse_unless_owned(config, facts.get(CLUSTER), config.cluster_name, "cluster ")
    if TOPOLOGY not in facts:
        return None
    known = decode_topology(facts[TOPOLOGY])
    if NODE_ID in facts and int(facts[NODE_ID]) not in known.by_node_id:
        return known  # it has left
    if config.name not in known.by_name:
        raise DataDirectoryUnusable(f"{config.data} knows a cluster that {config.name} is no member of")
    told = {member.name: (member.host, member.port) for member in config.members}
    zones = {member.name: member.zone for member in config.members} | {config.name: config.zone}
    if len(known.members) == len(told) == 1 and not config.new_cluster:
        known = _where_it_is_now(known, *told[config.name], "" if known.is_changed else zones[config.name])
    if known.is_changed or config.join:  # settings tell how a cluster began
        zones = {}
        if not config.new_cluster:
            return known
    if not config.new_cluster:
        if _is_started_elsewhere(config.name, known, told, _is_copy(facts, place)):
            await _refuse_unless_changed(config, known, told, ask)
        _warn_of_ignored_settings(config, known, address_mismatch(known, told) or zone_mismatch(known, zones))
        return known
    if (moved := zone_mismatch(known, zones)) is not None:
        raise DataDirectoryUnusable(
            f"{config.data} belongs to a cluster whose zones can't be changed by settings, for they say who holds "
            f"which keys: {moved}. Nothing was touched; leave the zones out, or write them as they were, and see "
            "`kvstore cluster zone`"
        )
    return await _of_copies(config, engine, known, told, place, now_ms)


async def _of_copies(
    config: NodeConfig, engine: StorageEngine, known: Topology, told: PeerAddresses, place: str, now_ms: int
) -> Topology:
    try:
        topology = topology_from_copies(known, config.cluster_name, told, config.replicas)
    except ValueError as reason:
        raise DataDirectoryUnusable(
            f"{config.data} is of no use for this new cluster: {reason}. Nothing was touched"
        ) from None
    if topology is not known:
        if (
            place
            and engine.metadata.get(DIRECTORY_IDENTITY) == place.encode()
            and address_mismatch(known, told) is None
        ):
            raise DataDirectoryUnusable(
                f"{config.data} is no copy, and its members are where they were: with --new-cluster this node would "
                "leave them for good. Nothing was touched; start it without that"
            )
        await _take_over(config, engine, known, topology, now_ms)
    return topology


def _is_copy(facts: Mapping[str, bytes], place: str) -> bool:
    """Return whether the database is known to be a copy. Some file systems, and older releases, do not record that."""
    recorded = facts.get(DIRECTORY_IDENTITY, b"").split()[:1]
    return bool(place and recorded) and recorded != [place.encode()]


def _is_started_elsewhere(name: str, known: Topology, told: PeerAddresses, is_copy: bool) -> bool:
    """Return whether the settings describe a copy at another address, or a whole cluster that has moved.

    Any other difference may be another way to write the same addresses, so the node starts with the members that it
    has stored. That is safe even for a copy: peers admit only the process that answers at the address they know.
    """
    own = known.by_name[name]
    (host, port) = told[name]
    stored = HostPort(own.peer_host, own.peer_port)
    given = HostPort(host, port)
    if len(known.members) == 1 or stored == given:
        return False
    is_same_socket = stored.port == given.port and stored.is_loopback and given.is_loopback
    keeps_a_port = any(one.name in told and told[one.name][1] == one.peer_port for one in known.members)
    return (is_copy and not is_same_socket) or not keeps_a_port


async def _refuse_unless_changed(config: NodeConfig, known: Topology, told: PeerAddresses, ask: Ask | None) -> None:
    """Raise DataDirectoryUnusable, unless the members were changed while this node was down, which may explain
    its settings.

    This asks only the members on whose addresses the data directory and the settings agree.
    """
    agreed = [one for one in known.members if told.get(one.name) == (one.peer_host, one.peer_port)]
    newest = None if ask is None else await ask(known, [HostPort(one.peer_host, one.peer_port) for one in agreed])
    if not (isinstance(newest, Topology) and newest.is_changed):
        raise DataDirectoryUnusable(
            f"{config.data} belongs to a cluster whose members can't be changed by settings: "
            f"{address_mismatch(known, told)}. "
            "Nothing was touched. If this folder is a copy (a backup, a rehearsal), or "
            "the whole cluster has moved, add --new-cluster on each of its nodes: with all their keys they become a "
            "cluster of their own, which never talks to the old one. Otherwise start this node with the members that "
            "it knows, and see `kvstore cluster`"
        )


def _where_it_is_now(known: Topology, host: str, port: int, zone: str) -> Topology:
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


def _refuse_unless_owned(config: NodeConfig, found: bytes | None, mine: str, whose: str) -> None:
    owner = mine if found is None else found.decode()
    if owner != mine:
        raise DataDirectoryUnusable(
            f"{config.data} is the folder of {whose}{owner}, not of {mine}; nothing was touched. "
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


async def _take_over(
    config: NodeConfig, engine: StorageEngine, known: Topology, topology: Topology, now_ms: int
) -> None:
    """Makes the folder one of the new cluster.

    What its node remembers of the others was true of the originals, and so was what they remembered of it: copies of
    different moments, started without being told so, send one another into recovery for ever.
    """
    facts = engine.metadata
    ceiling_ms = max(int(facts.get(CLOCK_CEILING, b"0")), now_ms) + RESERVE_MS
    batch = StorageBatch(
        metadata={
            TOPOLOGY: encode_topology(topology),
            CLUSTER: config.cluster_name.encode(),
            PEERS: keep_only_incarnations(facts.get(PEERS)),
            UNVERIFIED_FROM: b"",
            RECOVERY: b"",
            DIRECTORY_IDENTITY: b"",
            CLOCK_CEILING: str(ceiling_ms).encode(),
        }
    )
    if not await _is_whole(engine, known.partitions):
        log.error("this copy has not all that its node had: it was made while the node wrote", data=str(config.data))
        if topology.n > 1:
            batch.metadata[RECOVERY] = b"its folder is a copy that was made while the node wrote, and not all is in it"
    await _keep_hints_for(topology, engine, batch)
    await engine.write(batch)
    names = [member.name for member in topology.members]
    log.warning("this folder is a copy, and belongs to a cluster of its own from now on", members=names,
                cluster_id=topology.cluster_id, copy_of=known.cluster_id)  # fmt: skip
    if not copies_have_all_writes(known, topology):
        log.warning("too few folders were copied to have all writes: what only the others had is missing",
                    others=[member.name for member in known.members if member.name not in names])  # fmt: skip


async def _is_whole(engine: StorageEngine, partitions: int) -> bool:
    """Whether the rows come to the sums that were written with them: files copied one by one may not fit together."""
    sums = {leaf: total for leaf, total in engine.leaves.items() if total}
    return not engine.leaves_are_corrupt and sums == await HashTrees(partitions, {}).rebuild(engine)


async def _keep_hints_for(topology: Topology, engine: StorageEngine, batch: StorageBatch) -> None:
    """Hints for members that the new cluster has not go, unless others are to have them, too."""
    number = 0
    is_complete = False
    while not is_complete:
        page = await engine.hints(number, HINTS_AT_ONCE, 1 << 24)
        for number, hint in page.hints.items():
            targets = tuple(node_id for node_id in hint.targets if node_id in topology.by_node_id)
            if not targets:
                batch.drop_hints.add(number)
            elif targets != hint.targets:
                batch.hints[number] = structs.replace(hint, targets=targets)
        number = max((number, *page.hints, *page.corrupt))
        is_complete = page.complete
