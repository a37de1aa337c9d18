"""Tests the rules of waiting increments and appends in virtual time, with three members at three sites."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import Any

import pytest

from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.operations import AddAction, AppendAction, InvalidValue, OperationResult
from kvstore.cluster.model.requests import ReplicasUnavailable
from kvstore.cluster.outbox.store import OVERHEAD_BYTES
from tests.simulation.faults import BY_NAME, catch
from tests.simulation.outbox_clients import change_at
from tests.simulation.test_sites import HERE, LOCAL_S, Site, at_sites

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


def test_estimates_pass_without_a_mutation() -> None:
    assert catch(replace(BY_NAME["outbox-base-forgotten"], patches=list), 4) is None


@pytest.mark.parametrize("delay_s", [0.024, 0.06])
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

    at_sites(script)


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
        assert node_of(site).outbox.delivery.dropped == 3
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
        assert outcomes == [OperationResult, ReplicasUnavailable, OperationResult]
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

    at_sites(script)
