"""Tests that partition transfers and the scrub slow down in proportion to client traffic."""

import asyncio

import pytest

from kvstore.cluster.protocol.messages.replication import DigestRead
from kvstore.cluster.rebalancing import throttle
from kvstore.cluster.recovery import scrubber
from kvstore.cluster.runtime.traffic import WINDOW_S
from tests.support.in_process_cluster import Cluster, form_cluster


async def read_steadily(cluster: Cluster, keys_per_s: int) -> None:
    while True:
        await cluster.send(0, DigestRead([b"key"] * (keys_per_s // 4)))
        await asyncio.sleep(0.25)


@pytest.mark.parametrize(
    ("keys_per_s", "moved_per_s", "scrubbed_per_s"), [(4, 240_000, 5_000), (40, 24_000, 4_500), (1_000, 2_400, 500)]
)
async def test_background_work_slows_down_with_client_traffic(
    monkeypatch: pytest.MonkeyPatch, keys_per_s: int, moved_per_s: int, scrubbed_per_s: int
) -> None:
    monkeypatch.setattr(scrubber, "STEP_ROWS", 1)
    cluster = await form_cluster()
    node = cluster.nodes[0]
    for key in (b"a", b"b"):
        await cluster.put(0, key, b"value")
    reading = asyncio.create_task(read_steadily(cluster, keys_per_s))
    for _ in range(4):
        await asyncio.sleep(0.6)
        step = node.throttle.begin_step()
    now_s = asyncio.get_running_loop().time
    node.throttle.share = 1  # No other node moves rows.
    await node.throttle.end_step(step, step.rows)
    moved_s = now_s()
    checked = node.state_loss.scrubber.rows
    await node.state_loss.scrubber.sweep()
    rows = node.state_loss.scrubber.rows - checked
    pauses = rows - 1 + rows * scrubber.COMPARISON_COST
    reading.cancel()
    assert throttle.BUSY_STEP_ROWS <= step.rows <= throttle.STEP_ROWS
    assert step.rows / (moved_s - step.started_s) == pytest.approx(moved_per_s, rel=0.5)
    assert pauses / (now_s() - moved_s) == pytest.approx(scrubbed_per_s, rel=0.2)


async def test_transfer_steps_shrink_after_failures_and_grow_again_once_they_are_quick() -> None:
    pacing = (await form_cluster()).nodes[0].throttle
    await asyncio.sleep(WINDOW_S)  # The reads with which the nodes start count as traffic.
    for _ in range(10):
        pacing.note_failed_step()
    step = pacing.begin_step()
    await asyncio.sleep(2 * throttle.QUICK_STEP_S)
    await pacing.end_step(step, step.rows)
    assert pacing.begin_step().rows == throttle.BUSY_STEP_ROWS
    for _ in range(20):
        await pacing.end_step(pacing.begin_step(), 1)
    assert pacing.begin_step().rows == throttle.STEP_ROWS
