"""Tests a single replica: reply order, durability, restoring records, the record cache and purging."""

import asyncio
import gc
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from random import Random

import pytest

from kvstore.cluster.model.requests import WriteOk
from kvstore.cluster.protocol.messages.replication import (
    Accept,
    Accepted,
    PeerReply,
    Prepare,
    Promised,
    ReadRecord,
    RecordReply,
    Unhealthy,
)
from kvstore.cluster.replica.filters.key_filter import KeyFilter
from kvstore.cluster.replica.filters.large_values import SMALL_VALUE_BYTES_MAX, LargeValueFilter
from kvstore.cluster.replica.hash_trees import digest
from kvstore.cluster.replica.record_cache import ENTRY_OVERHEAD_BYTES, STALE_KEYS_MAX, RecordCache
from kvstore.cluster.runtime.ballot_clock import AHEAD_MS_MAX, BALLOT_MS_SHIFT
from kvstore.storage.ballot import BALLOT_MAX, NONE
from kvstore.storage.engine import CorruptState
from kvstore.storage.keyspace import HASH_BITS, hashes_of
from kvstore.storage.record import Record, ReplicaState
from tests.support.in_process_cluster import Cluster, form_cluster
from tests.support.tiers import quick_first

KEY = b"key"


def _record(cluster: Cluster, node_id: int, value: bytes, *, weak: bool = False) -> Record:
    ballot = cluster.nodes[node_id].ballots.next_ballot()
    return Record(ballot, ballot, weak, value)


async def test_failing_callback_does_not_block_other_keys_of_the_same_load() -> None:
    cluster = await form_cluster()
    replica = cluster.nodes[0].replica
    replied = list[int]()
    replica.handle(ReadRecord(b"a", value=True), _fail, 0)
    for token, key in enumerate((b"a", b"b", b"b"), start=1):
        replica.handle(ReadRecord(key, value=True), lambda token, _: replied.append(token), token)
    await asyncio.sleep(1)
    replica.handle(ReadRecord(b"b", value=True), lambda token, _: replied.append(token), 4)
    assert replied == [1, 2, 3, 4]


def _fail(*_: object) -> None:
    raise RuntimeError("this callback fails")


async def test_requests_waiting_for_a_load_are_answered_in_arrival_order() -> None:
    cluster = await form_cluster()
    replied: list[int] = []
    for number in range(20):
        cluster.nodes[0].replica.handle(ReadRecord(KEY, value=True), lambda token, _: replied.append(token), number)
    await asyncio.sleep(1)
    assert replied == list(range(20))


async def test_reply_waits_until_its_record_is_committed() -> None:
    """A power failure would lose an uncommitted value, so even a read must wait."""
    cluster = await form_cluster()
    node = cluster.nodes[0]
    await cluster.send(0, ReadRecord(KEY, value=True))
    node.disk_ready.clear()
    record = _record(cluster, 0, b"value")
    replies: list[PeerReply] = []
    for request in (Accept(KEY, record, NONE), ReadRecord(KEY, value=True)):
        node.replica.handle(request, lambda _, reply: replies.append(reply), 0)
    await asyncio.sleep(1)
    assert replies == []
    assert node.replica.peek_committed(KEY) is None
    node.disk_ready.set()
    await asyncio.sleep(1)
    assert replies == [Accepted(False), RecordReply(record, False)]


async def test_displaced_weak_record_is_stored_before_the_reply() -> None:
    """The weak write was acknowledged, and the strong write that displaces it may still fail."""
    cluster = await form_cluster()
    weak = _record(cluster, 0, b"weak", weak=True)
    strong = _record(cluster, 0, b"strong")
    await cluster.send(0, Accept(KEY, weak, NONE))
    assert await cluster.send(0, Accept(KEY, strong, NONE)) == Accepted(False)
    assert cluster.nodes[0].engine.directory.displaced_writes == {(KEY, weak.version): weak}


async def test_restore_displaces_a_record_that_is_evicted_meanwhile(monkeypatch: pytest.MonkeyPatch) -> None:
    """The key leaves the cache while other keys load. Treating it as absent would lose an acknowledged weak write and
    corrupt the leaf sum.
    """
    cluster = await form_cluster()
    node = cluster.nodes[0]
    monkeypatch.setattr(node.replica.states.cache, "_bytes_max", 1)
    weak = _record(cluster, 0, b"weak", weak=True)
    committed_record = _record(cluster, 1, b"committed")
    await cluster.send(0, Accept(KEY, weak, NONE))
    assert node.replica.peek(KEY) is not None
    load = node.engine.load

    async def load_while_others_read(keys: Sequence[bytes], **_: bool) -> dict[bytes, ReplicaState | CorruptState]:
        if b"other" not in keys:
            await cluster.send(0, ReadRecord(b"other", value=True))
            assert node.replica.peek(KEY) is None
        return await load(keys)

    monkeypatch.setattr(node.engine, "load", load_while_others_read)
    await node.commits.wait(
        await node.replica.restorer.restore({KEY: committed_record, b"missing": None}, committed_record.ballot)
    )
    assert node.engine.directory.displaced_writes == {(KEY, weak.version): weak}
    leaf = node.trees.leaf_of(KEY)
    assert node.trees.sum_of(leaf) == node.engine.directory.leaves[leaf] == digest(KEY, committed_record.ballot)


@pytest.mark.parametrize("is_held_by_others", [False, True])
async def test_restore_keeps_an_intact_row_behind_a_corrupt_index_entry(is_held_by_others: bool) -> None:
    """The row holds the only copy of an acknowledged weak write."""
    cluster = await form_cluster()
    node = cluster.nodes[0]
    weak = _record(cluster, 0, b"weak", weak=True)
    newer = _record(cluster, 1, b"newer")
    committed_record = newer if is_held_by_others else None
    await cluster.send(0, Accept(KEY, weak, NONE))
    node.replica.states.mark_corrupt(KEY, "its index entry is corrupt")
    await node.commits.wait(await node.replica.restorer.restore({KEY: committed_record}, newer.ballot))
    assert node.engine.directory.states[KEY] == ReplicaState(newer.ballot, newer if is_held_by_others else weak)
    assert node.engine.directory.displaced_writes == ({(KEY, weak.version): weak} if is_held_by_others else {})
    assert KEY not in node.replica.states.corrupt


async def test_load_that_started_before_a_restore_does_not_overwrite_it(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = await form_cluster()
    node = cluster.nodes[0]
    node.replica.states.cache.key_filter.is_complete = False  # This forces a lookup on disk.
    committed_record = _record(cluster, 1, b"committed")
    load = node.engine.load
    may_continue = asyncio.Event()

    async def blocked_load(keys: Sequence[bytes], **_: bool) -> dict[bytes, ReplicaState | CorruptState]:
        found = await load(keys)
        await may_continue.wait()
        return found

    replies: list[PeerReply] = []
    with monkeypatch.context() as patch:
        patch.setattr(node.engine, "load", blocked_load)
        node.replica.handle(ReadRecord(KEY, value=True), lambda _, reply: replies.append(reply), 0)
        await asyncio.sleep(1)
    await node.commits.wait(await node.replica.restorer.restore({KEY: committed_record}, committed_record.ballot))
    may_continue.set()
    await asyncio.sleep(1)
    assert replies == [RecordReply(committed_record, False)]
    assert node.replica.peek(KEY) == ReplicaState(committed_record.ballot, committed_record)


@pytest.mark.parametrize("ahead", [BALLOT_MAX, AHEAD_MS_MAX << BALLOT_MS_SHIFT], ids=["the last ballot", "a year"])
async def test_ballot_far_in_the_future_is_rejected(ahead: int) -> None:
    """Adopting such a ballot from a broken or hostile peer would exhaust the ballots, and the node could never write
    again.
    """
    cluster = await form_cluster()
    ballot = min(BALLOT_MAX, cluster.nodes[0].ballots.next_ballot() + ahead)
    record = Record(ballot, ballot, False, b"poison")
    small = _record(cluster, 0, b"small")
    for request in (Prepare(KEY, ballot), Accept(KEY, record, NONE), Accept(KEY, small, ballot)):
        assert isinstance(await cluster.send(0, request), Unhealthy)
    own = cluster.nodes[0].ballots.next_ballot()
    assert own < ballot
    assert await cluster.send(0, Prepare(KEY, own)) == Promised(None)


async def test_key_that_was_never_stored_is_not_looked_up_on_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = await form_cluster()
    await cluster.put(0, KEY, b"value")
    node = cluster.nodes[0]
    loaded = list[bytes]()
    load = node.engine.load

    async def recording_load(keys: Sequence[bytes], **_: bool) -> dict[bytes, ReplicaState | CorruptState]:
        loaded.extend(keys)
        return await load(keys)

    monkeypatch.setattr(node.engine, "load", recording_load)
    node.replica.states.cache.remove(KEY)
    for key in (b"never held", KEY):
        await cluster.send(0, ReadRecord(key, value=True))
    assert loaded == [KEY]


async def test_uncached_key_is_read_without_waiting_only_if_its_value_is_small() -> None:
    cluster = await form_cluster()
    await cluster.put(0, b"small", b"x")
    await cluster.put(0, b"large", b"x" * (SMALL_VALUE_BYTES_MAX + 1))
    await asyncio.sleep(1)
    node = cluster.nodes[0]
    node.engine.loads_inline = True
    node.replica.states.cache._bytes_max = 1
    node.replica.states.shrink()
    replies = dict[int, PeerReply]()
    for token, key in enumerate((b"small", b"large")):
        node.replica.handle(ReadRecord(key, value=True), replies.__setitem__, token)
    assert replies == {0: RecordReply(node.engine.directory.states[b"small"].record, False)}
    assert node.replica.peek_readable(b"small") == node.engine.directory.states[b"small"]
    assert len(node.replica.states.cache) == 0


def test_key_filter_knows_every_added_key_and_few_others() -> None:
    key_filter = KeyFilter()
    key_filter.is_complete = True
    held = [b"held/%d" % number for number in range(200_000)]
    key_filter.add_all(hashes_of(held[:1_000]))
    key_filter.add_new(held[1_000:])
    assert not any(map(key_filter.is_new, held))
    others = [b"other/%d" % number for number in range(20_000)]
    assert list(map(key_filter.is_new, others)).count(False) <= 5


async def test_size_of_an_uncached_value_must_be_looked_up_only_if_it_is_large() -> None:
    cluster = await form_cluster()
    await cluster.put(0, b"small", b"x" * 100)
    await cluster.put(0, b"large", b"x" * (SMALL_VALUE_BYTES_MAX + 1))
    await asyncio.sleep(1)
    node = cluster.nodes[0]
    cache = node.replica.states.cache
    cache._bytes_max = 1
    node.replica.states.shrink()
    assert [node.sizes.size_bound(key) for key in (b"small", b"large")] == [SMALL_VALUE_BYTES_MAX, None]
    cache.large_values = LargeValueFilter()  # A restarted node knows nothing until it has read its disk.
    assert node.sizes.size_bound(b"small") is None
    await cache.large_values.fill(node.engine)
    assert [node.sizes.size_bound(key) for key in (b"small", b"large")] == [SMALL_VALUE_BYTES_MAX, None]


def test_cycle_collector_does_not_track_cache_entries() -> None:
    """Otherwise collections would take longer as the cache fills."""
    cache = RecordCache(1 << 20)
    cache.put(KEY, ReplicaState(), 0)
    assert not gc.is_tracked(cache.get(KEY))


async def test_replica_rejects_all_requests_for_a_corrupt_record() -> None:
    """The promise may be lost with the record. The other replicas keep serving the key."""
    cluster = await form_cluster()
    await cluster.put(0, KEY, b"value")
    cluster.nodes[0].replica.states.cache.remove(KEY)
    cluster.nodes[0].engine.corrupt_row(KEY, "the checksum does not match")
    for request in (ReadRecord(KEY, value=True), Prepare(KEY, cluster.nodes[1].ballots.next_ballot())):
        assert isinstance(await cluster.send(0, request), Unhealthy)
    assert isinstance(await cluster.put(1, KEY, b"value"), WriteOk)
    assert cluster.nodes[0].replica.peek(KEY) is None


# -- The record cache --------------------------------------------------------------------------------------------------


def _put(cache: RecordCache, key: bytes, ticket: int, size: int = 0) -> None:
    cache.put(key, ReplicaState(1, Record(1, 1, False, bytes(size))), ticket)


def test_cache_never_evicts_uncommitted_entries() -> None:
    """A reload from disk would lose a promise or a record that is about to be acknowledged."""
    cache = RecordCache(3 * ENTRY_OVERHEAD_BYTES)
    for ticket in range(1, 11):
        _put(cache, b"%d" % ticket, ticket)
        cache.shrink(committed=0)
    assert len(cache) == 10
    cache.shrink(committed=4)
    assert [cache.get(b"%d" % ticket) is not None for ticket in range(1, 11)] == [False] * 4 + [True] * 6
    cache.shrink(committed=10)
    assert cache.size_bytes <= 3 * ENTRY_OVERHEAD_BYTES


def test_cache_evicts_unused_entries_first() -> None:
    """A read protects an entry for one pass of the clock hand."""
    cache = RecordCache(3 * (ENTRY_OVERHEAD_BYTES + 1))
    for key in (b"a", b"b", b"c"):
        _put(cache, key, 0)
    cache.get(b"a")
    _put(cache, b"d", 0)
    cache.shrink(committed=0)
    assert {key for key, _ in cache.entries_in(0, 1 << HASH_BITS)} == {b"a", b"c", b"d"}
    for key in (b"e", b"f", b"g"):
        _put(cache, key, 0)
        cache.shrink(committed=0)
    assert {key for key, _ in cache.entries_in(0, 1 << HASH_BITS)} == {b"e", b"f", b"g"}


def test_cache_counts_a_removed_and_reinserted_key_once() -> None:
    """The clock queue still contains the removed key."""
    cache = RecordCache(3 * (ENTRY_OVERHEAD_BYTES + 1))
    for key in (b"a", b"b"):
        _put(cache, key, 0)
    cache.remove(b"a")
    for key in (b"a", b"c", b"d"):
        _put(cache, key, 0)
        cache.shrink(committed=0)
        assert cache.size_bytes == (ENTRY_OVERHEAD_BYTES + 1) * len(cache) <= 3 * (ENTRY_OVERHEAD_BYTES + 1)
    assert len(cache) == 3


def test_constantly_written_key_does_not_block_eviction_of_other_keys() -> None:
    """The key is uncommitted whenever the clock hand reaches it."""
    cache = RecordCache(20 * (ENTRY_OVERHEAD_BYTES + 8))
    for ticket in range(1, 200):
        _put(cache, b"hot", ticket)
        for number in range(10):
            _put(cache, b"%d/%d" % (ticket, number), ticket - 1)
        cache.shrink(committed=ticket - 1)
        assert len(cache) <= 24
        assert cache.get(b"hot") is not None


def test_removed_keys_do_not_accumulate_in_the_clock_queue() -> None:
    """Every purged tombstone enters and leaves the cache, even if the cache is never full."""
    cache = RecordCache(1 << 30)
    _put(cache, b"stays", 0)
    for number in range(20_000):
        _put(cache, b"%d" % number, 0)
        cache.remove(b"%d" % number)
    assert len(cache._clock_queue) < 2 * STALE_KEYS_MAX
    assert [key for key, _ in cache.entries_in(0, 1 << HASH_BITS)] == [b"stays"]
    assert cache.size_bytes == ENTRY_OVERHEAD_BYTES + 5


def test_cache_size_stays_exact_across_replacement_and_eviction() -> None:
    cache = RecordCache(10_000)
    for size in (5_000, 100, 8_000):
        _put(cache, b"key", 0, size)
        assert cache.size_bytes == ENTRY_OVERHEAD_BYTES + 3 + size
    _put(cache, b"other", 0, 9_000)
    cache.shrink(committed=0)
    (left,) = cache.entries_in(0, 1 << HASH_BITS)
    assert cache.size_bytes == ENTRY_OVERHEAD_BYTES + len(left[0]) + {b"key": 8_000, b"other": 9_000}[left[0]]
    _put(cache, b"huge", 0, 50_000)
    cache.shrink(committed=0)
    assert (len(cache), cache.size_bytes) == (0, 0)


# -- Purging -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("seed", quick_first(3, range(12)))
async def test_concurrent_purge_loses_no_value_or_promise(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """The rows to purge are selected on disk, and their keys are written, loaded and evicted before the purge."""
    random = Random(seed)
    cluster = await form_cluster(1, replicas=1, partitions=2)
    node = cluster.nodes[0]
    directory = node.engine.directory
    replica = node.replica
    monkeypatch.setattr(replica.states.cache, "_bytes_max", random.choice([1, 4 * ENTRY_OVERHEAD_BYTES, 1 << 20]))
    for name in ("load", "purgeable"):
        monkeypatch.setattr(node.engine, name, _with_random_delays(getattr(node.engine, name), random))
    promised = Counter[bytes]()
    newest = dict[bytes, Record]()
    purged = 0

    async def write() -> None:
        for _ in range(50):
            key = random.choice([b"k%d" % number for number in range(12)])
            ballot = node.ballots.next_ballot()
            await asyncio.sleep(random.choice([0, 0, 0.005, 0.05]))
            before = promised[key]
            if node.disk_ready.is_set():
                node.disk_ready.clear()
                asyncio.get_running_loop().call_later(random.choice([0.002, 0.02]), node.disk_ready.set)
            if random.random() < 0.2:
                reply = await cluster.send(0, Prepare(key, ballot))
            else:
                record = Record(ballot, ballot, False, None if random.random() < 0.6 else b"value")
                reply = await cluster.send(0, Accept(key, record, NONE))
                if isinstance(reply, Accepted):
                    newest[key] = max(record, newest.get(key, record), key=lambda record: record.ballot)
            if isinstance(reply, Promised | Accepted):
                assert ballot >= before, "a promise was forgotten"
                promised[key] = max(promised[key], ballot)

    async def purge(partition: int) -> None:
        nonlocal purged
        for _ in range(15):
            await asyncio.sleep(random.choice([0.01, 0.05]))
            purged += (await replica.partitions.purge(partition, node.ballots.next_ballot(), 0))[0]

    await asyncio.gather(*(write() for _ in range(8)), purge(0), purge(1))
    await node.commits.wait(node.commits.ticket)
    assert purged
    values = {key: record for key, record in newest.items() if record.value is not None}
    records = {key: state.record for key, state in directory.states.items() if state.record is not None}
    assert {key: record for key, record in records.items() if record.value is not None} == values
    sums = Counter[int]()
    for key, record in records.items():
        sums[node.trees.leaf_of(key)] += digest(key, record.ballot)
    for leaf in (*node.trees.leaves_of(0), *node.trees.leaves_of(1)):
        assert node.trees.sum_of(leaf) == directory.leaves.get(leaf, 0) == sums[leaf] & (1 << 64) - 1


def _with_random_delays(
    call: Callable[..., Awaitable[object]], random: Random
) -> Callable[..., Coroutine[object, object, object]]:
    """Wrap an engine call in random delays, before and after the call reads the data."""

    async def slow(*arguments: object, **options: bool) -> object:
        await asyncio.sleep(random.choice([0, 0, 0.001, 0.01]))
        found = await call(*arguments, **options)
        await asyncio.sleep(random.choice([0, 0, 0.001, 0.01]))
        return found

    return slow
