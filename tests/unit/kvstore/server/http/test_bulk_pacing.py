"""Bulk work takes turns only while single requests are frequent, and never waits for long."""

import asyncio

import pytest

from kvstore.server.http.admission import bulk_pacing
from kvstore.server.http.admission.bulk_pacing import BulkPacer


@pytest.fixture(autouse=True)
def long_window(monkeypatch):
    monkeypatch.setattr(bulk_pacing, "WINDOW_S", 30.0)
    monkeypatch.setattr(bulk_pacing, "TURN_S_MAX", 60.0)
    monkeypatch.setattr(bulk_pacing, "BUSY_REQUESTS_PER_S", 1)


def pacer_after(single_requests):
    pacer = BulkPacer()
    now_s = asyncio.get_running_loop().time()
    pacer.window_start_s = now_s - 31
    pacer.single_requests = single_requests
    pacer.close_window(now_s)
    return pacer


@pytest.mark.parametrize(("single_requests", "keys", "expected"), [(10, 100, 3), (100, 100, 1), (100, 5, 3)])
async def test_steps_overlap_unless_they_are_large_and_the_node_is_busy(single_requests, keys, expected):
    pacer = pacer_after(single_requests)
    running = []
    most = 0

    async def step():
        nonlocal most
        async with pacer.step(keys, 60.0):
            running.append(1)
            await asyncio.sleep(0)
            most = max(most, len(running))
            running.pop()

    await asyncio.gather(step(), step(), step())
    assert most == expected


async def test_step_starts_without_its_turn_before_its_timeout_is_used_up():
    pacer = pacer_after(100)
    async with pacer.step(100, 60.0), pacer.step(100, 0.05) as left_s:
        assert 0.025 <= left_s < 0.05
