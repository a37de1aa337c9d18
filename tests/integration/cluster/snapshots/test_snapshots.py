"""Tests how long a snapshot delays write acknowledgements and tombstone purges."""

import asyncio
import tracemalloc

import pytest

from kvstore.cluster.model.requests import WriteOk
from kvstore.cluster.protocol.messages.snapshots import ResumeCommits
from kvstore.cluster.repair.tombstone_gc.collector import PASS_INTERVAL_S, PURGE_AFTER_S
from kvstore.cluster.snapshots import preimages
from kvstore.cluster.snapshots.errors import TooFewReplicas
from kvstore.cluster.snapshots.preimages import IDLE_S_MAX, PAUSE_S_MAX
from kvstore.storage.record import Record
from kvstore.storage.request_log import LoggedRequest, RequestId, RequestLog
from tests.support.in_process_cluster import ROUND_TRIP_S, Delivery, form_cluster, until


async def test_members_resume_commits_by_themselves_if_the_resume_request_is_lost() -> None:
    cluster = await form_cluster()
    now_s = asyncio.get_running_loop().time
    cluster.network.add_rule(Delivery.SILENT, ResumeCommits)
    began_s = now_s()
    taking = asyncio.create_task(cluster.nodes[0].snapshots.take())
    await asyncio.sleep(ROUND_TRIP_S)

    assert isinstance(await cluster.put(0, b"key", b"value", timeout_s=5), WriteOk)
    assert now_s() - began_s == pytest.approx(PAUSE_S_MAX, abs=0.2)
    with pytest.raises(TooFewReplicas):
        await taking


@pytest.mark.extended
async def test_idle_snapshot_is_dropped() -> None:
    cluster = await form_cluster()
    await cluster.nodes[0].snapshots.take()
    assert all(node.hooks.on_change for node in cluster.nodes)
    await asyncio.sleep(IDLE_S_MAX + 2 * PAUSE_S_MAX)
    assert not any(node.hooks.on_change for node in cluster.nodes)


@pytest.mark.usefixtures("slow_background_checks")
async def test_deleted_key_stays_in_a_snapshot_for_as_long_as_the_snapshot_is_read() -> None:
    cluster = await form_cluster()
    snapshots = cluster.nodes[0].snapshots
    long_s = PURGE_AFTER_S + 4 * PASS_INTERVAL_S
    await cluster.put(0, b"key", b"value", needed=3)
    name = (await snapshots.take()).name
    await cluster.put(1, b"key", None, needed=3)
    for _ in range(30):
        await asyncio.sleep(long_s / 30)
        page = await snapshots.page(name, b"")
        assert [(entry.key, entry.value) for entry in page.entries] == [(b"key", b"value")]
    snapshots.drop(name, is_saved=True)
    await until(lambda: all(node.gc_participant.purged for node in cluster.nodes), long_s)


async def test_old_records_beyond_the_memory_limit_are_read_back_from_a_file(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(preimages, "MEMORY_BYTES_MAX", 1_000)
    cluster = await form_cluster()
    snapshots = cluster.nodes[0].snapshots
    before = [(b"key-%d" % number, b"%d" % number * 100) for number in range(10)]
    for key, value in before:
        await cluster.put(0, key, value, needed=3)
    name = (await snapshots.take()).name
    for key, _ in before:
        await cluster.put(0, key, b"new", needed=3)
        await cluster.put(0, key + b"-added", b"new", needed=3)
        assert [(entry.key, entry.value) for entry in (await snapshots.page(name, b"")).entries] == before


async def test_request_logs_of_old_records_count_towards_the_memory_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(preimages, "MEMORY_BYTES_MAX", 10_000)
    node = (await form_cluster()).nodes[0]
    await node.snapshots.take()
    (on_change,) = node.hooks.on_change
    tracemalloc.start()
    try:
        for key in (b"key-%d" % number for number in range(20)):
            log = RequestLog(tuple(LoggedRequest(RequestId(client, 1, 1, 0), 1) for client in range(1_000)))
            on_change([(key, Record(1, 1, False, b"1", requests=log), Record(2, 2, False, b"2"))])
        held_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert held_bytes < 500_000
