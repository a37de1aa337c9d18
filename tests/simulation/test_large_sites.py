"""Tests in virtual time that weak requests keep their guarantees at a site with several nodes."""

import asyncio
from dataclasses import replace
from functools import partial

import pytest

from kvstore.cluster.model.consistency import Level
from tests.simulation.large_sites import HERE, NEIGHBOUR, OPTIONS, SiteClient, write_through_a_cut
from tests.simulation.runner import run_seed
from tests.simulation.world import SimulatedWorld

pytestmark = pytest.mark.extended  # test_mutants.py has the quick case, in which the whole site restarts.


@pytest.mark.parametrize("restarted", [(), (HERE,), (NEIGHBOUR,)])
def test_weak_requests_stay_local_and_see_earlier_writes(restarted: tuple[int, ...]) -> None:
    run_seed(0, OPTIONS, script=partial(write_through_a_cut, restarted=restarted))


def test_weak_requests_stay_in_their_zone_even_if_the_other_zones_are_near() -> None:
    run_seed(0, replace(OPTIONS, delay_s=0.002), script=write_through_a_cut)


def test_site_counts_its_waiting_and_superseded_writes() -> None:
    async def script(world: SimulatedWorld) -> None:
        client = SiteClient(world, "site", 0)
        await client.prepare()
        deferred, hinted, kept = list(client.values)[-1], client.new_key(), client.new_key()
        client.cut_off()
        await client.put(deferred)
        await asyncio.sleep(3.0)
        await client.put(hinted)
        await client.put(kept)
        assert client.undelivered()[HERE].waiting == 3
        await asyncio.sleep(3.0)
        await client.put_there(deferred, b"there", Level.STRONG)
        await client.put_there(hinted, b"there", Level.WEAK)
        client.values.clear()
        world.heal()
        await world.wait_until(lambda: not any(each.waiting for each in client.undelivered()), 30.0, "all is delivered")
        assert sum(each.superseded for each in client.undelivered()) == 2

    run_seed(0, OPTIONS, script=script)
