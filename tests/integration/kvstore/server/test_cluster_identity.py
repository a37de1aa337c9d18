"""A copied folder that is made one of a new cluster; the rest is seen in
tests/e2e/cluster/test_cloned_data_directories.py."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from kvstore.api.addresses import parse_address, parse_members
from kvstore.cluster.membership.peer_history import PEERS, PeerHistory
from kvstore.cluster.membership.topology import Member, encode_topology, initial_topology
from kvstore.cluster.recovery.startup_check import DIRECTORY_IDENTITY, RECOVERY
from kvstore.cluster.replica.hash_trees import HashTrees, digest
from kvstore.server.config.node_config import NodeConfig
from kvstore.server.node.cluster_identity import TOPOLOGY, load_topology
from kvstore.storage.engine import DataDirectoryUnusable, StorageBatch
from kvstore.storage.keyspace import hash_of
from kvstore.storage.record import Hint, Record, ReplicaState
from tests.support.memory_engine import MemoryDirectory, MemoryEngine

KNOWN = initial_topology(
    "kvstore", {name: ("10.0.0.1", port) for port, name in enumerate(("n1", "n2", "n3"), 7101)}, {}, 3, 4
)
RECORD = Record(9, 9, True, b"value")


def told(members: str) -> NodeConfig:
    """A new cluster of copies, as n3 is told of it."""
    listed = parse_members(members)
    peer = next(member.peer for member in listed if member.name == "n3")
    return NodeConfig(
        name="n3", data=Path("copy"), http=parse_address("127.0.0.1:1"), peer=peer, members=listed, new_cluster=True
    )


ALL = told("n1=127.0.0.1:1,n2=127.0.0.1:2,n3=127.0.0.1:3")
ALONE = told("n3=127.0.0.1:3")
IN_PLACE = told("n1=10.0.0.1:7101,n2=10.0.0.1:7102,n3=10.0.0.1:7103")


async def copy(*, is_torn: bool = False, place: bytes = b"here") -> MemoryEngine:
    """n3's folder with one key, which was sent into recovery by copies of other moments."""
    trees = HashTrees(4, {})
    peers = PeerHistory(None)
    peers.note_full_member(0, "folder of n1", 7, 1_000)
    leaf, total = trees.replace_digest(hash_of(b"key"), 0, digest(b"key", RECORD.ballot))
    facts = {TOPOLOGY: encode_topology(KNOWN), PEERS: peers.pack(), RECOVERY: b"it is older", DIRECTORY_IDENTITY: place}
    hints = {1: Hint(b"key", RECORD, (0, 2), True), 2: Hint(b"key", RECORD, (1,), False)}
    folder = MemoryDirectory()
    states = {} if is_torn else {b"key": ReplicaState(RECORD.ballot, RECORD)}
    folder.apply(StorageBatch(states=states, leaves={leaf: total}, metadata=facts, hints=hints))
    engine = MemoryEngine(folder)
    await engine.open()
    return engine


async def test_what_was_true_of_the_originals_is_forgotten() -> None:
    """But for whose folder each member has: an empty one among the copies must not pass for whole."""
    engine = await copy()
    topology = await load_topology(ALL, engine, "there", 0)
    assert topology == await load_topology(ALL, engine, "there", 0), "a flag that stays does nothing more"
    assert engine.metadata[RECOVERY] == b""
    remembered = PeerHistory(engine.metadata[PEERS]).history_for(0, 8)
    assert remembered is not None
    assert (remembered.incarnation, remembered.commit_sequence) == ("folder of n1", 0)


async def test_a_copy_that_is_not_whole_learns_the_rest_from_the_others() -> None:
    """Files that are copied one by one while the node writes may miss what was between them."""
    engine = await copy(is_torn=True)
    await load_topology(ALL, engine, "there", 0)
    assert b"incomplete copy" in engine.metadata[RECOVERY]


async def test_hints_for_members_that_are_not_copied_go() -> None:
    engine = await copy()
    await load_topology(ALONE, engine, "there", 0)
    assert {number: hint.targets for number, hint in engine.directory.hints.items()} == {1: (2,)}


async def test_a_node_that_is_no_copy_does_not_leave_its_cluster() -> None:
    engine = await copy()
    with pytest.raises(DataDirectoryUnusable, match="would permanently detach it"):
        await load_topology(IN_PLACE, engine, "here", 0)
    assert await load_topology(IN_PLACE, engine, "there", 0) != KNOWN, "put back from a copy"
    engine = await copy(place=b"here before")
    assert await load_topology(IN_PLACE, engine, "here", 0) != KNOWN, "the same, and it has run since"


async def test_a_cluster_of_one_goes_on_at_another_peer_address_and_in_another_zone() -> None:
    """Nobody else goes by them: a node that was moved, or started on another port, was refused as a copy."""
    engine = await copy()
    alone = await load_topology(ALONE, engine, "there", 0)
    elsewhere = replace(told("n3=127.0.0.1:4"), new_cluster=False, zone="attic")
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
async def test_the_stored_members_win_over_settings_that_are_written_differently(members: str, recorded: bytes) -> None:
    engine = await copy(place=recorded)
    assert await load_topology(replace(told(members), new_cluster=False), engine, "here", 0) == KNOWN


@pytest.mark.parametrize(
    ("members", "place"),
    [("n1=db1:7101,n2=db2:7102,n3=db3:7103", "there"), ("n1=db1:1,n2=db2:2,n3=db3:3", "here")],
    ids=["a copy on other machines", "a cluster on other ports"],
)
async def test_a_data_directory_that_is_started_elsewhere_is_refused(members: str, place: str) -> None:
    with pytest.raises(DataDirectoryUnusable, match="add --new-cluster"):
        await load_topology(replace(told(members), new_cluster=False), await copy(), place, 0)
