"""Tests of starting a node on a copied or moved data directory, with and without --new-cluster.

tests/e2e/cluster/test_cloned_data_directories.py tests the same with real processes.
"""

from dataclasses import replace
from pathlib import Path

import pytest

from kvstore.api.parsers.addresses import parse_address, parse_members
from kvstore.cluster.identity.settings import IdentitySettings
from kvstore.cluster.identity.stored_identity import load_topology
from kvstore.cluster.membership.directory_state import DIRECTORY_IDENTITY, PEERS, RECOVERY, TOPOLOGY
from kvstore.cluster.membership.remembered_peers import RememberedPeers
from kvstore.cluster.membership.topology import Member, encode_topology, initial_topology
from kvstore.cluster.replica.hash_trees import HashTrees, digest
from kvstore.server.config.node_config import NodeConfig
from kvstore.server.member.identity_settings import identity_settings
from kvstore.storage.engine import DataDirectoryUnusable, StorageBatch
from kvstore.storage.keyspace import hash_of
from kvstore.storage.record import Hint, Record, ReplicaState
from tests.support.memory_engine import MemoryDirectory, MemoryEngine

ORIGINAL_TOPOLOGY = initial_topology(
    "kvstore", {name: ("10.0.0.1", port) for port, name in enumerate(("n1", "n2", "n3"), 7101)}, {}, 3, 4
)
RECORD = Record(9, 9, True, b"value")


def new_cluster_config(members: str) -> IdentitySettings:
    """Return the settings with which n3 starts a new cluster of copies with the given members."""
    listed = parse_members(members)
    peer = next(member.peer for member in listed if member.name == "n3")
    config = NodeConfig(
        name="n3", data=Path("copy"), http=parse_address("127.0.0.1:1"), peer=peer, members=listed, new_cluster=True
    )
    return identity_settings(config)


ALL_COPIED = new_cluster_config("n1=127.0.0.1:1,n2=127.0.0.1:2,n3=127.0.0.1:3")
ONLY_N3 = new_cluster_config("n3=127.0.0.1:3")
SAME_ADDRESSES = new_cluster_config("n1=10.0.0.1:7101,n2=10.0.0.1:7102,n3=10.0.0.1:7103")


async def open_copied_directory(*, is_torn: bool = False, directory_identity: bytes = b"here") -> MemoryEngine:
    """Open a copy of n3's data directory, which has one key and is marked for recovery as being out of date."""
    trees = HashTrees(4, {})
    peers = RememberedPeers(None)
    peers.note_full_member(0, "directory of n1", 7, 1_000)
    leaf, total = trees.replace_digest(hash_of(b"key"), 0, digest(b"key", RECORD.ballot))
    metadata = {
        TOPOLOGY: encode_topology(ORIGINAL_TOPOLOGY),
        PEERS: peers.pack(),
        RECOVERY: b"it is older",
        DIRECTORY_IDENTITY: directory_identity,
    }
    hints = {1: Hint(b"key", RECORD, (0, 2), True), 2: Hint(b"key", RECORD, (1,), False)}
    folder = MemoryDirectory()
    states = {} if is_torn else {b"key": ReplicaState(RECORD.ballot, RECORD)}
    folder.apply(StorageBatch(states=states, leaves={leaf: total}, metadata=metadata, hints=hints))
    engine = MemoryEngine(folder)
    await engine.open()
    return engine


async def test_new_cluster_forgets_the_recovery_marker_and_peer_commit_sequences() -> None:
    """The peers' data directory ids are kept, so that an empty directory among the copies is still detected."""
    engine = await open_copied_directory()
    topology = await load_topology(ALL_COPIED, engine, "there", 0)
    assert topology == await load_topology(ALL_COPIED, engine, "there", 0), "a second start must change nothing"
    assert engine.metadata[RECOVERY] == b""
    remembered = RememberedPeers(engine.metadata[PEERS]).state_before(0, 8)
    assert remembered is not None
    assert (remembered.incarnation, remembered.commit_sequence) == ("directory of n1", 0)


async def test_incomplete_copy_is_marked_for_recovery() -> None:
    """Files that are copied one by one while the node is writing may not be consistent with each other."""
    engine = await open_copied_directory(is_torn=True)
    await load_topology(ALL_COPIED, engine, "there", 0)
    assert b"incomplete copy" in engine.metadata[RECOVERY]


async def test_hints_for_members_outside_the_new_cluster_are_dropped() -> None:
    engine = await open_copied_directory()
    await load_topology(ONLY_N3, engine, "there", 0)
    assert {number: hint.targets for number, hint in engine.directory.hints.items()} == {1: (2,)}


async def test_new_cluster_is_refused_on_an_original_data_directory() -> None:
    engine = await open_copied_directory()
    with pytest.raises(DataDirectoryUnusable, match="would permanently detach it"):
        await load_topology(SAME_ADDRESSES, engine, "here", 0)
    assert await load_topology(SAME_ADDRESSES, engine, "there", 0) != ORIGINAL_TOPOLOGY, (
        "a restored copy may start a new cluster"
    )
    engine = await open_copied_directory(directory_identity=b"here before")
    assert await load_topology(SAME_ADDRESSES, engine, "here", 0) != ORIGINAL_TOPOLOGY, (
        "so may a copy that has run since"
    )


async def test_one_node_cluster_can_change_its_peer_address_and_zone() -> None:
    """No other node depends on the address or the zone, so the change must not be mistaken for a copy."""
    engine = await open_copied_directory()
    alone = await load_topology(ONLY_N3, engine, "there", 0)
    elsewhere = replace(new_cluster_config("n3=127.0.0.1:4"), new_cluster=False, zone="attic")
    moved = await load_topology(elsewhere, engine, "there", 0)
    assert alone is not None
    assert moved is not None
    assert moved.cluster_id == alone.cluster_id
    assert moved.members == (Member("n3", 2, "127.0.0.1", 4, "attic"),)


@pytest.mark.parametrize(
    "members",
    [
        "n1=db1:7101,n2=10.0.0.1:7102,n3=10.0.0.1:7103",
        "n1=db1:7101,n2=db2:7102,n3=db3:7103",
        "n1=10.0.0.1:9999,n3=10.0.0.1:7103",
        "n3=10.0.0.1:7103",
        "n1=10.0.0.1:7101,n2=10.0.0.1:7102,n3=10.0.0.1:7103,n4=10.0.0.1:7104",
        "n1=10.0.0.1:7101@a,n2=10.0.0.1:7102@b,n3=10.0.0.1:7103@c",
    ],
)
@pytest.mark.parametrize("recorded", [b"here", b""], ids=["the original", "written by an older release"])
async def test_stored_members_override_equivalent_settings(members: str, recorded: bytes) -> None:
    engine = await open_copied_directory(directory_identity=recorded)
    assert (
        await load_topology(replace(new_cluster_config(members), new_cluster=False), engine, "here", 0)
        == ORIGINAL_TOPOLOGY
    )


@pytest.mark.parametrize(
    ("members", "directory_identity"),
    [("n1=db1:7101,n2=db2:7102,n3=db3:7103", "there"), ("n1=db1:1,n2=db2:2,n3=db3:3", "here")],
    ids=["a copy on other machines", "a cluster on other ports"],
)
async def test_data_directory_started_at_other_addresses_is_refused(members: str, directory_identity: str) -> None:
    with pytest.raises(DataDirectoryUnusable, match="add --new-cluster"):
        await load_topology(
            replace(new_cluster_config(members), new_cluster=False),
            await open_copied_directory(),
            directory_identity,
            0,
        )
