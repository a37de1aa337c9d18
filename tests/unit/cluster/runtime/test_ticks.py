"""Tests the order in which a node starts its batches and sends its frames."""

import asyncio
from functools import partial

from kvstore.cluster.runtime.ticks import TickScheduler


async def test_frames_are_sent_after_the_batches_and_before_the_work_that_those_schedule() -> None:
    ticks = TickScheduler()
    events: list[str] = []

    def start() -> None:
        events.append("batch")
        asyncio.get_running_loop().call_soon(events.append, "commit")
        ticks.add_frame(partial(events.append, "accept"))
        ticks.add_batch(partial(events.append, "next batch"))

    ticks.add_frame(partial(events.append, "forward"))
    ticks.add_batch(start)
    await asyncio.sleep(0)
    assert events == ["batch", "forward", "accept"]
    await asyncio.sleep(0)
    assert events[3:] == ["commit", "next batch"]
