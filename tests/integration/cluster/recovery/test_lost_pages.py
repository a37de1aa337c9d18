"""Tests that a row which went back while its node was stopped decides nothing, even before the scrub finds it."""

import asyncio

import pytest

from kvstore.cluster.membership.health import HealthFlag
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.requests import Condition, ConditionKind, ListOk, ReadOk, WriteOk
from kvstore.cluster.protocol.messages.locks import ListHeldLocks
from kvstore.cluster.protocol.messages.ranges import ReadRange
from kvstore.cluster.protocol.messages.rebalancing import FetchStates, ListPartition
from kvstore.cluster.protocol.messages.repair import Inventory
from kvstore.cluster.protocol.messages.replication import (
    UNKNOWN_BALLOT,
    Accept,
    AcceptMany,
    DigestRead,
    Prepare,
    PrepareMany,
    ReadRecord,
    Scan,
    Unhealthy,
)
from kvstore.cluster.recovery.scrubber import STARTUP_SWEEP_BYTES_MAX, Scrubber
from kvstore.cluster.repair.anti_entropy.loop import INTERVAL_S
from kvstore.cluster.repair.tombstone_gc.collector import PURGE_AFTER_S
from kvstore.storage.ballot import NONE
from kvstore.storage.engine import StorageError
from kvstore.storage.ranges import END_OF_KEYS, KeyRange, RangeQuery
from kvstore.storage.record import Record
from tests.integration.cluster.recovery.recovery_helpers import KEYS
from tests.integration.cluster.replica_helpers import wait_until_recovered
from tests.support.in_process_cluster import ANTI_ENTROPY_OFF_S, Cluster, Delivery, Node, form_cluster, until
from tests.support.memory_engine import MemoryEngine
from tests.support.tiers import quick_first

VICTIM, SURVIVOR, LAGGARD = range(3)
KEY = b"lost"
ALL_KEYS = KeyRange(b"", END_OF_KEYS)
LOSSES = {"update": (b"old", b"new"), "creation": (None, b"new"), "deletion": (b"old", None)}
"""The value that the lost page has kept, and the acknowledged one."""


@pytest.fixture(autouse=True)
def may_scrub(monkeypatch: pytest.MonkeyPatch) -> asyncio.Event:
    """Hold the scrub of a large database back, as if it had not reached the page yet."""
    event, sweep = asyncio.Event(), Scrubber.sweep

    async def sweep_later(scrubber: Scrubber) -> None:
        if scrubber._engine.disk_usage().database_bytes > STARTUP_SWEEP_BYTES_MAX:
            await event.wait()
        await sweep(scrubber)

    monkeypatch.setattr(Scrubber, "sweep", sweep_later)
    return event


@pytest.fixture
def checks(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Collect the number of rows that each check of leaves has read."""
    counts, versions = [], MemoryEngine.versions

    async def count(engine: MemoryEngine, start: int, end: int) -> list:
        counts.append(len(found := await versions(engine, start, end)))
        return found

    monkeypatch.setattr(MemoryEngine, "versions", count)
    return counts


async def restart_large(cluster: Cluster, node_id: int) -> Node:
    directory = await cluster.kill(node_id)
    directory.bytes_free -= 2 * STARTUP_SWEEP_BYTES_MAX
    node = await cluster.start_node(node_id, directory)
    await wait_until_recovered(node)
    return node


async def lose_page(loss: str, *, lags: bool) -> Cluster:
    """Return a cluster whose victim has restarted without the latest write of KEY. With `lags`, a peer lacks it."""
    cluster = await form_cluster(anti_entropy_interval_s=ANTI_ENTROPY_OFF_S if lags else INTERVAL_S)
    old, new = LOSSES[loss]
    if old is not None:
        assert isinstance(await cluster.put(VICTIM, KEY, old, needed=3), WriteOk)
    states = cluster.nodes[VICTIM].engine.directory.states
    stale = states.get(KEY)
    if lags:
        cluster.network.cut_off(LAGGARD)
    assert isinstance(await cluster.put(VICTIM, KEY, new, needed=2 if lags else 3), WriteOk)
    del states[KEY]
    states.update({KEY: stale} if stale else {})
    cluster.network.heal()
    node = await restart_large(cluster, VICTIM)
    await until(lambda: node.replica.states.cache.key_filter.is_complete)
    if not lags:
        await until(lambda: not node.replica.trust.unconfirmed)
    assert not node.health.flags
    return cluster


def accept(ballot: int) -> Accept:
    return Accept(KEY, Record(ballot, ballot, False, b"other"), NONE)


REQUESTS = {
    "read": lambda ballot, partition: ReadRecord(KEY, value=True),
    "prepare": lambda ballot, partition: Prepare(KEY, ballot),
    "accept": lambda ballot, partition: accept(ballot),
    "shared prepare": lambda ballot, partition: PrepareMany([Prepare(KEY, ballot)]),
    "shared accept": lambda ballot, partition: AcceptMany([accept(ballot)]),
    "range": lambda ballot, partition: ReadRange(RangeQuery(ALL_KEYS)),
    "scan": lambda ballot, partition: Scan(b"", None, 10, values=True),
    "recovery": lambda ballot, partition: Inventory(partition, None, 10),
    "transfer of rows": lambda ballot, partition: ListPartition(partition, None, 10),
    "transfer of states": lambda ballot, partition: FetchStates(partition, [KEY], 1_000),
}


@pytest.mark.parametrize("loss", quick_first(1, LOSSES))
@pytest.mark.parametrize("name", REQUESTS)
async def test_replica_refuses_the_first_request_for_a_lost_row_and_recovers(name: str, loss: str) -> None:
    cluster = await lose_page(loss, lags=True)
    node = cluster.nodes[VICTIM]
    reply = await cluster.send(VICTIM, REQUESTS[name](node.ballots.next_ballot(), node.trees.partition_of(KEY)))
    assert isinstance(reply, Unhealthy) or reply.skipped == [0]
    assert node.health.flags & HealthFlag.RECOVERING
    await wait_until_recovered(node)
    cluster.network.cut_off(SURVIVOR)
    found = await cluster.get(VICTIM, KEY)
    assert (found.record and found.record.value) == LOSSES[loss][1]


async def test_replies_that_cannot_wait_for_a_check_report_nothing() -> None:
    cluster = await lose_page("creation", lags=True)
    assert (await cluster.send(VICTIM, DigestRead([KEY]))).ballots == [UNKNOWN_BALLOT]
    assert isinstance(await cluster.send(VICTIM, ListHeldLocks(ALL_KEYS, 10)), Unhealthy)


@pytest.mark.parametrize("via", [VICTIM, LAGGARD])
async def test_lost_row_and_lagging_peer_are_no_quorum_while_the_third_replica_is_slow(via: int) -> None:
    cluster = await lose_page("creation", lags=True)
    cluster.network.add_rule(Delivery.SILENT, target=SURVIVOR)
    assert not isinstance(await cluster.put(via, KEY, b"other", condition=Condition(ConditionKind.IF_ABSENT)), WriteOk)
    assert not isinstance(await cluster.get(via, KEY), ReadOk)


async def test_one_peer_with_equal_hash_trees_confirms_nothing() -> None:
    cluster = await lose_page("update", lags=True)
    cluster.network.cut_off(LAGGARD)
    cluster.anti_entropy_interval_s = INTERVAL_S
    node = await restart_large(cluster, VICTIM)
    await until(lambda: node.anti_entropy.stats.differing.get(SURVIVOR) is not None)
    assert isinstance(await cluster.send(VICTIM, ReadRecord(KEY, value=True)), Unhealthy)


async def test_confirmed_row_is_outvoted_like_that_of_a_lagging_replica() -> None:
    cluster = await lose_page("update", lags=False)
    cluster.network.cut_off(SURVIVOR)
    assert (await cluster.get(VICTIM, KEY)).record.value == b"new"


@pytest.mark.parametrize("loss", LOSSES)
@pytest.mark.parametrize("is_cached", [False, True])
async def test_confirmed_row_does_not_answer_a_get_of_one_replica(loss: str, is_cached: bool) -> None:
    cluster = await lose_page(loss, lags=False)
    if is_cached:
        await cluster.send(VICTIM, ReadRecord(KEY, value=True))
    found = await cluster.get(VICTIM, KEY, level=Level.WEAK)
    assert (found.record and found.record.value) == LOSSES[loss][1]


@pytest.mark.parametrize("loss", LOSSES)
async def test_confirmed_row_does_not_answer_a_listing_of_one_replica(loss: str) -> None:
    cluster = await lose_page(loss, lags=False)
    page = await cluster.page(VICTIM, KEY, level=Level.WEAK)
    assert {entry.key: entry.value for entry in page.entries}.get(KEY) == LOSSES[loss][1]


async def test_node_without_a_majority_does_not_serve_a_lost_row() -> None:
    cluster = await lose_page("update", lags=True)
    cluster.network.cut_off(SURVIVOR)
    cluster.network.cut_off(LAGGARD)
    node = await cluster.start_node(VICTIM, await cluster.kill(VICTIM))
    await until(lambda: node.health.serves_weak_alone)
    assert not isinstance(await cluster.get(VICTIM, KEY, level=Level.WEAK), ReadOk)


@pytest.mark.extended
async def test_confirmed_row_does_not_bring_back_a_value_after_the_purge_of_its_tombstone() -> None:
    cluster = await lose_page("deletion", lags=False)
    recovery, rows = cluster.nodes[VICTIM].state_loss.recovery, cluster.nodes[SURVIVOR].engine.directory.states
    await until(lambda: recovery.progress.keys_fetched or KEY not in rows, timeout_s=2 * PURGE_AFTER_S)
    found = await cluster.get(VICTIM, KEY)
    assert (found.record and found.record.value) is None


async def filled_large_cluster(count: int, anti_entropy_interval_s: float = ANTI_ENTROPY_OFF_S) -> Cluster:
    cluster = await form_cluster(count, replicas=count, anti_entropy_interval_s=anti_entropy_interval_s)
    for key in KEYS:
        assert isinstance(await cluster.put(0, key, b"value", needed=count), WriteOk)
    for node in cluster.nodes:
        node.engine.directory.bytes_free -= 2 * STARTUP_SWEEP_BYTES_MAX
    return cluster


async def test_single_node_checks_the_rows_of_a_key_once_after_a_restart(checks: list[int]) -> None:
    cluster = await filled_large_cluster(1)
    await restart_large(cluster, 0)
    checks.clear()
    for _ in range(2):
        assert (await cluster.get(0, KEYS[0])).record.value == b"value"
    assert checks == [1]


async def test_requests_check_no_rows_after_a_restart_with_equal_replicas(checks: list[int]) -> None:
    cluster = await filled_large_cluster(3, INTERVAL_S)
    await cluster.restart_all()
    await until(lambda: not any(node.replica.trust.unconfirmed for node in cluster.nodes), timeout_s=1.0)
    checks.clear()
    for key in KEYS:
        assert (await cluster.get(0, key)).record.value == b"value"
        assert isinstance(await cluster.put(0, key, b"later"), WriteOk)
    assert isinstance(await cluster.page(0, b"key"), ListOk)
    assert checks == []


async def test_intact_rows_are_checked_once_and_vote_while_a_peer_is_down(checks: list[int]) -> None:
    cluster = await filled_large_cluster(3)
    cluster.network.cut_off(LAGGARD)
    await restart_large(cluster, VICTIM)
    checks.clear()
    assert (await cluster.get(VICTIM, KEYS[0])).record.value == b"value"
    assert checks == [1]
    for page in await asyncio.gather(*(cluster.page(VICTIM, b"key") for _ in range(3))):
        assert len(page.entries) == len(KEYS)
    assert sum(checks) == len(KEYS)


async def test_failed_check_refuses_only_its_request(monkeypatch: pytest.MonkeyPatch) -> None:
    async def fail(engine: MemoryEngine, start: int, end: int) -> list:
        raise StorageError("Disk error")

    cluster = await filled_large_cluster(3)
    node = await restart_large(cluster, VICTIM)
    with monkeypatch.context() as patch:
        patch.setattr(MemoryEngine, "versions", fail)
        assert await cluster.send(VICTIM, ReadRecord(KEYS[0], value=True)) == Unhealthy("Disk error")
    assert (await cluster.send(VICTIM, ReadRecord(KEYS[0], value=True))).record.value == b"value"
    assert not node.health.flags


async def test_first_sweep_of_the_scrub_ends_the_checks(may_scrub: asyncio.Event) -> None:
    node = await restart_large(await filled_large_cluster(3), VICTIM)
    assert node.replica.trust.unchecked
    may_scrub.set()
    await until(lambda: not node.replica.trust.unchecked)
