"""Tests how a node finds corrupt records, quarantines them and repairs them from the other replicas."""

import asyncio

import pytest

from kvstore.cluster.membership.health import HealthFlag
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.requests import ListOk, ReadOk, WriteOk
from kvstore.cluster.protocol.messages.heartbeats import Heartbeat
from kvstore.cluster.protocol.messages.repair import Inventory, PromiseRaised, RaisePromise
from kvstore.cluster.protocol.messages.replication import (
    Accept,
    Prepare,
    Promised,
    ReadRecord,
    RecordReply,
    Refused,
    Scan,
    Unhealthy,
)
from kvstore.storage.ballot import NONE, ballot_of
from kvstore.storage.engine import CorruptRow, DataDirectoryCorrupt, ScrubPage
from kvstore.storage.record import Record
from tests.integration.cluster.recovery.recovery_helpers import (
    KEYS,
    SCRUB_WAIT_S,
    WAIT_S,
    assert_replicas_equal,
    filled_cluster,
    records,
    restart_empty,
)
from tests.integration.cluster.replica_helpers import wait_until_recovered
from tests.support.in_process_cluster import Delivery, form_cluster, until
from tests.support.memory_engine import MemoryEngine
from tests.support.virtual_time import WALL_START_MS

pytestmark = pytest.mark.usefixtures("slow_background_checks")


async def test_record_found_corrupt_on_read_is_repaired_and_never_served() -> None:
    cluster = await filled_cluster()
    key = next(key for key in KEYS[1:] if cluster.topology.replicas_of(key)[0] == 0)
    value = records(cluster.nodes[0])[key].value
    directory = await cluster.kill(2)
    directory.corrupt_rows[key] = "its checksum is wrong"
    node = await cluster.start_node(2, directory)
    await wait_until_recovered(node)
    cluster.network.add_rule(Delivery.SILENT, Prepare, source=2)
    assert isinstance(await cluster.send(2, ReadRecord(key, value=True)), Unhealthy)
    read = await cluster.get(2, key, level=Level.EVENTUAL)
    assert isinstance(read, ReadOk)
    assert read.record is not None
    assert read.record.value == value
    assert "n2" not in read.replicas
    assert isinstance(await cluster.put(2, key, b"without it"), WriteOk)
    cluster.network.heal()
    await until(lambda: key not in node.replica.states.corrupt)
    held = await cluster.send(2, ReadRecord(key, value=True))
    assert isinstance(held, RecordReply)
    assert held.record is not None
    assert held.record.value == b"without it"
    assert directory.corrupt_rows == {}
    await asyncio.sleep(WAIT_S)
    assert_replicas_equal(cluster)


async def test_scrub_finds_and_repairs_a_corrupt_record_that_is_never_read() -> None:
    cluster = await filled_cluster()
    node = cluster.nodes[2]
    key = KEYS[5]
    node.engine.corrupt_row(key, "its checksum is wrong")
    await asyncio.sleep(SCRUB_WAIT_S)
    assert node.engine.directory.corrupt_rows == {}
    assert node.replica.states.corrupt == {}
    assert_replicas_equal(cluster)
    assert node.state_loss.scrubber.rows >= len(KEYS)


async def test_removed_corrupt_record_stays_quarantined_after_a_restart() -> None:
    cluster = await filled_cluster()
    node = cluster.nodes[2]
    key = KEYS[5]
    cluster.network.add_rule(Delivery.SILENT, Prepare, source=2)
    node.engine.corrupt_row(key, "its checksum is wrong")
    await asyncio.sleep(SCRUB_WAIT_S)
    assert key not in node.engine.directory.states
    assert isinstance(
        await cluster.send(2, ReadRecord(key, value=True)), Unhealthy
    )  # The cached copy is not used either.
    directory = await cluster.kill(2)
    node = await cluster.start_node(2, directory)
    await wait_until_recovered(node)
    assert isinstance(await cluster.send(2, ReadRecord(key, value=True)), Unhealthy)
    cluster.network.heal()
    await until(lambda: key in node.engine.directory.states)
    await asyncio.sleep(WAIT_S)
    assert_replicas_equal(cluster)
    directory = await cluster.kill(2)
    node = await cluster.start_node(2, directory)
    assert node.replica.states.corrupt == {}


async def test_promise_in_a_corrupt_record_is_still_honored() -> None:
    cluster = await filled_cluster()
    node = cluster.nodes[2]
    key = KEYS[5]
    older = cluster.nodes[0].ballots.next_ballot()
    newer = cluster.nodes[1].ballots.next_ballot(older)
    assert isinstance(await cluster.send(2, Prepare(key, newer)), Promised)
    node.engine.corrupt_row(key, "its checksum is wrong")
    await asyncio.sleep(SCRUB_WAIT_S)
    assert node.replica.states.corrupt == {}
    assert isinstance(await cluster.send(2, Accept(key, Record(older, older, False, b"x"), NONE)), Refused)


async def test_row_with_a_corrupt_key_triggers_recovery_of_the_whole_node() -> None:
    cluster = await filled_cluster()
    node = cluster.nodes[2]
    states = node.engine.directory.states
    states[b"corrupt"] = states.pop(KEYS[5])
    node.engine.corrupt_row(b"corrupt", "its checksum is wrong")
    row = node.engine.directory.number_of(b"corrupt")

    async def scrub(*_: object) -> object:
        return ScrubPage(1, [CorruptRow(row, None, "its key is corrupt")] if b"corrupt" in states else [], None)

    node.engine.scrub = scrub  # type: ignore[method-assign, assignment]
    await asyncio.sleep(SCRUB_WAIT_S)
    assert node.state_loss.recovery.progress.partitions_done == cluster.topology.partitions
    assert not node.health.flags
    assert b"corrupt" not in states
    assert records(node) == records(cluster.nodes[0])


@pytest.mark.extended
async def test_node_with_unreadable_pages_stops_serving_until_its_directory_is_replaced() -> None:
    cluster = await filled_cluster()
    node = cluster.nodes[2]

    async def scrub(*_: object) -> object:
        return ScrubPage(1, [CorruptRow(-1, None, "a page can't be read")], None)

    node.engine.scrub = scrub  # type: ignore[method-assign, assignment]
    await asyncio.sleep(5 * SCRUB_WAIT_S)
    assert node.health.flags == HealthFlag.RECOVERING
    assert "a page can't be read; restart this node" in node.health.reasons[0]
    assert node.health.reasons[0].startswith("this node cannot recover until it is restarted")
    directory = await cluster.kill(2)
    with pytest.raises(DataDirectoryCorrupt, match="a page can't be read"):
        await MemoryEngine(directory).open()
    await wait_until_recovered(await cluster.start_node(2))
    assert_replicas_equal(cluster)


async def test_loss_of_an_unknown_key_is_remembered_after_a_restart() -> None:
    """The corrupt row is gone by then, and the peers see nothing wrong with the data directory."""
    cluster = await filled_cluster()
    node = cluster.nodes[2]
    node.state_loss.report_loss("the key of a row is corrupt")
    cluster.network.add_rule(Delivery.SILENT, Inventory)
    await asyncio.sleep(WAIT_S)
    directory = await cluster.kill(2)
    node = await cluster.start_node(2, directory)
    assert node.health.flags == HealthFlag.RECOVERING
    cluster.network.heal()
    await wait_until_recovered(node)


async def test_corrupt_record_is_repaired_above_any_ballot_that_it_may_have_promised() -> None:
    """The ballots are an hour ahead. Node 2 forgets that in the restart, but node 1 knows it."""
    cluster = await filled_cluster()
    key = KEYS[5]
    ahead = ballot_of(WALL_START_MS + 3_600_000, 5, 1)
    cluster.nodes[1].ballots.absorb(ahead)
    assert isinstance(await cluster.send(2, Prepare(key, ahead)), Promised)
    directory = await cluster.kill(2)
    directory.corrupt_rows[key] = "its checksum is wrong"
    node = await cluster.start_node(2, directory)
    await wait_until_recovered(node)
    assert isinstance(await cluster.send(2, ReadRecord(key, value=True)), Unhealthy)
    await until(lambda: key not in node.replica.states.corrupt)
    older = ballot_of(WALL_START_MS + 3_600_000, 1, 0)
    assert isinstance(await cluster.send(2, Accept(key, Record(older, older, False, b"x"), NONE)), Refused)


async def test_restored_record_honors_a_partition_promise_given_during_its_repair() -> None:
    cluster = await filled_cluster()
    node = cluster.nodes[2]
    key = KEYS[5]
    cluster.network.add_rule(Delivery.SILENT, Prepare, source=2)
    node.engine.corrupt_row(key, "its checksum is wrong")
    await asyncio.sleep(SCRUB_WAIT_S)
    promised = cluster.nodes[1].ballots.next_ballot() + (3_600_000 << 22)
    granted = await cluster.send(2, RaisePromise(node.trees.partition_of(key), promised))  # type: ignore[arg-type]
    assert isinstance(granted, PromiseRaised)
    node.ballots.next_ballot()
    committed = records(cluster.nodes[0])[key]
    await node.commits.wait(await node.replica.restorer.restore({key: committed}, committed.ballot + 1))
    older = promised - 1024
    assert isinstance(await cluster.send(2, Accept(key, Record(older, older, False, b"x"), NONE)), Refused)


async def test_peer_ballot_requested_before_the_state_loss_does_not_count() -> None:
    """The node may have promised a newer ballot between the peer's reply and the loss."""
    cluster = await form_cluster()
    recovery = cluster.nodes[2].state_loss.recovery
    cluster.network.add_rule(Delivery.SILENT, Heartbeat, source=2)
    sent_s = asyncio.get_running_loop().time()
    await asyncio.sleep(WAIT_S)
    cluster.nodes[2].state_loss.report_loss("some reason")
    for node_id in (0, 1):
        recovery.note_peer_ballot(node_id, 1, sent_s)
    await asyncio.sleep(WAIT_S)
    assert cluster.nodes[2].health.flags == HealthFlag.RECOVERING
    cluster.network.heal()
    await wait_until_recovered(cluster.nodes[2])


async def test_listing_excludes_a_recovering_node() -> None:
    cluster = await filled_cluster()
    cluster.network.add_rule(Delivery.SILENT, Inventory)
    node = await restart_empty(cluster, 2)
    await until(lambda: node.health.flags == HealthFlag.RECOVERING)
    assert isinstance(await cluster.send(2, Scan(b"", None, 10, values=False)), Unhealthy)  # type: ignore[arg-type]
    page = await cluster.page(2, b"key-1")
    assert isinstance(page, ListOk)
    assert b"key-11" in {entry.key for entry in page.entries}


async def test_scrub_ignores_a_corrupt_row_that_is_being_rewritten() -> None:
    cluster = await filled_cluster()
    node = cluster.nodes[2]
    key = KEYS[5]
    node.engine.corrupt_row(key, "its checksum is wrong")
    node.disk_ready.clear()
    accepting = asyncio.create_task(cluster.send(2, Prepare(key, cluster.nodes[1].ballots.next_ballot())))
    await asyncio.sleep(WAIT_S)
    await node.state_loss.scrubber.sweep()
    assert node.replica.states.corrupt == {}
    node.disk_ready.set()
    assert isinstance(await accepting, Promised)
    await node.state_loss.scrubber.sweep()
    assert node.engine.directory.corrupt_rows == {}
