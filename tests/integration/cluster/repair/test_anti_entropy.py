"""Tests that anti-entropy repairs replicas that differ, and exchanges little data between replicas that are equal."""

import asyncio
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable
from functools import partial
from random import Random

import pytest

from kvstore.cluster.membership.health import HealthFlag
from kvstore.cluster.model.changes import FORCED_READ_BACK, Merge
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.requests import WriteOk
from kvstore.cluster.protocol.messages.repair import (
    CompareEntries,
    CompareLeaves,
    CompareRoots,
    RepairPartition,
)
from kvstore.cluster.protocol.messages.replication import (
    Accept,
    AcceptMany,
    DigestRead,
    Forward,
    ForwardBatches,
    PeerReply,
    PeerRequest,
    Prepare,
    ReadRecord,
    Unhealthy,
)
from kvstore.cluster.repair.anti_entropy import comparison, loop, reconciler
from kvstore.cluster.replica.hash_trees import LEAVES, HashTrees, digest
from kvstore.storage.ballot import NONE, unix_ms_of
from kvstore.storage.engine import RowPage, RowSummary
from kvstore.storage.keyspace import hash_of
from kvstore.storage.record import Record, ReplicaState
from tests.integration.cluster.repair.anti_entropy_helpers import (
    COMPARE_REQUESTS,
    INTERVAL_S,
    SEVERAL_ROUNDS_S,
    accept_on,
    all_hold,
    are_equal,
    count_by_type,
    form_with_anti_entropy,
    new_record,
    records_on_disk,
    totals,
)
from tests.support.in_process_cluster import MANY_KEYS, Cluster, Delivery, Node, Rule, form_cluster, until
from tests.support.memory_engine import MemoryDirectory
from tests.support.message_recorder import record_requests_with_source
from tests.support.tiers import quick_first

# -- Convergence and traffic -------------------------------------------------------------------------------------------


async def test_equal_replicas_exchange_only_root_hashes_in_one_direction() -> None:
    cluster = await form_with_anti_entropy()
    for number in range(30):
        assert isinstance(await cluster.put(number % 3, b"key-%d" % number, b"value"), WriteOk)
    recorded = record_requests_with_source(cluster)
    await asyncio.sleep(10 * INTERVAL_S)
    compared = [
        (source, target, type(request)) for source, target, request in recorded if isinstance(request, COMPARE_REQUESTS)
    ]
    assert {kind for _, _, kind in compared} == {CompareRoots}
    assert {(source, target) for source, target, _ in compared} == {(0, 1), (0, 2), (1, 2)}
    assert 7 * 3 <= len(compared) <= 14 * 3
    assert totals(cluster, "keys_differed") == 0


@pytest.mark.extended
async def test_comparison_traffic_grows_with_the_differences_not_with_the_keys() -> None:
    """An equal partition costs a few bytes. A differing partition costs 2 KiB, plus one leaf per differing key."""
    keys = [b"user/%07d" % number for number in range(20_000)]
    base = MemoryDirectory()
    trees = HashTrees(64, {})
    for number, key in enumerate(keys, start=1):
        base.states[key] = ReplicaState(number, Record(number, number, False, b"value"))
        leaf, total = trees.replace_digest(hash_of(key), 0, digest(key, number))
        base.leaves[leaf] = total
    directories = {node_id: MemoryDirectory(states=dict(base.states), leaves=dict(base.leaves)) for node_id in range(2)}
    cluster = await form_cluster(2, partitions=64, anti_entropy_interval_s=INTERVAL_S, directories=directories)
    for node in cluster.nodes:
        add_row_index(node, keys)
    totals = cluster.nodes[0].anti_entropy.stats.totals
    await until(lambda: cluster.nodes[0].anti_entropy.stats.last_round_s)
    assert totals.keys_differed == 0
    assert 64 * 8 < totals.comparing_bytes < 2_000

    totals.comparing_bytes = 0
    records = {key: new_record(cluster, bytes(1_000)) for key in Random(5).sample(keys, 100)}
    for number, (key, record) in enumerate(records.items()):
        await accept_on(cluster, key, record, [number % 2])
    await until(partial(all_hold, cluster, records), 20)
    assert (totals.keys_differed, totals.keys_sent, totals.keys_fetched) == (100, 50, 50)
    assert 30 * 8 * LEAVES < totals.comparing_bytes < 300_000
    assert 100 * 1_000 < totals.record_bytes < 100 * 1_300


def add_row_index(node: Node, keys: Iterable[bytes]) -> None:
    """Give the memory engine a sorted index over a fixed set of keys, so that range scans are as cheap as on disk."""
    by_hash = sorted((hash_of(key), key) for key in keys)

    async def rows(first: int, end: int, after: tuple[int, bytes] | None, limit: int) -> RowPage:
        start = bisect_left(by_hash, (first, b"")) if after is None else bisect_right(by_hash, after)
        found = by_hash[start : bisect_left(by_hash, (end, b""))]
        states = [(key, node.engine.directory.states[key]) for _, key in found[:limit]]
        page = [
            RowSummary(
                key, state.promised, state.ballot, state.version, state.record is not None and not state.record.value, 0
            )
            for key, state in states
        ]
        return RowPage(page, len(found) <= limit)

    node.engine.rows = rows  # type: ignore[method-assign]


@pytest.mark.parametrize("count", quick_first(1, [1, 100]))
@pytest.mark.parametrize("newer", [(0,), (1,), (2,), (0, 2)])
async def test_newer_records_reach_all_replicas(count: int, newer: tuple[int, ...]) -> None:
    """Records move in both directions, whichever replica starts the comparison."""
    cluster = await form_with_anti_entropy()
    records = {}
    for key in MANY_KEYS[:count]:
        await cluster.put(0, key, b"old", needed=3)
        records[key] = new_record(cluster)
        await accept_on(cluster, key, records[key], newer)
    await until(partial(all_hold, cluster, records), 20)
    assert all(stored == record for key, record in records.items() for stored in records_on_disk(cluster, key)), (
        "the ballot must not change"
    )
    moved = totals(cluster, "keys_sent") + totals(cluster, "keys_fetched")
    assert totals(cluster, "keys_cleared") == 0
    assert count * (3 - len(newer)) <= moved <= count * 2


async def test_deletion_on_one_replica_reaches_the_others() -> None:
    cluster = await form_with_anti_entropy()
    await cluster.put(0, b"key", b"old", needed=3)
    tombstone = new_record(cluster, None)
    await accept_on(cluster, b"key", tombstone, [1])
    await until(partial(all_hold, cluster, {b"key": tombstone}), 20)


async def test_key_that_differs_on_all_replicas_converges_to_the_newest_record() -> None:
    cluster = await form_with_anti_entropy()
    newest: dict[bytes, Record] = {}
    for number, key in enumerate(MANY_KEYS[:30]):
        for node_id in (number, number + 1, number + 2):
            newest[key] = new_record(cluster, b"at-%d" % node_id, weak=number % 2 == 0)
            await accept_on(cluster, key, newest[key], [node_id % 3])
    await until(partial(all_hold, cluster, newest), 30)


async def test_weak_record_is_repaired_past_an_idle_promise_without_a_paxos_round() -> None:
    """Every strong write leaves a promise behind. Yielding to it would cost two rounds for each missed weak write."""
    cluster = await form_with_anti_entropy()
    records = {}
    for key in MANY_KEYS[:20]:
        await cluster.put(0, key, b"strong", needed=3)
        records[key] = new_record(cluster, weak=True)
        await accept_on(cluster, key, records[key], [0, 1])
    recorded = record_requests_with_source(cluster)
    await until(partial(all_hold, cluster, records), 20)
    assert all(stored == record for key, record in records.items() for stored in records_on_disk(cluster, key))
    assert count_by_type(recorded, Prepare, Forward, ForwardBatches) == {}
    assert any(isinstance(request, Accept) and request.yielding for _, _, request in recorded), (
        "the first accept must yield"
    )


async def test_weak_record_repair_yields_to_an_active_strong_proposer() -> None:
    """A promise that appears between the two checks belongs to a proposer that is about to write."""
    cluster = await form_with_anti_entropy()
    await cluster.put(0, b"key", b"strong", needed=3)
    record = new_record(cluster, weak=True)
    await accept_on(cluster, b"key", record, [0, 1])
    recorded = record_requests_with_source(cluster)
    cluster.network.add_rule(
        Delivery.DELIVERED, CompareEntries, target=2, on_match=lambda: promise_soon(cluster, 2, record)
    )
    await until(lambda: count_by_type(recorded, Accept), 20)
    first = next(request for _, target, request in recorded if isinstance(request, Accept) and target == 2)
    assert first.yielding
    assert records_on_disk(cluster, b"key")[cluster.topology.replicas_of(b"key").index(2)] != record
    await until(partial(all_hold, cluster, {b"key": record}), 20)
    assert totals(cluster, "keys_cleared") == 1


def promise_soon(cluster: Cluster, node_id: int, below: Record) -> None:
    """Make a replica promise a ballot below the record's, between the two checks that precede a repair."""
    node = cluster.nodes[node_id]
    state = node.replica.peek(b"key")
    assert state is not None
    prepare = Prepare(b"key", state.promised + 1)
    assert prepare.ballot < below.ballot
    asyncio.get_running_loop().call_later(
        reconciler.REPAIR_DELAY_S / 2, node.on_request, prepare, 0, lambda _, reply: None, 0
    )


@pytest.mark.parametrize("weak", quick_first(1, [False, True]))
@pytest.mark.parametrize("stuck", [0, 1, 2])
async def test_promise_of_a_dead_proposer_is_cleared(weak: bool, stuck: int) -> None:
    """The promise can be on the replica that starts the comparison or on its peer."""
    cluster = await form_with_anti_entropy()
    await cluster.put(0, b"key", b"old", needed=3)
    record = new_record(cluster, weak=weak)
    await accept_on(cluster, b"key", record, {0, 1, 2} - {stuck})
    highest = new_record(cluster).ballot
    await cluster.send(stuck, Prepare(b"key", highest))
    await until(partial(all_hold, cluster, {b"key": record}), 20)
    assert totals(cluster, "keys_cleared") >= 1
    assert all(stored is not None and stored.ballot > highest for stored in records_on_disk(cluster, b"key")), (
        "a Paxos round must clear the promise"
    )


@pytest.mark.usefixtures("stored_order")
async def test_weak_record_blocked_by_a_promise_is_merged_before_the_read_back() -> None:
    """A read-back alone could choose the older record of the other two replicas and displace the weak record."""
    cluster = await form_with_anti_entropy()
    key = cluster.key_with_primary(1)
    await cluster.put(1, key, b"old", needed=3)
    record = new_record(cluster, weak=True)
    await accept_on(cluster, key, record, [0])
    for node_id in (1, 2):
        await cluster.send(node_id, Prepare(key, new_record(cluster).ballot))
    recorded = record_requests_with_source(cluster)
    await until(partial(all_hold, cluster, {key: record}), 20)
    changes = []
    for request in [request for source, _, request in recorded if source == 0]:
        if isinstance(request, ForwardBatches):
            changes += [change for batch in request.batches for _, change in batch.changes]
        elif isinstance(request, Forward):
            changes.append(request.change)
    assert changes[:2] == [Merge(record), FORCED_READ_BACK]


async def test_records_are_repaired_only_on_the_replicas_of_their_key() -> None:
    cluster = await form_with_anti_entropy(5)
    records: dict[bytes, Record] = {}
    for number, key in enumerate(MANY_KEYS[:120]):
        records[key] = new_record(cluster, weak=number % 3 == 0)
        await accept_on(cluster, key, records[key], [cluster.topology.replicas_of(key)[number % 3]])
    await until(partial(all_hold, cluster, records), 30)
    for node_id, node in enumerate(cluster.nodes):
        assert all(node_id in cluster.topology.replicas_of(key) for key in node.engine.directory.states)


@pytest.mark.extended
async def test_more_differences_than_fit_in_a_reply_or_batch_are_all_repaired(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(comparison, "ROWS_MAX", 3)
    monkeypatch.setattr(comparison, "KEYS_PER_BATCH", 20)
    cluster = await form_with_anti_entropy(partitions=1)
    records = {}
    for key in MANY_KEYS:
        records[key] = new_record(cluster)
        await accept_on(cluster, key, records[key], [2])
    recorded = record_requests_with_source(cluster)
    await until(partial(all_hold, cluster, records), 300)
    rounds = [source for source, target, request in recorded if isinstance(request, CompareRoots) and source != target]
    assert len(rounds) > len(MANY_KEYS) / 100, "the repair must take several batches"


@pytest.mark.extended
async def test_next_batch_starts_without_waiting_for_the_next_interval(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(comparison, "KEYS_PER_BATCH", 10)
    cluster = await form_cluster(anti_entropy_interval_s=30.0)
    records = {}
    for key in MANY_KEYS[:100]:
        records[key] = new_record(cluster)
        await accept_on(cluster, key, records[key], [0, 2])
    await until(partial(all_hold, cluster, records), 1.25 * 30 + 20)


@pytest.mark.extended
async def test_partitions_that_a_full_batch_skipped_are_reported_as_differing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(comparison, "KEYS_PER_BATCH", 1)
    cluster = await form_with_anti_entropy()
    for key in MANY_KEYS[:100]:
        await accept_on(cluster, key, new_record(cluster), [2])
    recorded = record_requests_with_source(cluster)
    await until(
        lambda: len([entry for entry in recorded if entry[:2] == (0, 2) and isinstance(entry[2], CompareRoots)]) == 2,
        20,
    )
    reported = [
        request.differed for source, _, request in recorded if isinstance(request, CompareRoots) and source == 0
    ]
    assert max(len(differed or []) for differed in reported) >= 6
    await until(lambda: are_equal(cluster), 300)


# -- Failures during repair --------------------------------------------------------------------------------------------


@pytest.mark.extended
async def test_replicas_converge_despite_lost_messages() -> None:
    cluster = await form_with_anti_entropy()
    random = Random(7)
    records = {}
    for number, key in enumerate(MANY_KEYS[:60]):
        await cluster.put(0, key, b"old", needed=3)
        records[key] = new_record(cluster, weak=number % 2 == 0)
        await accept_on(cluster, key, records[key], [number % 3])
    faults = [Delivery.UNSENT, Delivery.LOST, Delivery.REPLY_LOST]
    rule_for = cluster.network.rule_for

    def lossy_rule_for(source: int, target: int, request: PeerRequest) -> Rule:
        if random.random() < 0.2 and isinstance(request, (*COMPARE_REQUESTS, ReadRecord, Accept, AcceptMany)):
            return Rule(random.choice(faults), (), None, None, 0.0)
        return rule_for(source, target, request)

    cluster.network.rule_for = lossy_rule_for  # type: ignore[method-assign]
    await until(partial(all_hold, cluster, records), 120)


@pytest.mark.extended
@pytest.mark.parametrize("kind", [Accept, CompareLeaves, CompareEntries, ReadRecord])
@pytest.mark.parametrize("is_detected", [True, False])
async def test_peer_that_dies_during_repair_does_not_block_other_peers(
    monkeypatch: pytest.MonkeyPatch, kind: type, is_detected: bool
) -> None:
    monkeypatch.setattr(reconciler, "BATCH_KEYS_MAX", 64)
    cluster = await form_with_anti_entropy()
    records = {}
    for key in MANY_KEYS[:400]:
        records[key] = new_record(cluster)
        await accept_on(cluster, key, records[key], [0])

    def die() -> None:
        if is_detected:
            cluster.network.cut_off(2)
        else:
            cluster.network.add_rule(Delivery.SILENT, target=2)
            cluster.network.add_rule(Delivery.UNSENT, source=2)

    cluster.network.add_rule(Delivery.DELIVERED, kind, target=2, on_match=die)
    recorded = record_requests_with_source(cluster)
    await until(
        lambda: all(
            records_on_disk(cluster, key)[index] == record
            for key, record in records.items()
            for index in first_two_positions(cluster, key)
        ),
        20,
    )
    await asyncio.sleep(60)
    assert not all_hold(cluster, records)
    to_dead_peer = [
        request
        for _, target, request in recorded
        if target == 2 and isinstance(request, ReadRecord | Accept | AcceptMany)
    ]
    assert len(to_dead_peer) < 300, "most repairs must not even be attempted"
    cluster.network.heal()
    await until(partial(all_hold, cluster, records), 60)


async def test_peer_that_becomes_unhealthy_during_repair_gets_no_more_requests() -> None:
    cluster = await form_with_anti_entropy()
    for key in MANY_KEYS[:400]:
        await accept_on(cluster, key, new_record(cluster), [2])
    for node in cluster.nodes[:2]:
        report_unhealthy = partial(node.peer_health.note_flags, 2, HealthFlag.RECOVERING)
        cluster.network.add_rule(
            Delivery.DELIVERED, ReadRecord, source=node.node_id, target=2, on_match=report_unhealthy
        )
    recorded = record_requests_with_source(cluster)
    await until(lambda: count_by_type(recorded, DigestRead), 20)
    await asyncio.sleep(0.1)
    assert count_by_type(recorded, ReadRecord) == {}


async def test_anti_entropy_continues_after_a_reply_that_never_arrives() -> None:
    """The request is dropped without an error, as if the peer had been paused."""
    cluster = await form_with_anti_entropy()
    for other in (1, 2):
        cluster.network.add_rule(Delivery.SILENT, *COMPARE_REQUESTS, source=other)
    record = new_record(cluster)
    await accept_on(cluster, b"key", record, [0, 2])
    cluster.network.add_rule(Delivery.SILENT, CompareEntries, target=1)
    await asyncio.sleep(SEVERAL_ROUNDS_S)
    cluster.network.rules.pop()
    await until(partial(all_hold, cluster, {b"key": record}), 30)


async def test_catch_up_does_not_wait_for_a_comparison_that_began_before_the_outage() -> None:
    """Only nodes 0 and 1 notice the outage, because node 2 never sees them as down."""
    cluster = await form_with_anti_entropy()
    recorded = record_requests_with_source(cluster)
    cluster.network.add_rule(Delivery.SILENT, *COMPARE_REQUESTS)
    await until(lambda: count_by_type(recorded, CompareRoots)["CompareRoots"] >= 3, 20)
    record = new_record(cluster)
    await accept_on(cluster, b"key", record, [2])
    cluster.network.cut_off(2)
    await asyncio.sleep(1)
    cluster.network.heal()
    await until(partial(all_hold, cluster, {b"key": record}), reconciler.REPAIR_DELAY_S / 2)


def first_two_positions(cluster: Cluster, key: bytes) -> list[int]:
    """Return the positions of nodes 0 and 1 in the key's preference list."""
    return [cluster.topology.replicas_of(key).index(node_id) for node_id in (0, 1)]


@pytest.mark.parametrize("newer", [0, 1])
async def test_link_that_works_in_one_direction_is_enough_for_repair(newer: int) -> None:
    """Node 0 normally starts the comparison with node 1. If node 0 cannot, node 1 starts it."""
    cluster = await form_with_anti_entropy()
    cluster.network.add_rule(Delivery.UNSENT, source=0, target=1)
    cluster.network.add_rule(Delivery.UNSENT, source=2)
    cluster.network.add_rule(Delivery.UNSENT, target=2)
    record = new_record(cluster)
    await accept_on(cluster, b"key", record, [newer])
    own, peer = (cluster.topology.replicas_of(b"key").index(node_id) for node_id in (0, 1))
    await until(lambda: records_on_disk(cluster, b"key")[own] == records_on_disk(cluster, b"key")[peer] == record, 60)


@pytest.mark.parametrize("recovering", [0, 2])
async def test_recovering_replica_takes_no_part_in_anti_entropy(recovering: int) -> None:
    cluster = await form_with_anti_entropy()
    await cluster.put(1, b"key", b"old", needed=3)
    record = new_record(cluster)
    health = cluster.nodes[recovering].health
    health.recovering.update(range(8))
    health.set_flag(HealthFlag.RECOVERING, "recovering")
    await accept_on(cluster, b"key", record, [1])
    partitions = [(cluster.nodes[1].trees.partition_of(b"key"), 0)]
    assert isinstance(await cluster.send(recovering, CompareRoots(1, partitions, [])), Unhealthy)
    assert isinstance(await cluster.send(recovering, RepairPartition(*partitions[0])), Unhealthy)
    recorded = record_requests_with_source(cluster)
    await asyncio.sleep(10 * INTERVAL_S)
    assert [request for _, target, request in recorded if target == recovering and isinstance(request, Accept)] == []
    assert [
        request for source, _, request in recorded if source == recovering and isinstance(request, COMPARE_REQUESTS)
    ] == []
    health.recovering.clear()
    health.clear_flag(HealthFlag.RECOVERING)
    await until(partial(all_hold, cluster, {b"key": record}), 20)


async def test_replica_with_a_full_disk_sends_records_but_receives_none() -> None:
    cluster = await form_with_anti_entropy()
    newer_on_full = new_record(cluster)
    newer_on_healthy = new_record(cluster)
    await accept_on(cluster, b"there", newer_on_full, [2])
    await accept_on(cluster, b"here", newer_on_healthy, [0])
    cluster.nodes[2].engine.directory.bytes_free = 1 << 10
    await until(lambda: cluster.nodes[2].health.flags & HealthFlag.READ_ONLY)
    await until(lambda: cluster.nodes[0].peer_health.flags.get(2))
    recorded = record_requests_with_source(cluster)
    await until(lambda: records_on_disk(cluster, b"there").count(newer_on_full) == 3, 20)
    await asyncio.sleep(20 * INTERVAL_S)
    assert [request for _, target, request in recorded if target == 2 and isinstance(request, Accept)] == []
    assert count_by_type((entry for entry in recorded if entry[:2] == (0, 2)), CompareRoots)["CompareRoots"] >= 3
    assert all(node.anti_entropy.stats.sync_status().differing == 1 for node in cluster.nodes[::2])
    cluster.nodes[2].engine.directory.bytes_free = 1 << 40
    await until(partial(all_hold, cluster, {b"here": newer_on_healthy}), 60)


# -- Concurrent requests -----------------------------------------------------------------------------------------------


@pytest.mark.extended
async def test_writes_in_flight_are_not_repaired() -> None:
    """Messages are delayed, so the replicas nearly always differ, but never for long."""
    cluster = await form_with_anti_entropy()
    random = Random(3)
    for node in cluster.nodes:
        slow_down(node, random)
    recorded = record_requests_with_source(cluster)
    end_s = asyncio.get_running_loop().time() + 10

    async def write(number: int) -> None:
        while asyncio.get_running_loop().time() < end_s:
            level = Level.STRONG if number % 3 else Level.WEAK
            await cluster.put(number % 3, b"key-%d" % number, b"%d" % random.randrange(1000), level=level)

    await asyncio.gather(*(write(number) for number in range(30)))
    assert count_by_type(recorded, CompareEntries)["CompareEntries"] > 20, "the comparisons must have found differences"
    assert totals(cluster, "keys_differed") == 0
    await asyncio.sleep(SEVERAL_ROUNDS_S)
    assert are_equal(cluster)


def slow_down(node: Node, random: Random) -> None:
    """Delay each prepare and accept that the node receives by up to 0.2 s."""
    handle: Callable[..., None] = node.on_request

    def delayed(request: PeerRequest, *rest: object) -> None:
        if isinstance(request, Accept | AcceptMany | Prepare):
            asyncio.get_running_loop().call_later(0.2 * random.random(), handle, request, *rest)
        else:
            handle(request, *rest)

    node.on_request = delayed  # type: ignore[method-assign]


@pytest.mark.parametrize("late", [0, 2])
async def test_record_that_arrives_during_the_repair_delay_is_not_repaired(late: int) -> None:
    cluster = await form_with_anti_entropy()
    record = new_record(cluster)
    await accept_on(cluster, b"key", record, {0, 1, 2} - {late})
    recorded = record_requests_with_source(cluster)
    cluster.network.add_rule(Delivery.DELIVERED, CompareEntries, on_match=lambda: arrive_soon(cluster, late, record))
    await until(lambda: count_by_type(recorded, CompareEntries), 20)
    await asyncio.sleep(SEVERAL_ROUNDS_S)
    assert records_on_disk(cluster, b"key") == [record] * 3
    assert (totals(cluster, "keys_differed"), count_by_type(recorded, Accept)) == (0, {})


def arrive_soon(cluster: Cluster, node_id: int, record: Record) -> None:
    accept = Accept(b"key", record, NONE)
    asyncio.get_running_loop().call_later(
        reconciler.REPAIR_DELAY_S / 2, cluster.nodes[node_id].on_request, accept, 0, lambda _, reply: None, 0
    )


async def test_repair_slows_down_while_the_node_is_busy_with_requests(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reconciler, "BUSY_PROTOCOL_RUNS", 0)
    monkeypatch.setattr(reconciler, "BUSY_PAUSE_S", 3.0)
    monkeypatch.setattr(reconciler, "KEYS_PER_STEP", 10)
    cluster = await form_with_anti_entropy()
    records = {}
    for key in MANY_KEYS[:50]:
        records[key] = new_record(cluster)
        await accept_on(cluster, key, records[key], [0, 2])
    began_s = asyncio.get_running_loop().time()
    await until(partial(all_hold, cluster, records), 60)
    assert asyncio.get_running_loop().time() - began_s > 4 * 3.0


async def test_large_values_are_repaired_in_small_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reconciler, "BATCH_BYTES_MAX", 64 * 100)
    cluster = await form_with_anti_entropy()
    records = {}
    for key in MANY_KEYS[:200]:
        records[key] = new_record(cluster, bytes(3_000))
        await accept_on(cluster, key, records[key], [1, 2])
    in_flight = max_in_flight = 0
    handle: Callable[..., None] = cluster.nodes[0].on_request

    def counting(request: PeerRequest, age_ms: int, respond: Callable[[int, PeerReply], None], token: int) -> None:
        nonlocal in_flight, max_in_flight

        def respond_counted(token: int, reply: PeerReply) -> None:
            nonlocal in_flight
            in_flight -= 1
            respond(token, reply)

        is_accept = isinstance(request, Accept)
        in_flight += is_accept
        max_in_flight = max(max_in_flight, in_flight)
        handle(request, age_ms, respond_counted if is_accept else respond, token)

    cluster.nodes[0].on_request = counting  # type: ignore[method-assign]
    await until(partial(all_hold, cluster, records), 60)
    assert 1 <= max_in_flight <= 2 * 2, "each of the two peers sends two at a time"


# -- Purged tombstones -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("lagging", [0, 1, 2])
async def test_tombstone_below_the_gc_watermark_is_not_sent_and_the_watermark_spreads(lagging: int) -> None:
    """One replica missed the purge. Its tombstone must not return to the other replicas."""
    cluster = await form_with_anti_entropy()
    await cluster.put(0, b"key", b"old", needed=3)
    tombstone = new_record(cluster, None)
    await accept_on(cluster, b"key", tombstone, [0, 1, 2])
    partition = cluster.nodes[0].trees.partition_of(b"key")
    await asyncio.sleep(0.1)
    recorded = record_requests_with_source(cluster)
    cluster.nodes[lagging].replica.barriers.commit(partition, tombstone.ballot)  # All replicas had confirmed.
    for node_id in {0, 1, 2} - {lagging}:
        purged, ticket = await cluster.nodes[node_id].replica.partitions.purge(
            partition, tombstone.ballot, unix_ms_of(tombstone.ballot)
        )
        await cluster.nodes[node_id].commits.wait(ticket)
        assert purged == 1
    await until(lambda: records_on_disk(cluster, b"key") == [None, None, None], 20)
    assert all(node.watermarks.gc_watermarks.get(partition) == tombstone.ballot for node in cluster.nodes)
    await asyncio.sleep(SEVERAL_ROUNDS_S)
    assert records_on_disk(cluster, b"key") == [None, None, None]
    assert count_by_type(recorded, Accept, Prepare, Forward, ForwardBatches) == {}
    assert len({node.trees.root(partition) for node in cluster.nodes}) == 1


@pytest.mark.parametrize("lagging", quick_first(1, [0, 1, 2]))
async def test_tombstone_that_cannot_be_purged_yet_is_not_copied_back(lagging: int) -> None:
    """The other replicas reject the tombstone because of their GC watermark. A Paxos round to override the rejection
    would store the tombstone everywhere under a new ballot.
    """
    cluster = await form_with_anti_entropy()
    tombstone = new_record(cluster, None)
    await accept_on(cluster, b"key", tombstone, [0, 1, 2])
    await cluster.send(lagging, Prepare(b"key", new_record(cluster).ballot))
    partition = cluster.nodes[0].trees.partition_of(b"key")
    for node_id in {0, 1, 2} - {lagging}:
        await cluster.nodes[node_id].replica.partitions.purge(partition, tombstone.ballot, unix_ms_of(tombstone.ballot))
    recorded = record_requests_with_source(cluster)
    await asyncio.sleep(3 * SEVERAL_ROUNDS_S)
    assert records_on_disk(cluster, b"key").count(None) == 2
    assert count_by_type(recorded, CompareEntries), "the difference must have been found"
    assert count_by_type(recorded, Accept, Prepare, Forward, ForwardBatches) == {}
    assert all(node.watermarks.gc_watermarks.get(partition) == tombstone.ballot for node in cluster.nodes)
    assert cluster.nodes[lagging].anti_entropy.stats.sync_status() == (8, 0, 0), (
        "the tombstone does not count as differing"
    )


# -- Statistics and backoff --------------------------------------------------------------------------------------------


async def test_stats_report_the_sync_status_of_partitions() -> None:
    cluster = await form_with_anti_entropy()
    first = cluster.nodes[0].anti_entropy.stats
    last = cluster.nodes[2].anti_entropy.stats
    cluster.network.add_rule(Delivery.UNSENT, *COMPARE_REQUESTS)
    assert (first.sync_status(), first.last_round_s) == ((0, 0, 8), None)
    cluster.network.heal()
    await asyncio.sleep(SEVERAL_ROUNDS_S)
    now_s = asyncio.get_running_loop().time()
    for stats in (first, last):  # Node 0 only starts comparisons, and node 2 only replies to them.
        assert stats.sync_status() == (8, 0, 0)
        assert stats.last_round_s is not None
        assert 0 <= now_s - stats.last_round_s < 2 * INTERVAL_S
    cluster.network.add_rule(Delivery.UNSENT, Accept, target=2)
    await accept_on(cluster, b"key", new_record(cluster), [0])
    await asyncio.sleep(SEVERAL_ROUNDS_S + 3 * reconciler.REPAIR_DELAY_S)
    for stats in (first, last):
        assert stats.sync_status() == (7, 1, 0)
    cluster.network.cut_off(2)
    await asyncio.sleep(2 * SEVERAL_ROUNDS_S)
    assert first.last_round_s is not None
    assert asyncio.get_running_loop().time() - first.last_round_s > SEVERAL_ROUNDS_S, (
        "no round has reached all peers since the cut"
    )
    cluster.network.heal()
    await until(lambda: first.sync_status() == last.sync_status() == (8, 0, 0), 60)
    assert first.totals.keys_sent >= 1
    assert first.totals.comparing_bytes > 1_000
    assert first.totals.record_bytes > 100


@pytest.mark.extended
async def test_anti_entropy_backs_off_from_a_peer_that_cannot_be_repaired() -> None:
    cluster = await form_with_anti_entropy()
    cluster.network.add_rule(Delivery.UNSENT, Accept, target=2)
    cluster.network.add_rule(Delivery.UNSENT, *COMPARE_REQUESTS, source=2)
    await accept_on(cluster, b"key", new_record(cluster), [0, 1])
    await asyncio.sleep(SEVERAL_ROUNDS_S)
    recorded = record_requests_with_source(cluster)
    await asyncio.sleep(100 * INTERVAL_S)
    assert 3 <= count_by_type((entry for entry in recorded if entry[:2] == (0, 2)), CompareRoots)["CompareRoots"] <= 20
    cluster.network.heal()
    await until(lambda: are_equal(cluster), (loop.SKIPPED_INTERVALS_MAX + 3) * INTERVAL_S * 1.5)
