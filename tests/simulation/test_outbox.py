"""Tests the rules of waiting increments and appends in virtual time, with three members at three sites."""

import asyncio
from dataclasses import replace
from typing import Any

import pytest

from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.intents import TxnApplied
from kvstore.cluster.model.operations import (
    AddAction,
    AppendAction,
    AtomicOperation,
    InvalidValue,
    OperationResult,
    TouchAction,
)
from kvstore.cluster.model.outbox import OutboxFull
from kvstore.cluster.model.requests import ReplicasUnavailable
from kvstore.cluster.outbox.store import CACHE_BYTES_MAX, OVERHEAD_BYTES
from kvstore.cluster.transactions.outcomes import TransactionRequest
from tests.simulation import outbox_sessions
from tests.simulation.faults import BY_NAME, catch
from tests.simulation.outbox_clients import change_at
from tests.simulation.outbox_markers import member_is_replaced
from tests.simulation.runner import run_seed
from tests.simulation.scenarios import ONE_SPARE
from tests.simulation.test_sites import HERE, LOCAL_S, Site, at_sites
from tests.support import commands
from tests.support.tiers import quick_first

STORED = {
    "outbox/base/6b": bytes.fromhex("93c4016b990505c2c40137a000c0c0c0c3"),
    "outbox/change/0000000000000001": bytes.fromhex("980109c4016b9403a132c0c00000c202"),
    "outbox/change/0000000000000002": bytes.fromhex("980209c4016b9404c40130a0640000c201"),
}
"""The first format of the outbox. The key "k" had the value 7, and waits for an increment by 2 and an append of "0"."""


async def change(site: Site, key: str, action: Any = None, ttl_ms: int = 0, host: int = HERE) -> Any:
    return await site.send(lambda node: change_at(node, key, action or AddAction(), ttl_ms), host)


def node_of(site: Site) -> Any:
    return site.world.machines[HERE].process.node


async def heal_and_deliver(site: Site) -> None:
    for link in site.world.network.links:
        site.world.network.heal(*link)
    await site.world.wait_until(lambda: not node_of(site).undelivered_writes().waiting, 30.0, "all is delivered")


@pytest.mark.extended
def test_estimates_pass_without_a_mutation() -> None:
    assert catch(replace(BY_NAME["outbox-base-forgotten"], patches=list), 4) is None


@pytest.mark.parametrize("delay_s", quick_first(1, [0.024, 0.06]))
def test_increments_are_local_and_reach_the_other_sites_within_four_round_trips(delay_s: float) -> None:
    async def script(site: Site) -> None:
        key = site.name_with_primary(1)
        acknowledged_s = []
        for number in range(1, 100):
            assert (await change(site, key)).returned_value.value == b"%d" % number
            assert site.took_s < LOCAL_S
            acknowledged_s.append(site.loop.time())
            due = sum(time_s < site.loop.time() - 0.5 - 4 * 2.5 * delay_s for time_s in acknowledged_s)
            assert due == 0 or number % 10 or int(await site.get(key, Level.WEAK, host=2)) >= due
            await asyncio.sleep(0.03)

    at_sites(script, delay_s)


def test_late_delivery_neither_revives_a_window_nor_counts_in_the_next() -> None:
    async def script(site: Site) -> None:
        await site.put("permanent", b"1")
        await site.put("renewed", b"1", ttl_ms=3_000)
        await asyncio.sleep(1)
        site.world.network.isolate(HERE)
        keys = ("permanent", "renewed", "ended", "open")
        for key in keys:
            await change(site, key, ttl_ms=60_000 if key == "open" else 2_000)
        expires_at_ms = (await change(site, "open", ttl_ms=60_000)).expires_at_ms
        await asyncio.sleep(5)
        assert [await site.get(key, Level.WEAK) for key in keys] == [b"2", None, None, b"2"]
        await site.put("renewed", b"10", host=1, ttl_ms=60_000)
        await heal_and_deliver(site)
        assert [await site.get(key) for key in keys] == [b"2", b"10", None, b"2"]
        assert site.world.final_record("open")[0].expires_at_ms == pytest.approx(expires_at_ms, abs=50)
        assert (node_of(site).outbox.delivery.dropped.count, node_of(site).outbox.delivery.dropped.short_lived) == (
            2,
            0,
        )

    at_sites(script)


async def apply(site: Site, key: str, action: Any, ttl_ms: int = 0) -> None:
    """Run a strong operation at another site."""
    request = TransactionRequest([(key.encode(), AtomicOperation(action, ttl_ms=ttl_ms))], 2, 4.0)
    assert isinstance((await site.send(lambda node: commands.submit(node, request), 1)).result, TxnApplied)


@pytest.mark.parametrize("ttl_ms", quick_first(1, [0, 5_000, 100_000]))
def test_change_is_not_late_for_a_key_that_has_outlived_its_ttl(ttl_ms: int) -> None:
    async def script(site: Site) -> None:
        keys = ("extended", "permanent", "replaced", "used")
        for key in keys:
            await apply(site, key, AddAction(), 5_000)
        await asyncio.sleep(0.5)
        site.world.network.isolate(HERE)
        for key in keys:
            await change(site, key, ttl_ms=ttl_ms)
        await asyncio.sleep(2)
        for key, ttl in (("extended", 60_000), ("permanent", 0), ("used", 5_000)):
            await apply(site, key, TouchAction(), ttl)
        await site.put("replaced", b"1", host=1)
        await asyncio.sleep(3)
        await apply(site, "used", AddAction("0"))
        await apply(site, "used", TouchAction(), 15_000)
        await heal_and_deliver(site)
        assert [await site.get(key) for key in keys] == [b"2"] * 4
        assert node_of(site).outbox.delivery.dropped.count == 0

    at_sites(script)


@pytest.mark.parametrize("ttl_ms", [0, 100_000])
def test_change_that_creates_its_key_again_brings_only_its_own_ttl(ttl_ms: int) -> None:
    async def script(site: Site) -> None:
        await site.put("expired", b"5", ttl_ms=3_000)
        await site.put("deleted", b"5", ttl_ms=30_000)
        await asyncio.sleep(0.5)
        site.world.network.isolate(HERE)
        expires_at_ms = ttl_ms and node_of(site).ballots.now_ms() + ttl_ms
        for key in ("expired", "deleted"):
            await change(site, key, ttl_ms=ttl_ms)
        await asyncio.sleep(4)
        await site.put("deleted", None, host=1)
        await heal_and_deliver(site)
        for key in ("expired", "deleted"):
            assert await site.get(key) == b"1"
            assert site.world.final_record(key)[0].expires_at_ms == pytest.approx(expires_at_ms, abs=200)

    at_sites(script)


def test_window_of_a_rate_limit_ends_with_its_key_at_both_sites() -> None:
    async def script(site: Site) -> None:
        await apply(site, "window", AddAction(), 10_000)
        await asyncio.sleep(1)
        site.world.network.isolate(HERE)
        await asyncio.sleep(7)
        late = await change(site, "window", ttl_ms=10_000)
        await asyncio.sleep(3)
        assert await site.get("window", Level.WEAK) is None
        await apply(site, "window", AddAction(), 10_000)
        await heal_and_deliver(site)
        assert (await site.get("window"), node_of(site).outbox.delivery.dropped.count) == (b"1", 1)
        followed = await site.send(lambda node: node.outbox.progress.wait(b"window", late.version, 1.0), 2)
        assert isinstance(followed, int), "a session does not wait for a dropped change"

    at_sites(script)


def test_expired_changes_make_space_and_are_counted() -> None:
    async def script(site: Site) -> None:
        outbox, key = node_of(site).outbox, site.name_with_primary(1)
        site.world.network.isolate(HERE)
        await asyncio.sleep(2)
        for _ in range(4):
            await change(site, key, AppendAction(b"x", "", 100), ttl_ms=3_000)
        outbox.store.bytes_max = outbox.store.size_bytes
        assert outbox.is_full()
        await asyncio.sleep(4)
        assert (outbox.is_full(), outbox.delivery.dropped.count) == (False, 3)

    at_sites(script)


def test_appends_count_the_waiting_bytes_between_reads() -> None:
    async def script(site: Site) -> None:
        await site.put("log", b"0")
        site.world.network.isolate(HERE)
        await asyncio.sleep(2)

        async def append(value: bytes) -> Any:
            return await change(site, "log", AppendAction(value, "", 6))

        assert [(await append(value)).size for value in (b"1", b"2", b"3")] == [2, 3, 4]
        assert await site.get("log", Level.WEAK) == b"0123"
        assert (await append(b"456")).reason == "too-large"
        assert (await append(b"45")).size == 6
        assert (await change(site, "log")).returned_value.value == b"12346"

    at_sites(script)


@pytest.mark.extended
def test_large_values_stay_within_the_cache_and_estimates_stay_right() -> None:
    async def script(site: Site) -> None:
        store, value = node_of(site).outbox.store, bytes(CACHE_BYTES_MAX // 20)
        keys = [f"log/{number}" for number in range(30)]
        for key in keys:
            await site.put(key, value)
        site.world.network.isolate(HERE)
        await asyncio.sleep(2)
        for key in keys * 2:
            await change(site, key, AppendAction(b"x", "", 1 << 20))

        def held_bytes() -> int:
            records = [record for each in store.by_key.values() for record in each.cached or ()]
            records += [each.base.record for each in store.by_key.values() if each.base and not each.base.is_in_doubt]
            return sum(len(record.value) for record in records)

        assert 0 < held_bytes() <= CACHE_BYTES_MAX
        assert [await site.get(key, Level.WEAK) == value + b"xx" for key in keys] == [True] * 30
        await heal_and_deliver(site)
        assert held_bytes() <= CACHE_BYTES_MAX
        assert [await site.get(key) == value + b"xx" for key in keys] == [True] * 30
        await asyncio.sleep(10)
        assert (store.size_bytes, store.cache_bytes, store.by_key) == (0, 0, {})

    at_sites(script)


def test_change_can_be_followed_while_its_node_is_down() -> None:
    async def script(site: Site) -> None:
        async def follow(version: int) -> Any:
            return await site.send(lambda node: node.outbox.progress.wait(b"k", version, 1.0), 1)

        delivered = await change(site, "k")
        await heal_and_deliver(site)
        site.world.network.isolate(HERE)
        await asyncio.sleep(2)
        waiting = await change(site, "k")
        await apply(site, "k", AddAction("10"))
        assert await follow(delivered.version) > delivered.version
        assert isinstance(await follow(waiting.version), ReplicasUnavailable)

    at_sites(script)


@pytest.mark.parametrize("host", quick_first(1, [outbox_sessions.OWNER, outbox_sessions.BYSTANDER]))
def test_cut_off_site_follows_a_change_that_its_replica_has_received(host: int) -> None:
    async def script(world) -> None:
        await outbox_sessions.cut_after_delivery(world, host, after_s=outbox_sessions.REPLICATED_S)

    run_seed(0, outbox_sessions.OPTIONS, script=script)


def test_cut_off_site_follows_a_change_whose_key_has_been_purged() -> None:
    async def script(site: Site) -> None:
        provisional = (await change(site, "k")).version
        await heal_and_deliver(site)
        await site.put("k", None)
        await site.world.wait_until(lambda: site.world.stored_record(HERE, b"k") is None, 60.0, "the key is purged")
        await asyncio.sleep(5)
        site.world.network.isolate(HERE)
        await asyncio.sleep(2)
        assert await site.send(lambda node: node.outbox.progress.wait(b"k", provisional, 1.0)) == 0

    at_sites(script, aggressive_gc=True, purge_after_s=1.0)


def test_changes_that_do_not_fit_are_counted_and_block_no_others() -> None:
    async def script(site: Site) -> None:
        site.world.network.isolate(HERE)
        for key in ("text", "text", "number"):
            await change(site, key)
        for value in (b"123", b"1"):
            await change(site, "log", AppendAction(value, "", 4))
        await asyncio.sleep(1)
        await site.put("text", b"no", host=1)
        await site.put("log", b"ab", host=1)
        assert node_of(site).undelivered_writes().waiting == 5
        await heal_and_deliver(site)
        assert [await site.get(key) for key in ("text", "number", "log")] == [b"no", b"1", b"ab1"]
        assert node_of(site).outbox.delivery.dropped.count == 3
        assert isinstance(await change(site, "text"), InvalidValue)

    at_sites(script)


def test_increment_follows_the_weak_put_of_its_node() -> None:
    async def script(site: Site) -> None:
        keys = [site.name_with_primary(primary) for primary in range(3)]
        for key in keys:
            await site.put(key, b"100")
        site.world.network.isolate(HERE)
        await asyncio.sleep(2)
        for key in keys:
            await site.put(key, b"0", Level.WEAK)
            await change(site, key)
        await heal_and_deliver(site)
        assert [await site.get(key) for key in keys] == [b"1"] * 3

    at_sites(script)


def test_full_outbox_refuses_new_changes_but_adds_to_waiting_increments() -> None:
    async def script(site: Site) -> None:
        node_of(site).outbox.store.bytes_max = OVERHEAD_BYTES + 10
        site.world.network.isolate(HERE)
        await asyncio.sleep(2)
        outcomes = [type(await change(site, key)) for key in ("a", "b", "a")]
        assert outcomes == [OperationResult, OutboxFull, OperationResult]
        await heal_and_deliver(site)
        assert [await site.get(key) for key in "ab"] == [b"2", None]
        await asyncio.sleep(10)
        assert not [name for name in site.world.machines[HERE].directory.metadata if name.startswith("outbox/")]

    at_sites(script)


def test_stored_changes_are_delivered_once_even_from_an_old_copy() -> None:
    async def script(site: Site) -> None:
        machine = site.world.machines[HERE]
        await site.put("k", b"7")
        for expected in (b"91", b"92"):
            machine.kill("to put the stored changes back")
            machine.directory.metadata.update(STORED)
            machine.start()
            await site.world.wait_until(site.world.is_every_member_intact, 30.0, "the node is back")
            await change(site, "k")
            await heal_and_deliver(site)
            assert await site.get("k") == expected

    at_sites(script, sweep_every_s=5.0)  # A kill just after a delivery leaves its transaction record to the sweep.


def test_removed_member_leaves_no_markers() -> None:
    run_seed(0, ONE_SPARE, script=member_is_replaced)
