"""Pins the node metadata with the last time on which a majority of the clocks agreed."""

import asyncio

from tests.support.in_process_cluster import form_cluster
from tests.support.virtual_time import VirtualTimeLoop

STORED = {"agreed_time_ms": b"4102444800000"}


def test_agreed_time_keeps_its_format():
    async def store_again_after_a_second():
        cluster = await form_cluster()
        directory = await cluster.kill(0)
        directory.metadata.update(STORED)
        await cluster.add(0, directory=directory)
        await asyncio.sleep(1)
        cluster.nodes[0].clock_monitor.store_agreed_time()
        await asyncio.sleep(1)
        return directory.metadata["agreed_time_ms"]

    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        assert runner.run(store_again_after_a_second()) == b"4102444801000"
