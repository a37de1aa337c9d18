"""Tests the queue in which the calls on an event loop wait for their turn."""

import asyncio

import kvstore
from kvstore.backends.cluster import nodes
from tests.support.scripted_node import ScriptedNode, StaySilent, serve_nodes


async def test_waiting_call_times_out_behind_calls_with_a_longer_timeout() -> None:
    async with serve_nodes(ScriptedNode(StaySilent())) as urls, kvstore.connect(urls, timeout=60) as client:
        patient = [asyncio.ensure_future(client.put("k", "v")) for _ in range(nodes.REQUESTS_MAX + 2)]
        errors = await asyncio.gather(*(client.put("k", "v", timeout=s) for s in (0.3, 0.1)), return_exceptions=True)
        assert [type(error) for error in errors] == [kvstore.Overloaded] * 2
        assert not any(call.done() for call in patient)
        for call in patient:
            call.cancel()
        await asyncio.wait(patient)
