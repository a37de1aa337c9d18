"""Tests that a replica treats a block of accepts exactly like the same accepts one by one."""

from __future__ import annotations

import asyncio
from random import Random
from unittest.mock import patch

import pytest

from kvstore.cluster.protocol.messages.replication import Accept, Accepted, AcceptMany, Prepare, ReadRecord, Refused
from kvstore.cluster.replica.blocks import BLOCK_KEYS_MIN
from kvstore.cluster.replica.hash_trees import HashTrees
from kvstore.storage.ballot import NONE
from kvstore.storage.record import Record
from kvstore.storage.request_log import LoggedRequest, RequestId, RequestLog
from tests.support.in_process_cluster import PARTITIONS, form_cluster, until

KEYS = [b"block/%d" % number for number in range(6 * BLOCK_KEYS_MIN)]


def block_of(ballot, value=b"new", keys=KEYS):
    return AcceptMany([Accept(key, Record(ballot, ballot, False, value), NONE) for key in keys])


def evict(node):
    for key, _ in node.replica.states.cache.entries():
        if key in KEYS:
            node.replica.states.cache.remove(key)


def random_record(random, ballot):
    kind = random.randrange(30)
    requests = RequestLog((LoggedRequest(RequestId(1, ballot, 1, 0), ballot),)) if kind == 0 else None
    fences = {"lock": ballot % 100} if kind == 1 else None
    return Record(ballot, ballot, kind == 2, None if kind > 20 else b"%d" % ballot, "", 0, fences, None, requests)


def note_changes(node):
    changes = set()

    def on_accepted(writes, _):
        for key, before, record in writes:
            changes.add((key, before and (before.version, before.value is None), record.ballot))

    node.replica.states.subscribe_accepted(on_accepted)
    return changes


@pytest.mark.parametrize("seed", range(6))
async def test_block_has_the_same_effect_as_single_accepts(seed):
    random = Random(seed)
    cluster = await form_cluster()
    together, alone = cluster.nodes[1], cluster.nodes[2]
    changes = note_changes(together), note_changes(alone)
    ballots = list(cluster.nodes[0].ballots.next_ballots(100))
    for step in range(8):
        recent = ballots[10 * step : 10 * step + 20]
        for key in random.sample(KEYS, 8):
            prepare = Prepare(key, random.choice(recent))
            assert await cluster.send(1, prepare) == await cluster.send(2, prepare)
        partition, ballot = random.randrange(PARTITIONS), recent[2]
        for node in (together, alone):
            partitions = node.replica.partitions
            (partitions.raise_promise if step % 2 else partitions.raise_watermark)(partition, ballot)
            await partitions.drain()
            evict(node)
        sent = [Accept(key, random_record(random, random.choice(recent)), NONE) for key in random.sample(KEYS, 80)]
        replies = [await cluster.send(2, accept) for accept in sent]
        states = together.replica.states
        with patch.object(states, "write_block", wraps=states.write_block) as write_block:
            reply = await cluster.send(1, AcceptMany(sent))
        assert sorted(reply.skipped) == [index for index, one in enumerate(replies) if not isinstance(one, Accepted)]
        assert sum(len(call.args[0]) for call in write_block.call_args_list) >= BLOCK_KEYS_MIN
        directory = together.engine.directory
        assert directory.states == alone.engine.directory.states
        assert directory.displaced_writes == alone.engine.directory.displaced_writes
        assert changes[0] == changes[1]
        leaves = {leaf: total for leaf, total in directory.leaves.items() if total}
        assert leaves == await HashTrees(PARTITIONS, {}).rebuild(together.engine)


async def test_block_is_neither_acknowledged_nor_forgotten_before_it_is_on_disk():
    cluster = await form_cluster()
    node = cluster.nodes[1]
    lower, ballot = cluster.nodes[0].ballots.next_ballots(2)
    node.replica.states.cache._bytes_max = 0
    node.disk_ready.clear()
    replies = []
    node.on_request(block_of(ballot), 0, lambda _, reply: replies.append(reply), 0)
    node.on_request(Prepare(KEYS[0], lower), 0, lambda _, reply: replies.append(reply), 0)
    await asyncio.sleep(0)
    assert not replies
    node.disk_ready.set()
    await until(lambda: len(replies) == 2)
    assert replies[0].skipped == []
    assert isinstance(replies[1], Refused)


async def test_request_that_arrives_while_the_headers_are_read_follows_the_block():
    cluster = await form_cluster()
    node = cluster.nodes[1]
    first, second = cluster.nodes[0].ballots.next_ballots(2)
    await cluster.send(1, block_of(first, b"old"))
    evict(node)
    replies = []
    node.on_request(block_of(second), 0, lambda _, reply: replies.append(reply), 0)
    node.on_request(ReadRecord(KEYS[0], value=True), 0, lambda _, reply: replies.append(reply), 0)
    await until(lambda: len(replies) == 2)
    assert replies[0].skipped == []
    assert replies[1].record.value == b"new"


async def test_snapshot_that_opens_while_the_headers_are_read_gets_the_old_values():
    cluster = await form_cluster()
    node = cluster.nodes[1]
    first, second = cluster.nodes[0].ballots.next_ballots(2)
    await cluster.send(1, block_of(first, b"old"))
    evict(node)
    replies = []
    saved = []
    node.on_request(block_of(second, None), 0, lambda _, reply: replies.append(reply), 0)
    node.replica.states.preimage_hooks.append(saved.extend)
    await until(lambda: replies)
    assert {key: before.value for key, before, _ in saved} == dict.fromkeys(KEYS, b"old")


async def test_late_block_prevents_a_purge_of_tombstones():
    cluster = await form_cluster()
    barriers = cluster.nodes[1].replica.barriers
    late, watermark = cluster.nodes[0].ballots.next_ballots(2)
    partition = cluster.nodes[1].trees.partition_of(KEYS[0])
    barriers.open(partition, watermark, float("inf"))
    await cluster.send(1, block_of(late))
    assert "arrived late" in barriers.failure_reason(partition, watermark)


async def test_blocks_evict_older_entries_and_count_towards_the_cache_limit():
    cluster = await form_cluster()
    cache = cluster.nodes[1].replica.states.cache
    cache._bytes_max = bytes_max = 2_000 * len(KEYS)
    blocks = [[b"%d/%s" % (number, key) for key in KEYS] for number in range(6)]
    for keys in blocks:
        await cluster.send(1, block_of(cluster.nodes[0].ballots.next_ballot(), keys=keys))
        assert cache.uncached(keys) == []
        assert 500 * len(cache) < cache.size_bytes == sum(entry.size for _, entry in cache.entries()) <= bytes_max
    assert cache.uncached(blocks[0]) == blocks[0]
