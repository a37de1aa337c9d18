"""Tests that listings and deletes follow the weak increments and appends that their node has taken."""

import asyncio
from dataclasses import replace
from functools import partial
from typing import Any

import pytest

from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.operations import AppendAction
from kvstore.cluster.model.requests import ListRequest, ReplicasUnavailable, WriteOk
from kvstore.cluster.recovery.state_loss import ALONE_AFTER_S
from tests.simulation import outbox_carts
from tests.simulation.runner import run_seed
from tests.simulation.test_outbox import change, heal_and_deliver, node_of
from tests.simulation.test_sites import HERE, LOCAL_S, Site, at_sites
from tests.support import commands
from tests.support.snapshot_listings import snapshot_page
from tests.support.tiers import quick_first
from tests.support.write_requests import WriteRequest


async def cut_off(site: Site) -> None:
    site.world.network.isolate(HERE)
    await asyncio.sleep(3)


async def page(site: Site, prefix: bytes, limit: int, after: bytes | None = None, **fields: Any) -> Any:
    level, needed = fields.pop("level", Level.WEAK), fields.pop("needed", 1)
    request = ListRequest(prefix, after, limit, bool(limit), level, needed, 4.0, **fields)
    return await site.send(lambda node: node.listings.page(request))


async def all_pages(site: Site, limit: int, **fields: Any) -> list[tuple[bytes, bytes | None]]:
    pages = [await page(site, b"c/", limit, **fields)]
    while pages[-1].next_after is not None:
        pages.append(await page(site, b"c/", limit, pages[-1].next_after, **fields))
    assert all(len(each.entries) <= limit for each in pages)
    return [(row.key, row.value) for each in pages for row in each.entries]


@pytest.mark.parametrize("nodes", quick_first(1, [3, 5]))
@pytest.mark.parametrize("seed", quick_first(1, range(8)))
def test_listings_and_deletes_follow_appends_through_partitions(seed: int, nodes: int) -> None:
    run_seed(seed, replace(outbox_carts.OPTIONS, nodes=nodes), script=outbox_carts.list_and_delete)


def test_cut_off_site_lists_its_changes_over_pages() -> None:
    async def script(site: Site) -> None:
        stored = {f"c/{number:02}/a": b"5" for number in range(0, 80, 8)}
        for key, value in stored.items():
            await site.put(key, value)
        await cut_off(site)
        for key in [f"c/{number:02}/a" for number in range(75)] + ["c/z"]:
            await change(site, key)
            stored[key] = b"%d" % (int(stored.get(key, 0)) + 1)
        await change(site, "d")
        rows = sorted((key.encode(), value) for key, value in stored.items())
        folders = [(key[:-1], None) for key, _ in rows[:-1]] + rows[-1:]
        for limit in (7, 50, 1_000):
            assert await all_pages(site, limit) == rows
            assert await all_pages(site, limit, reverse=True) == rows[::-1]
            assert await all_pages(site, limit, delimiter=b"/") == folders
            assert await all_pages(site, limit, delimiter=b"/", reverse=True) == folders[::-1]
        assert (await page(site, b"c/", 0)).count == len(rows)

    at_sites(script)


def test_strong_listings_wait_only_for_the_changes_in_their_range() -> None:
    async def script(site: Site) -> None:
        strong = {"level": Level.STRONG, "needed": 2}
        for total, limit in enumerate((0, 10), 1):
            await change(site, f"c/{total}")
            assert (await page(site, b"c/", limit, **strong)).count == total
        await change(site, "c/3")
        request = ListRequest(b"c/", None, 10, True, Level.STRONG, 2, 4.0)
        assert (await site.send(lambda node: snapshot_page(node, request))).count == 3
        node_of(site).outbox.delivery._busy.update(range(site.options.partitions))
        await change(site, "d")
        for limit in (0, 10):
            assert (await page(site, b"c/", limit, **strong)).count == 3
            assert isinstance(await page(site, b"d", limit, **strong), ReplicasUnavailable)
        node_of(site).outbox.delivery._busy.clear()

    at_sites(script)


def test_weak_delete_at_a_cut_off_site_cancels_only_the_earlier_changes() -> None:
    async def script(site: Site) -> None:
        await site.put("c/again", b"5")
        await cut_off(site)
        for key in ("c/gone", "c/again") * 20:
            await change(site, key)
            assert isinstance(await site.put(key, None, Level.WEAK), WriteOk)
            assert site.took_s < 2 * LOCAL_S
        assert node_of(site).outbox.acknowledged_count() <= 2
        await change(site, "c/again", AppendAction(b"x", "", 10))
        await change(site, "c/kept")
        refused = WriteRequest(b"c/kept", None, "", Level.WEAK, 2, 4.0)
        assert isinstance(await site.send(lambda node: commands.submit(node, refused)), ReplicasUnavailable)
        assert isinstance(await site.put("c/kept", None), ReplicasUnavailable)
        machine = site.world.machines[HERE]
        machine.kill("to read the outbox from the disk")
        machine.start()
        await asyncio.sleep(2 * ALONE_AFTER_S)
        expected = [(b"c/again", b"x"), (b"c/kept", b"1")]
        assert await all_pages(site, 10) == expected
        await heal_and_deliver(site)
        assert await all_pages(site, 10, level=Level.STRONG, needed=2) == expected
        assert node_of(site).outbox.delivery.dropped.count == 0

    at_sites(script)


@pytest.mark.parametrize("after_s", quick_first(1, [0.0, 0.2, 1.0]))
def test_weak_delete_succeeds_while_a_new_partition_interrupts_a_delivery(after_s: float) -> None:
    async def script(site: Site) -> None:
        site.world.network.isolate(HERE)
        await change(site, "k")
        await asyncio.sleep(after_s)
        assert isinstance(await site.put("k", None, Level.WEAK), WriteOk)
        assert site.took_s < 2
        await heal_and_deliver(site)
        assert await site.get("k") is None

    at_sites(script)


@pytest.mark.parametrize("after_s", quick_first(1, [0.2, 0.0]))
def test_weak_delete_stays_later_than_a_delivery_that_resumes(after_s: float) -> None:
    run_seed(0, outbox_carts.OPTIONS, script=partial(outbox_carts.delete_during_delivery, after_s=after_s))
