"""Repeated 429 responses leave in order and at a steady pace, unless too many wait or the node is shutting down."""

import asyncio
from functools import partial

import pytest

from kvstore.server.http.pipeline.paced_responses import SENT_PER_TICK, WAITING_MAX, PacedResponses
from tests.integration.kvstore.server.http.probes import wait_until


@pytest.mark.parametrize(
    ("count", "is_draining", "sent_first"),
    [(10, False, SENT_PER_TICK), (WAITING_MAX + 50, False, 50), (10, True, 10)],
)
async def test_responses_are_paced(count: int, is_draining: bool, sent_first: int) -> None:
    paced = PacedResponses(lambda: is_draining)
    sent: list[int] = []
    sent_after_tick: list[int] = []

    def send(number: int) -> None:
        sent.append(number)
        asyncio.get_running_loop().call_soon(lambda: sent_after_tick.append(len(sent)))

    for number in range(count):
        paced.add(partial(send, number))
    await wait_until(lambda: len(sent_after_tick) == count)
    assert sent == list(range(count))
    assert sent_after_tick[0] == sent_first
