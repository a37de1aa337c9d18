"""Tests that the hash trees follow every write, match their copy on disk, and can be rebuilt from the rows."""

import asyncio

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.cluster.model.consistency import Level
from kvstore.cluster.replica import hash_trees
from kvstore.cluster.replica.hash_trees import LEAVES, HashTrees, pack, unpack
from kvstore.storage.ballot import NONE
from kvstore.storage.engine import StorageBatch
from kvstore.storage.keyspace import HASH_BITS, hash_of
from kvstore.storage.record import Record, ReplicaState
from tests.integration.storage.child_processes import change_ballot
from tests.support.in_process_cluster import Cluster, form_cluster
from tests.support.memory_engine import MemoryEngine

PARTITIONS = 4

keys = st.binary(min_size=1, max_size=8)
ballots = st.integers(1, 1 << 60)


def all_sums(trees: HashTrees) -> list[tuple[int, list[int]]]:
    return [(trees.root(partition), trees.leaf_sums(partition)) for partition in range(PARTITIONS)]


@given(history=st.lists(st.tuples(keys, ballots | st.just(NONE)), max_size=40))
def test_sums_depend_on_the_records_and_not_on_their_history(history: list[tuple[bytes, int]]) -> None:
    trees = HashTrees(PARTITIONS, {})
    held = dict[bytes, int]()
    on_disk = dict[int, int]()
    for key, ballot in history:
        leaf, total = change_ballot(trees, key, held.get(key, NONE), ballot)
        first, end = trees.leaf_bounds(leaf)
        assert first <= hash_of(key) < end
        assert leaf // LEAVES == trees.partition_of(key)
        held[key] = ballot
        on_disk[leaf] = total
    directly = HashTrees(PARTITIONS, {})
    for key in sorted(held):
        change_ballot(directly, key, NONE, held[key])
    assert all_sums(trees) == all_sums(directly) == all_sums(HashTrees(PARTITIONS, on_disk))


def test_different_keys_or_ballots_give_different_sums() -> None:
    seen = set()
    for held in ({b"a": 1}, {b"a": 2}, {b"b": 1}, {b"a": 1, b"b": 1}, {b"a": 1, b"b": 2}, {}):
        trees = HashTrees(1, {})
        for key, ballot in held.items():
            change_ballot(trees, key, NONE, ballot)
        seen.add(trees.root(0))
    assert len(seen) == 6


def test_swapping_the_ballots_of_two_keys_in_a_leaf_changes_the_sum() -> None:
    """A sum ignores order, so each digest must bind the key to its ballot."""
    trees = HashTrees(1, {})
    first = b"0"
    second = next(key for number in range(1, 10_000) if trees.leaf_of(key := b"%d" % number) == trees.leaf_of(first))
    one = HashTrees(1, {})
    other = HashTrees(1, {})
    for tree, ballots in ((one, (3, 4)), (other, (4, 3))):
        change_ballot(tree, first, NONE, ballots[0])
        change_ballot(tree, second, NONE, ballots[1])
    assert one.root(0) != other.root(0)


@pytest.mark.parametrize("partitions", [1, 7, 64])
def test_leaves_and_partitions_cover_the_key_space_without_gaps(partitions: int) -> None:
    trees = HashTrees(partitions, {})
    end = 0
    for partition in range(partitions):
        assert trees.partition_bounds(partition)[0] == end
        for leaf in trees.leaves_of(partition):
            assert trees.leaf_bounds(leaf)[0] == end
            end = trees.leaf_bounds(leaf)[1]
        assert trees.partition_bounds(partition)[1] == end
    assert end == 1 << HASH_BITS


def test_correcting_a_leaf_sum_corrects_the_partition_root() -> None:
    trees = HashTrees(PARTITIONS, {})
    correct = HashTrees(PARTITIONS, {})
    for number in range(1, 200):
        for tree in (trees, correct):
            change_ballot(tree, b"%d" % number, NONE, number)
    leaf = trees.leaf_of(b"7")
    trees.set_sum(leaf, 12345)
    assert all_sums(trees) != all_sums(correct)
    total = correct.sum_of(leaf)
    assert trees.set_sum(leaf, total + (1 << 64)) == (leaf, total)
    assert all_sums(trees) == all_sums(correct)


def test_pack_and_unpack_round_trip() -> None:
    numbers = [0, 1, (1 << 64) - 1, 1 << 63]
    assert unpack(pack(numbers)) == numbers
    assert len(pack(numbers)) == 8 * len(numbers)
    with pytest.raises(ValueError, match="8 bytes"):
        unpack(b"1234567")


async def test_rebuild_reads_all_rows_and_replaces_the_old_sums(monkeypatch: pytest.MonkeyPatch) -> None:
    engine = MemoryEngine()
    await engine.open()
    states = {b"%d" % number: ReplicaState(9, Record(number + 1, 1, False, None)) for number in range(100)}
    await engine.write(StorageBatch(states | {b"only a promise": ReplicaState(5)}))
    correct = HashTrees(PARTITIONS, {})
    wrong = HashTrees(PARTITIONS, {3: 7})
    for key, state in states.items():
        change_ballot(correct, key, NONE, state.ballot)
    monkeypatch.setattr(hash_trees, "ROWS_PER_PAGE", 7)
    rebuilt = await wrong.rebuild(engine)
    assert all_sums(wrong) == all_sums(correct) == all_sums(HashTrees(PARTITIONS, rebuilt))
    assert 0 not in rebuilt.values()


def assert_sums_match_rows(cluster: Cluster) -> None:
    """Check on each node that the leaf sums in memory and on disk match the rows on disk."""
    for node in cluster.nodes:
        directory = node.engine.directory
        rows = HashTrees(cluster.topology.partitions, {})
        for key, state in directory.states.items():
            change_ballot(rows, key, NONE, state.ballot)
        disk = HashTrees(cluster.topology.partitions, directory.leaves)
        for partition in range(cluster.topology.partitions):
            assert node.trees.leaf_sums(partition) == rows.leaf_sums(partition) == disk.leaf_sums(partition)
            assert node.trees.root(partition) == rows.root(partition) == disk.root(partition)


async def test_writes_at_every_consistency_level_update_the_sums() -> None:
    cluster = await form_cluster()
    for number in range(60):
        level = (Level.STRONG, Level.WEAK, Level.EVENTUAL)[number % 3]
        await cluster.put(number % 3, b"%d" % (number % 17), b"v%d" % number, level=level)
    await cluster.accept_on_one_replica(2, b"5", b"unsettled")
    await asyncio.sleep(30)
    assert_sums_match_rows(cluster)
    assert any(node.trees.root(partition) for node in cluster.nodes for partition in range(8))


async def test_node_rebuilds_corrupt_hash_trees_before_it_serves_requests() -> None:
    cluster = await form_cluster()
    for number in range(40):
        await cluster.put(0, b"%d" % number, b"v")
    await asyncio.sleep(5)
    directory = await cluster.kill(1)
    directory.leaves = {3: 3}
    directory.leaves_are_corrupt = True
    await cluster.start_node(1, directory)
    assert not directory.leaves_are_corrupt, "the sums must be on disk before the first request"
    await cluster.put(1, b"5", b"again")
    await asyncio.sleep(30)
    assert_sums_match_rows(cluster)
