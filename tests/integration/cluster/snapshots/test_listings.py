"""Tests in virtual time what snapshot listings cost other requests, and how they treat expiry, purges and failures."""

import asyncio
import tracemalloc
from itertools import count

import pytest
from msgspec.structs import replace

from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.operations import AddAction, AtomicOperation
from kvstore.cluster.model.requests import ListOk, ListRequest, NodeOverloaded, WriteOk
from kvstore.cluster.protocol.messages.replication import Accept, Forward
from kvstore.cluster.protocol.messages.snapshots import HoldWrites, MarkRange, ReleaseWrites
from kvstore.cluster.repair.tombstone_gc.collector import PASS_INTERVAL_S, PURGE_AFTER_S
from kvstore.cluster.snapshots import marks
from kvstore.cluster.snapshots.errors import ListingTooLarge, SnapshotGone
from kvstore.cluster.snapshots.listings import HOLD_S, STRAGGLERS_S
from kvstore.cluster.transactions.outcomes import TransactionRequest, TxnCompleted
from kvstore.storage.ballot import NONE
from kvstore.storage.ranges import KeyRange
from kvstore.storage.record import Record, is_intent
from kvstore.storage.request_log import LoggedRequest, RequestId, RequestLog
from tests.integration.cluster.request_helpers import assert_written, put_all, timed
from tests.support import commands
from tests.support.in_process_cluster import ROUND_TRIP_S, BatchOutcomes, Cluster, Delivery, form_cluster, until
from tests.support.snapshot_listings import snapshot_page
from tests.support.write_requests import WriteRequest

REQUEST = ListRequest(b"in/", None, 2, True, Level.STRONG, 2, 5.0)
KEYS = [b"in/%d" % number for number in range(6)]


async def cluster_with_keys(nodes: int = 3, **options: object) -> Cluster:
    cluster = await form_cluster(nodes, **options)
    assert_written(await put_all(cluster, KEYS, b"0", needed=3))
    return cluster


async def read_all(cluster: Cluster, page: object = None, via: int = 0, request: ListRequest = REQUEST) -> dict:
    """Return the values of a new listing, or of the listing that begins with `page`."""
    page = page or await snapshot_page(cluster.nodes[via], request)
    values = {}
    while True:
        assert isinstance(page, ListOk), page
        values |= {row.key: row.value for row in page.entries}
        if page.next_after is None:
            return values
        page = await snapshot_page(cluster.nodes[via], request, page)


@pytest.mark.extended
@pytest.mark.parametrize(("nodes", "down"), [(3, None), (3, 2), (5, None), (5, 4)])
async def test_listings_finish_under_constant_writes_and_delay_only_their_range(nodes: int, down: int | None) -> None:
    cluster = await cluster_with_keys(nodes)
    cluster.network.add_rule(Delivery.DELIVERED, reply_delay_s=0.001)
    if down is not None:
        cluster.network.cut_off(down)
    waits: dict[str, list[float]] = {"transfer": [], "in/put": [], "in/weak": [], "out/put": []}

    async def write(kind: str, via: int) -> None:
        for number in count():
            if kind == "transfer":
                keys = KEYS[2 * via : 2 * via + 2]
                moves = [(key, AtomicOperation(AddAction(by))) for key, by in zip(keys, ("1", "-1"), strict=True)]
                work = commands.submit(cluster.nodes[via], TransactionRequest(moves, 2, 5.0))
            else:
                level = Level.WEAK if kind == "in/weak" else Level.STRONG
                work = cluster.put(via, f"{kind}/{via}/{number % 3}".encode(), b"0", level=level)
            took_s, outcome = await timed(work)
            assert isinstance(outcome, WriteOk | TxnCompleted), outcome
            waits[kind].append(took_s)
            await asyncio.sleep(0.001)

    async def list_repeatedly(via: int) -> None:
        for _ in range(5):
            took_s, values = await timed(read_all(cluster, via=via, request=replace(REQUEST, limit=10)))
            assert (sum(map(int, values.values())), took_s < 1.0) == (0, True)

    writers = [asyncio.create_task(write(kind, via)) for kind in waits for via in (0, 1)]
    await asyncio.sleep(0.2)
    usual_s = {kind: max(times) for kind, times in waits.items()}
    await asyncio.gather(*(list_repeatedly(number % 2) for number in range(16)))
    for writer in writers:
        assert writer.cancel(), writer.exception()
    assert cluster.nodes[0].write_gate.delayed > 0
    assert max(waits.pop("out/put")) < 2 * usual_s["out/put"]
    assert all(max(times) < usual_s[kind] + 0.1 for kind, times in waits.items())


@pytest.mark.extended
async def test_listing_finishes_although_each_write_takes_longer_than_a_hold() -> None:
    cluster = await cluster_with_keys()
    cluster.network.add_rule(Delivery.DELIVERED, Accept, reply_delay_s=HOLD_S)

    async def transfer(via: int) -> None:
        await asyncio.sleep(via * HOLD_S)
        moves = [(key, AtomicOperation(AddAction("0"))) for key in KEYS[2 * via : 2 * via + 2]]
        while True:
            await commands.submit(cluster.nodes[via], TransactionRequest(moves, 2, 5.0))

    writers = [asyncio.create_task(transfer(via)) for via in range(3)]
    await asyncio.sleep(1.0)
    assert list(await read_all(cluster)) == KEYS
    assert all(writer.cancel() for writer in writers)


async def test_hold_expires_by_itself_and_delays_only_the_held_keys_of_a_batch() -> None:
    cluster = await form_cluster()
    await cluster.send(0, HoldWrites("never released", [KeyRange(b"in/", b"in0")], round(HOLD_S * 1000)))
    outcomes = BatchOutcomes()
    writes = [WriteRequest(key, b"1", "", Level.STRONG, 2, 5.0) for key in (b"in/1", b"out/1")]
    commands.begin_group(cluster.nodes[0], writes, 5.0, outcomes)
    await asyncio.sleep(HOLD_S / 2)
    assert list(outcomes) == [1]
    await asyncio.sleep(HOLD_S)
    assert len(assert_written(outcomes.values())) == 2


async def test_delayed_transaction_also_waits_for_a_later_hold_of_its_other_keys() -> None:
    cluster = await form_cluster()
    await cluster.send(0, HoldWrites("first", [KeyRange(b"a", b"b")], 1_000))
    operations = [(key, AtomicOperation(AddAction())) for key in (b"a", b"b")]
    transaction = asyncio.create_task(commands.submit(cluster.nodes[0], TransactionRequest(operations, 2, 5.0)))
    await asyncio.sleep(0.01)
    await cluster.send(0, HoldWrites("second", [KeyRange(b"b", b"c")], 1_000))
    await cluster.send(0, ReleaseWrites("first"))
    await asyncio.sleep(0.5)
    assert not transaction.done()
    await cluster.send(0, ReleaseWrites("second"))
    assert isinstance(await transaction, TxnCompleted)


async def test_listing_hardly_waits_for_a_replica_that_hangs() -> None:
    cluster = await cluster_with_keys()
    cluster.network.add_rule(Delivery.SILENT, target=1)
    took_s, values = await timed(read_all(cluster))
    assert (list(values), took_s < STRAGGLERS_S + 2 * ROUND_TRIP_S) == (KEYS, True)


async def test_listing_survives_the_restart_of_one_replica_but_not_of_two() -> None:
    cluster = await cluster_with_keys()
    first, second = [await snapshot_page(cluster.nodes[0], REQUEST) for _ in range(2)]
    await cluster.start_node(1, await cluster.kill(1))
    await asyncio.sleep(2.0)
    assert list(await read_all(cluster, first)) == KEYS
    await cluster.start_node(2, await cluster.kill(2))
    await asyncio.sleep(2.0)
    assert isinstance(await snapshot_page(cluster.nodes[0], REQUEST, second), SnapshotGone)


@pytest.mark.extended
async def test_differences_beyond_the_first_page_are_settled_before_that_page_is_returned() -> None:
    cluster = await cluster_with_keys()
    cluster.network.cut_off(1)
    missed = [b"in/z%03d" % number for number in range(300)]
    assert_written(await put_all(cluster, missed, b"0"))
    cluster.network.rejoin(1)
    cluster.network.cut_off(2)
    assert list(await read_all(cluster, request=replace(REQUEST, limit=50))) == KEYS + missed


async def test_listing_resolves_the_intents_of_a_coordinator_that_has_died() -> None:
    cluster = await cluster_with_keys()
    cluster.network.add_rule(Delivery.DELIVERED, reply_delay_s=ROUND_TRIP_S)
    moves = [(key, AtomicOperation(AddAction("1"))) for key in KEYS]
    transaction = asyncio.create_task(commands.submit(cluster.nodes[2], TransactionRequest(moves, 2, 5.0)))
    await until(lambda: is_intent(cluster.nodes[0].replica.peek(KEYS[-1]).record))
    transaction.cancel()
    cluster.network.cut_off(2)
    assert list((await read_all(cluster)).values()) in ([b"0"] * len(KEYS), [b"1"] * len(KEYS))


async def test_listing_includes_the_deferred_write_of_its_coordinator() -> None:
    cluster = await cluster_with_keys()
    via = cluster.topology.replicas_of(KEYS[0])[1]
    cluster.network.add_rule(Delivery.LOST, Forward)
    assert (await cluster.put(via, KEYS[0], b"weak", level=Level.WEAK)).hinted
    cluster.network.heal()
    assert (await read_all(cluster, via=via))[KEYS[0]] == b"weak"


@pytest.mark.parametrize("expired", [1, 40])
async def test_value_that_a_listing_found_expired_does_not_return_at_a_slower_clock(expired: int) -> None:
    cluster = await cluster_with_keys(wall_steps_ms={0: 2_000})
    keys = [b"in/t%d" % number for number in range(expired)]
    assert_written(await put_all(cluster, keys, b"0", via=1, ttl_ms=1_000, needed=3))
    assert list(await read_all(cluster)) == KEYS
    assert (await cluster.get(1, keys[0])).record.value is None


async def test_all_pages_judge_expiry_by_one_time() -> None:
    cluster = await cluster_with_keys()
    await cluster.put(0, b"in/t", b"0", ttl_ms=500, needed=3)
    page = await snapshot_page(cluster.nodes[0], REQUEST)
    await asyncio.sleep(1.0)
    assert list(await read_all(cluster, page, via=1)) == [*KEYS, b"in/t"]


@pytest.mark.extended
@pytest.mark.usefixtures("slow_background_checks")
async def test_open_listing_neither_stops_purges_nor_loses_purged_keys() -> None:
    cluster = await cluster_with_keys()
    await cluster.put(0, b"in/t", b"0", ttl_ms=1_000, needed=3)
    page = await snapshot_page(cluster.nodes[0], REQUEST)
    assert_written(await put_all(cluster, KEYS, None, needed=3))
    for _ in range(int((PURGE_AFTER_S + 4 * PASS_INTERVAL_S) / 10)):
        await asyncio.sleep(10)
        assert isinstance(await snapshot_page(cluster.nodes[0], REQUEST, page), ListOk)
    assert not any(key.startswith(b"in/") for node in cluster.nodes for key in node.engine.directory.states)
    assert await read_all(cluster, page) == dict.fromkeys([*KEYS, b"in/t"], b"0")


async def test_attempt_fails_beside_a_delete_that_only_one_replica_has() -> None:
    cluster = await cluster_with_keys()
    cluster.network.cut_off(1)
    await cluster.put(0, b"in/z", b"0")
    ballot = cluster.nodes[0].ballots.next_ballot(cluster.nodes[0].replica.peek(b"in/z").promised)
    await cluster.send(0, Accept(b"in/z", Record(ballot, ballot, False, None), NONE))
    cluster.network.rejoin(1)
    cluster.network.cut_off(2)
    assert list(await read_all(cluster)) == KEYS
    cluster.network.rejoin(2)
    cluster.network.cut_off(0)
    assert (await cluster.get(2, b"in/z")).record.value is None


@pytest.mark.usefixtures("slow_background_checks")
async def test_open_listings_are_limited_expire_and_do_not_evict_a_backup(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(marks, "MARKS_MAX", 12)
    cluster = await cluster_with_keys()
    node = cluster.nodes[0]
    backup = await node.snapshots.take()
    pages = [await snapshot_page(node, REQUEST) for _ in range(13)]
    assert [type(page) for page in pages] == [ListOk] * 12 + [NodeOverloaded]
    assert len((await node.snapshots.page(backup.name, b"")).entries) == len(KEYS)
    await asyncio.sleep(1.2 * marks.IDLE_S_MAX)
    assert isinstance(await snapshot_page(node, REQUEST, pages[0]), SnapshotGone)
    assert list(await read_all(cluster)) == KEYS


async def test_listing_keeps_no_request_logs_of_old_records() -> None:
    node = (await cluster_with_keys()).nodes[0]
    await snapshot_page(node, REQUEST)
    (on_change,) = node.hooks.on_change
    tracemalloc.start()
    try:
        for key in (b"in/logged-%d" % number for number in range(100)):
            log = RequestLog(tuple(LoggedRequest(RequestId(client, 1, 1, 0), 1) for client in range(1_000)))
            on_change([(key, Record(1, 1, False, b"1", requests=log), Record(2, 2, False, b"2"))])
        held_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert held_bytes < 500_000


async def test_one_large_change_is_copied_only_for_the_listings_that_stay(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(marks, "SAVED_BYTES_MAX", 300_000)
    node = (await cluster_with_keys()).nodes[0]
    for _ in range(20):
        await snapshot_page(node, REQUEST)
    (on_change,) = node.hooks.on_change
    changes = [(b"in/large", Record(1, 1, False, bytes(100_000)), Record(2, 2, False, None))]
    tracemalloc.start()
    try:
        on_change(changes)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert 200_000 < peak_bytes < 600_000


async def test_listing_keeps_old_values_out_of_memory() -> None:
    cluster = await cluster_with_keys()
    first = await snapshot_page(cluster.nodes[0], REQUEST)
    old, new = Record(1, 1, False, bytes(1 << 20)), Record(2, 2, False, None)
    tracemalloc.start()
    try:
        for node in cluster.nodes[:2]:
            (on_change,) = node.hooks.on_change
            on_change([(b"in/~%d" % number, old, new) for number in range(70)])
        held_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert held_bytes < 500_000
    assert_written(await put_all(cluster, KEYS[2:4], None, needed=3))
    second = await snapshot_page(cluster.nodes[0], REQUEST, first)
    assert [(row.key, row.value) for row in second.entries] == [(key, b"0") for key in KEYS[2:4]]


@pytest.mark.parametrize(("limit", "size"), [("INDEX_BYTES_MAX", len(KEYS[0])), ("SAVED_BYTES_MAX", 1)])
async def test_listing_fails_once_its_old_records_exceed_the_limit(
    monkeypatch: pytest.MonkeyPatch, limit, size
) -> None:
    monkeypatch.setattr(marks, limit, 3 * (marks.KEY_OVERHEAD_BYTES + size))
    cluster = await cluster_with_keys()
    first = await snapshot_page(cluster.nodes[0], REQUEST)
    assert_written(await put_all(cluster, KEYS[:3], None, needed=3))
    second = await snapshot_page(cluster.nodes[0], REQUEST, first)
    assert [(row.key, row.value) for row in second.entries] == [(key, b"0") for key in KEYS[2:4]]
    assert_written(await put_all(cluster, KEYS[3:4], None, needed=3))
    assert isinstance(await snapshot_page(cluster.nodes[0], REQUEST, second), ListingTooLarge)


async def test_duplicate_of_a_mark_does_not_reopen_a_finished_listing() -> None:
    cluster = await cluster_with_keys()
    page = await snapshot_page(cluster.nodes[0], REQUEST)
    await read_all(cluster, page)
    await asyncio.sleep(ROUND_TRIP_S)
    for node_id in range(3):
        mark = MarkRange(page.snapshot_id.split("-")[0], cluster.topology.epoch, [KeyRange(b"in/", b"in0")])
        await cluster.send(node_id, mark)
    assert isinstance(await snapshot_page(cluster.nodes[0], REQUEST, page), SnapshotGone)
