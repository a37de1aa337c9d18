"""The clock of streams sets a timer only while something holds it."""

import asyncio

import pytest

from kvstore.scheduling.pauses import TICK_S, running_clock
from tests.simulation.loop import SimulationLoop


async def steps_in_a_minute():
    loop = asyncio.get_running_loop()
    await asyncio.sleep(10)  # Let cancelled timers pass, because the loop counts them too.
    before = loop.steps
    await asyncio.sleep(60)
    return loop.steps - before


def test_clock_ticks_until_its_last_holder_ends():
    async def run():
        clock = running_clock()
        idle = await steps_in_a_minute()
        with clock:
            with running_clock():
                pass
            assert await steps_in_a_minute() >= 60 / TICK_S
        assert await steps_in_a_minute() == idle
        assert clock.paused_s == 0  # The time without ticks is not a pause.

    SimulationLoop().run(run())


def test_clock_stops_after_a_timeout_has_expired():
    async def run():
        idle = await steps_in_a_minute()
        with pytest.raises(TimeoutError):
            async with running_clock().timeout(3):
                await asyncio.sleep(4)
        assert await steps_in_a_minute() == idle

    SimulationLoop().run(run())
