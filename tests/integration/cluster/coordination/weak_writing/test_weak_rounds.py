"""Tests weak rounds, in which weak and eventual writes share one message but are acknowledged individually."""

import asyncio
from collections.abc import Iterable

import pytest

from kvstore.cluster.membership.health import HealthFlag
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.requests import ReadOk, ReplicasUnavailable, Unknown, WriteOk, WriteOutcome
from kvstore.cluster.protocol.acceptor import YIELD_MS
from kvstore.cluster.protocol.messages.replication import Accept, AcceptMany, Prepare, PrepareMany
from kvstore.storage.ballot import NONE, ballot_of, end_of_ms
from kvstore.storage.keyspace import partition_of
from kvstore.storage.record import Record
from tests.support import commands
from tests.support.in_process_cluster import MANY_KEYS, PARTITIONS, ROUND_TRIP_S, Cluster, Delivery, form_cluster, until
from tests.support.message_recorder import RecordedRequests, batched_accepts, record_requests
from tests.support.tiers import quick_first
from tests.support.write_requests import WriteRequest

KEYS = MANY_KEYS[:12]


async def with_cached_keys(keys: Iterable[bytes] = KEYS, count: int = 3) -> Cluster:
    """Return a cluster whose nodes have weak records of the keys in their caches."""
    cluster = await form_cluster(count)
    for key in keys:
        assert isinstance(await cluster.put(0, key, b"before", level=Level.WEAK), WriteOk)
    await asyncio.sleep(ROUND_TRIP_S)
    return cluster


async def put_all_weak(cluster: Cluster, via: int = 0, value: bytes = b"new", **options: object) -> list[WriteOutcome]:
    """Write all KEYS in the same event loop iteration, at the weak level by default."""
    options.setdefault("level", Level.WEAK)
    return await asyncio.gather(*(cluster.put(via, key, value, **options) for key in KEYS))  # type: ignore[arg-type]


def request_types(recorded: RecordedRequests) -> set[type]:
    return {type(request) for _, request in recorded}


@pytest.mark.parametrize("level", [Level.WEAK, Level.EVENTUAL])
@pytest.mark.parametrize("needed", [1, 2, 3])
async def test_weak_writes_of_one_tick_share_one_message_per_replica(level: Level, needed: int) -> None:
    cluster = await with_cached_keys()
    recorded = record_requests(cluster)
    outcomes = await put_all_weak(cluster, level=level, needed=needed)
    assert {outcome.acks for outcome in outcomes if isinstance(outcome, WriteOk)} == {needed}
    assert len(outcomes) == len(KEYS)
    await asyncio.sleep(ROUND_TRIP_S)
    assert sorted(target for target, _ in recorded) == [1, 2]
    assert request_types(recorded) == {AcceptMany}
    assert all(accept.yielding and accept.next_ballot == NONE for accept in batched_accepts(recorded))
    assert all(cluster.values_on_disk(key) == [b"new"] * 3 for key in KEYS)


async def test_each_weak_write_waits_for_its_own_number_of_acks() -> None:
    cluster = await with_cached_keys()
    cluster.network.add_rule(Delivery.SILENT, target=1)
    cluster.network.add_rule(Delivery.SILENT, target=2)
    writes = [
        asyncio.create_task(cluster.put(0, key, b"new", level=Level.WEAK, needed=1 + index % 2, timeout_s=0.5))
        for index, key in enumerate(KEYS)
    ]
    await asyncio.sleep(ROUND_TRIP_S)
    assert [write.done() for write in writes] == [True, False] * (len(KEYS) // 2)
    for index, write in enumerate(writes):
        outcome = await write
        if index % 2:
            assert isinstance(outcome, Unknown)
            assert (outcome.got, outcome.replicas) == (1, ("n0",))
        else:
            assert isinstance(outcome, WriteOk)
            assert outcome.replicas == ("n0",)


@pytest.mark.parametrize("kind", ["new", "uncached", "stored elsewhere"])
async def test_key_that_the_coordinator_has_not_cached_shares_a_round(kind: str) -> None:
    cluster = await form_cluster(4)
    is_replica = kind != "stored elsewhere"
    keys = [key for key in MANY_KEYS if (0 in cluster.topology.replicas_of(key)) is is_replica]
    warning, key = [key for key in keys if partition_of(key, PARTITIONS) == partition_of(keys[0], PARTITIONS)][:2]
    await cluster.put(0, key if kind == "uncached" else warning, b"before", level=Level.WEAK)
    await asyncio.sleep(ROUND_TRIP_S)
    cluster.nodes[0].replica.states.cache.remove(key)
    recorded = record_requests(cluster)
    assert isinstance(await cluster.put(0, key, b"value", level=Level.WEAK, needed=3), WriteOk)
    assert request_types(recorded) == {AcceptMany}
    assert cluster.values_on_disk(key).count(b"value") == 3


@pytest.mark.parametrize("needed", [1, 2, 3])
async def test_write_that_a_round_refuses_for_a_future_version_restarts_above_it(needed: int) -> None:
    cluster = await form_cluster(4)
    key = cluster.key_without_replica_on(3)
    await cluster.put(3, key, b"before", level=Level.WEAK, needed=3)
    ballot = ballot_of(cluster.nodes[3].ballots.now_ms() + 60_000, 0, 0)
    for node_id in cluster.topology.replicas_of(key):
        await cluster.send(node_id, Accept(key, Record(ballot, ballot, True, b"afar"), NONE))
    recorded = record_requests(cluster)
    outcome = await cluster.put(3, key, b"value", level=Level.WEAK, needed=needed)
    assert type(recorded[0][1]) is AcceptMany
    assert isinstance(outcome, WriteOk)
    assert outcome.version > ballot


async def test_refusal_in_a_round_defers_the_write_without_another_accept() -> None:
    cluster = await form_cluster(4)
    key = cluster.key_without_replica_on(3)
    await cluster.put(3, key, b"before", level=Level.WEAK, needed=3)
    await cluster.put(3, key, b"strong", needed=3)
    recorded = record_requests(cluster)
    assert isinstance(await cluster.put(3, key, b"weak", level=Level.WEAK), WriteOk)
    await until(lambda: cluster.values_on_disk(key).count(b"weak") == 3)
    assert Accept not in request_types(recorded)


@pytest.mark.parametrize("ttl_ms", [0, 600_000])
@pytest.mark.parametrize("needed", [1, 2])
async def test_merges_share_their_rounds(needed: int, ttl_ms: int) -> None:
    cluster = await with_cached_keys()
    for key in KEYS:
        await cluster.put(0, key, b"strong", needed=3, ttl_ms=ttl_ms)
    recorded = record_requests(cluster)
    assert all(isinstance(outcome, WriteOk) for outcome in await put_all_weak(cluster, needed=needed))
    await until(lambda: all(cluster.values_on_disk(key) == [b"new"] * 3 for key in KEYS))
    assert not request_types(recorded) & {Accept, Prepare}
    assert len(recorded) < 2 * len(KEYS)


async def test_primary_learns_the_promise_of_a_replica_that_refuses_in_a_round() -> None:
    cluster = await with_cached_keys()
    key = cluster.key_with_primary(0)
    promised = ballot_of(cluster.nodes[0].ballots.now_ms() + 5_000, 0, 1)
    await cluster.send(2, Prepare(key, promised))
    await cluster.put(0, key, b"first")
    await asyncio.sleep(ROUND_TRIP_S)
    assert cluster.nodes[0].ballots.next_ballot() > promised


@pytest.mark.parametrize(("age_ms", "yields"), [(YIELD_MS - 2_000, True), (YIELD_MS + 2_000, False)])
async def test_weak_write_yields_only_to_a_promise_that_a_primary_may_still_use(age_ms: int, yields: bool) -> None:
    cluster = await form_cluster()
    key = cluster.key_with_primary(0)
    await cluster.put(0, key, b"strong", needed=3)
    await asyncio.sleep(age_ms / 1000)
    recorded = record_requests(cluster)
    assert isinstance(await cluster.put(0, key, b"weak", level=Level.WEAK, needed=3), WriteOk)
    assert (PrepareMany in request_types(recorded)) is yields
    assert cluster.values_on_disk(key) == [b"weak"] * 3


@pytest.mark.parametrize("cause", ["restore", "purge"])
async def test_weak_write_of_a_new_key_does_not_yield_to_a_whole_partition(cause: str) -> None:
    cluster = await form_cluster()
    key = cluster.key_with_primary(0)
    partition, now_ms = partition_of(key, PARTITIONS), cluster.nodes[0].ballots.now_ms()
    for node in cluster.nodes:
        if cause == "restore":
            node.replica.partitions.raise_promise(partition, end_of_ms(now_ms + 500))
        else:
            node.replica.partitions.raise_watermark(partition, ballot_of(now_ms - 1_000, 0, 0))
    recorded = record_requests(cluster)
    assert isinstance(await cluster.put(0, key, b"weak", level=Level.WEAK, needed=3), WriteOk)
    assert [type(request) for _, request in recorded] == [AcceptMany] * 2


async def test_weak_write_avoids_the_fast_path_when_a_strong_proposer_may_be_active() -> None:
    cluster = await with_cached_keys()
    assert isinstance(await cluster.put(0, KEYS[0], b"strong"), WriteOk)
    recorded = record_requests(cluster)
    assert isinstance(await cluster.put(0, KEYS[0], b"weak", level=Level.WEAK), WriteOk)
    assert AcceptMany not in {type(request) for _, request in recorded if not _is_strong(request)}
    await asyncio.sleep(ROUND_TRIP_S)
    assert cluster.values_on_disk(KEYS[0]) == [b"weak"] * 3


def _is_strong(request: object) -> bool:
    return isinstance(request, AcceptMany) and not any(accept.yielding for accept in request.accepts)


async def test_weak_writes_return_to_the_fast_path_after_a_merge() -> None:
    """If a merge left a promise behind, every later weak write would need another merge."""
    cluster = await with_cached_keys()
    key = KEYS[0]
    await cluster.put(0, key, b"strong")
    assert isinstance(await cluster.put(1, key, b"merged", level=Level.WEAK), WriteOk)
    await asyncio.sleep(ROUND_TRIP_S)
    recorded = record_requests(cluster)
    for number, via in enumerate((2, 0, 1)):
        assert isinstance(await cluster.put(via, key, b"%d" % number, level=Level.WEAK), WriteOk)
        await asyncio.sleep(ROUND_TRIP_S)
    assert request_types(recorded) <= {Accept, AcceptMany}
    assert cluster.values_on_disk(key) == [b"2"] * 3


async def test_write_skipped_by_one_replica_reaches_it_through_its_own_protocol_run() -> None:
    cluster = await with_cached_keys()
    key = KEYS[0]
    await cluster.send(2, Prepare(key, cluster.nodes[1].ballots.next_ballot()))
    outcome = await cluster.put(0, key, b"new", level=Level.WEAK, needed=3)
    assert isinstance(outcome, WriteOk)
    assert outcome.acks == 3
    assert cluster.values_on_disk(key) == [b"new"] * 3


async def test_two_weak_writes_of_one_key_are_applied_in_order() -> None:
    cluster = await with_cached_keys()
    key = KEYS[0]
    first, second = await asyncio.gather(
        cluster.put(0, key, b"first", level=Level.WEAK), cluster.put(0, key, b"second", level=Level.WEAK)
    )
    assert isinstance(first, WriteOk)
    assert isinstance(second, WriteOk)
    assert first.version < second.version
    await asyncio.sleep(ROUND_TRIP_S)
    assert cluster.values_on_disk(key) == [b"second"] * 3


async def test_sent_write_without_any_ack_is_unknown() -> None:
    """No reply arrives and the local disk is stalled, but the write can still reach all replicas."""
    cluster = await with_cached_keys()
    cluster.network.add_rule(Delivery.REPLY_LOST, AcceptMany, Accept, reply_delay_s=9.0)
    cluster.nodes[0].disk_ready.clear()
    outcomes = await put_all_weak(cluster, timeout_s=0.5)
    cluster.nodes[0].disk_ready.set()
    assert all(isinstance(outcome, Unknown) for outcome in outcomes)
    await asyncio.sleep(1)
    assert all(cluster.values_on_disk(key) == [b"new"] * 3 for key in KEYS)


async def test_eventual_write_without_any_ack_is_stored_as_a_hint() -> None:
    cluster = await with_cached_keys()
    cluster.network.add_rule(Delivery.SILENT)
    cluster.nodes[0].disk_ready.clear()
    write = asyncio.create_task(cluster.put(0, KEYS[0], b"new", level=Level.EVENTUAL, timeout_s=4))
    await asyncio.sleep(1.5)
    assert not write.done()
    cluster.nodes[0].disk_ready.set()
    outcome = await write
    assert isinstance(outcome, WriteOk)
    assert outcome.hinted


async def test_write_with_a_replica_down_avoids_the_round_and_stores_a_hint() -> None:
    cluster = await with_cached_keys()
    cluster.network.cut_off(2)
    recorded = record_requests(cluster)
    outcomes = await put_all_weak(cluster, level=Level.EVENTUAL)
    assert all(isinstance(outcome, WriteOk) and outcome.hinted for outcome in outcomes)
    assert AcceptMany not in request_types(recorded)


async def test_write_counts_as_in_flight_until_a_replica_has_it() -> None:
    """The GC watermark must not rise above a write that may still arrive."""
    cluster = await with_cached_keys()
    cluster.network.add_rule(Delivery.SILENT)
    cluster.nodes[0].disk_ready.clear()
    key = KEYS[0]
    partition = partition_of(key, cluster.topology.partitions)
    writer = cluster.nodes[0].weak_writes
    assert writer.oldest_version(partition) is None
    write = asyncio.create_task(cluster.put(0, key, b"new", level=Level.WEAK, timeout_s=2))
    await asyncio.sleep(ROUND_TRIP_S)
    assert writer.oldest_version(partition) is not None
    cluster.nodes[0].disk_ready.set()
    assert isinstance(await write, WriteOk)
    assert writer.oldest_version(partition) is None


async def test_strong_and_weak_writes_of_one_tick_keep_separate_quorums() -> None:
    cluster = await with_cached_keys()
    strong = MANY_KEYS[20:24]
    for key in strong:
        await cluster.put(0, key, b"before")
    cluster.network.add_rule(Delivery.SILENT, target=1)
    cluster.network.add_rule(Delivery.SILENT, target=2)
    local_keys = [key for key in strong if cluster.topology.replicas_of(key)[0] == 0] or [cluster.key_with_primary(0)]
    writes = [asyncio.create_task(cluster.put(0, key, b"new", timeout_s=0.5)) for key in local_keys]
    weak = await put_all_weak(cluster)
    assert all(isinstance(outcome, WriteOk) for outcome in weak)
    assert not [write for write in writes if write.done()]
    assert not [outcome for outcome in await asyncio.gather(*writes) if isinstance(outcome, WriteOk)]


async def test_weak_write_is_readable_at_once_on_its_coordinator() -> None:
    cluster = await with_cached_keys()
    await put_all_weak(cluster, via=1)
    for key in KEYS:
        found = await cluster.get(1, key, level=Level.WEAK)
        assert isinstance(found, ReadOk)
        assert found.record is not None
        assert found.record.value == b"new"


@pytest.mark.parametrize("delivery", quick_first(1, [Delivery.UNSENT, Delivery.LOST]))
@pytest.mark.parametrize("needed", [1, 2])
async def test_hint_is_stored_for_a_replica_that_fails_during_the_round(delivery: Delivery, needed: int) -> None:
    """The replica was considered alive when the round started, and the round is never resent."""
    cluster = await with_cached_keys()
    cluster.network.add_rule(delivery, Accept, target=2)
    outcomes = await put_all_weak(cluster, needed=needed)
    assert all(isinstance(outcome, WriteOk) and outcome.hinted for outcome in outcomes)
    cluster.network.heal()
    await asyncio.sleep(30)
    assert all(cluster.values_on_disk(key) == [b"new"] * 3 for key in KEYS)


@pytest.mark.parametrize("delivery", [Delivery.UNSENT, Delivery.LOST])
async def test_write_retries_a_failed_replica_while_another_is_silent(delivery: Delivery) -> None:
    cluster = await with_cached_keys()
    cluster.network.add_rule(Delivery.SILENT, Accept, target=2)
    cluster.network.add_rule(delivery, Accept, target=1)
    rule = cluster.network.rules[-1]
    loop = asyncio.get_running_loop()
    began_s = loop.time()
    loop.call_later(0.01, lambda: cluster.network.rules.remove(rule))
    outcome = await cluster.put(0, KEYS[0], b"new", level=Level.WEAK, needed=2, timeout_s=2)
    assert isinstance(outcome, WriteOk)
    assert loop.time() - began_s < 0.5


@pytest.mark.parametrize("is_own_healthy", [True, False])
async def test_write_is_not_sent_if_too_few_replicas_remain_at_the_end_of_the_tick(is_own_healthy: bool) -> None:
    """The write is not applied, and a hint cannot replace the required acks."""
    cluster = await with_cached_keys()
    node = cluster.nodes[0]
    outcomes = list[WriteOutcome]()
    commands.begin(node, WriteRequest(KEYS[0], b"new", "", Level.WEAK, 2, 0.5), outcomes.append)
    cluster.network.cut_off(1)
    cluster.network.cut_off(2)
    if not is_own_healthy:
        node.health.set_flag(HealthFlag.UNVERIFIED, "for the test")
    await asyncio.sleep(ROUND_TRIP_S)
    assert outcomes == [ReplicasUnavailable(2, int(is_own_healthy), ("n0",) if is_own_healthy else ())]
    await asyncio.sleep(1)
    assert cluster.values_on_disk(KEYS[0]) == [b"before"] * 3
    assert node.weak_writes.oldest_version(partition_of(KEYS[0], cluster.topology.partitions)) is None
