"""Tests the per-key write queue on the primary: ordering, deadlines and overload."""

import asyncio

import pytest

from kvstore.cluster.admission.controller import SHORT_QUEUE, WINDOW_S
from kvstore.cluster.coordination.writing import key_queue
from kvstore.cluster.model.changes import PutChange
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.requests import NodeOverloaded, ReadOk, ReplicasUnavailable, Unknown, WriteOk, WriteOutcome
from kvstore.cluster.protocol.messages.replication import ChangeOutcome
from kvstore.cluster.write_path.batch import batch_of_one
from tests.support.in_process_cluster import ROUND_TRIP_S, Delivery, form_cluster


async def test_write_waiting_for_a_paused_third_replica_does_not_block_its_key() -> None:
    cluster = await form_cluster()
    key = cluster.key_with_primary(0)
    await cluster.put(0, key, b"before")
    cluster.network.add_rule(Delivery.SILENT, target=2)
    to_all = asyncio.create_task(cluster.put(0, key, b"to all", needed=3, timeout_s=6))
    await asyncio.sleep(0.05)
    assert isinstance(await cluster.put(0, key, b"strong", timeout_s=0.5), WriteOk)
    assert isinstance(await cluster.put(1, key, b"weak", level=Level.WEAK, timeout_s=0.5), WriteOk)
    assert isinstance(await to_all, Unknown)


async def test_write_that_times_out_in_the_queue_is_never_sent() -> None:
    cluster = await form_cluster()
    key = cluster.key_with_primary(0)
    cluster.network.add_rule(Delivery.SILENT, source=0)
    first = asyncio.create_task(cluster.put(0, key, b"first", timeout_s=2))
    await asyncio.sleep(0)
    assert isinstance(await cluster.put(0, key, b"second", timeout_s=1), NodeOverloaded)
    cluster.network.heal()
    assert isinstance(await first, ReplicasUnavailable), "the prepare got no reply"
    await asyncio.sleep(2)
    assert cluster.values_on_disk(key) == [None, None, None]


async def test_write_rejected_as_overloaded_is_not_started_in_the_same_tick() -> None:
    """The write has the same deadline as the write ahead of it, so it reaches the front just as it times out."""
    cluster = await form_cluster()
    key = cluster.key_with_primary(0)
    cluster.network.add_rule(Delivery.SILENT, source=0)
    writes = [asyncio.create_task(cluster.put(0, key, b"%d" % number, timeout_s=1)) for number in range(3)]
    await asyncio.sleep(0.9)
    cluster.network.heal()
    not_applied = [isinstance(await write, ReplicasUnavailable | NodeOverloaded) for write in writes]
    await asyncio.sleep(2)
    on_disk = set(cluster.values_on_disk(key))
    assert not any(is_not_applied and b"%d" % number in on_disk for number, is_not_applied in enumerate(not_applied))


async def test_failing_outcome_callback_does_not_block_the_key() -> None:
    cluster = await form_cluster()
    key = cluster.key_with_primary(0)
    primary = cluster.nodes[0].primary
    for _ in range(3):
        primary.submit(batch_of_one(key, PutChange(b"value", ""), 2, asyncio.get_running_loop().time() + 5, _fail))
    assert isinstance(await cluster.put(0, key, b"next"), WriteOk)


def _fail(outcome: ChangeOutcome) -> None:
    raise RuntimeError("this callback fails")


async def test_full_queue_rejects_a_write_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(key_queue, "QUEUE_MAX", 3)
    cluster = await form_cluster()
    key = cluster.key_with_primary(0)
    cluster.network.add_rule(Delivery.SILENT, source=0)
    waiting = [asyncio.create_task(cluster.put(0, key, b"%d" % number, timeout_s=2)) for number in range(4)]
    await asyncio.sleep(0)
    began_s = asyncio.get_running_loop().time()
    assert isinstance(await cluster.put(0, key, b"one too many", timeout_s=2), NodeOverloaded)
    assert asyncio.get_running_loop().time() == began_s
    await asyncio.gather(*waiting)


async def test_strong_writes_of_one_key_are_applied_in_arrival_order() -> None:
    cluster = await form_cluster()
    key = cluster.key_with_primary(0)
    outcomes = await asyncio.gather(*(cluster.put(0, key, b"%d" % number) for number in range(200)))
    versions = [outcome.version for outcome in outcomes if isinstance(outcome, WriteOk)]
    assert len(versions) == 200
    assert versions == sorted(versions)
    read = await cluster.get(1, key)
    assert isinstance(read, ReadOk)
    assert read.record is not None
    assert read.record.value == b"199"


async def test_primary_rejects_a_forwarded_write_that_cannot_meet_its_deadline() -> None:
    """The coordinator cannot know that the primary is overloaded. The rejection tells it that nothing was applied."""
    cluster = await form_cluster()
    key = cluster.key_with_primary(0)
    admission = cluster.nodes[0].forward_handler.admission
    await cluster.put(1, key, b"before")
    now_s = asyncio.get_running_loop().time()
    admission.advance(now_s)
    for _ in range(SHORT_QUEUE + 1):
        admission.begin()
    admission.end(1.0, True)  # The last write took one second.
    admission.advance(now_s + WINDOW_S)
    assert isinstance(await cluster.put(1, key, b"late", timeout_s=0.5), NodeOverloaded)
    assert cluster.values_on_disk(key) == [b"before"] * 3
    assert admission.rejected == 1
    assert isinstance(await cluster.put(1, key, b"patient", timeout_s=5), WriteOk)
    assert admission.in_flight == SHORT_QUEUE


@pytest.mark.usefixtures("stored_order")
async def test_draining_primary_leaves_no_write_unknown() -> None:
    """This is what a rolling restart under load depends on."""
    cluster = await form_cluster()
    key = cluster.key_with_primary(1)
    outcomes = list[WriteOutcome]()

    async def write() -> None:
        while True:
            outcomes.append(await cluster.put(0, key, b"value"))
            await asyncio.sleep(ROUND_TRIP_S / 10)

    writing = asyncio.create_task(write())
    await asyncio.sleep(ROUND_TRIP_S)
    await cluster.nodes[1].drain(5.0)
    cluster.network.add_rule(Delivery.LOST, target=1)
    await asyncio.sleep(ROUND_TRIP_S)
    writing.cancel()
    assert len(outcomes) > 10
    assert {type(outcome) for outcome in outcomes} == {WriteOk}
