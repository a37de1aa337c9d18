"""Tests that recoveries and restarts wait for the clock instead of moving the ballots ahead, and only briefly."""

import asyncio

import pytest

from kvstore.cluster.assembly import CLOCK_CEILING
from kvstore.cluster.runtime.ballot_clock import RESERVE_MS, RESTART_LEAD_MS
from kvstore.storage.ballot import ballot_of, unix_ms_of
from tests.integration.cluster.recovery.recovery_helpers import KEYS, filled_cluster, restart_empty
from tests.integration.cluster.replica_helpers import wait_until_recovered
from tests.support.in_process_cluster import Cluster, form_cluster, until

DAY_MS = 86_400_000


def lead_ms(cluster: Cluster) -> int:
    """Return how far the highest ballot is ahead of the fastest clock."""
    highest = max(node.ballots.highest for node in cluster.nodes)
    return unix_ms_of(highest) - max(node.clock.wall_ms() for node in cluster.nodes)


async def seconds_to_recover(cluster: Cluster, node_id: int) -> float:
    started_s = asyncio.get_running_loop().time()
    node = await restart_empty(cluster, node_id)
    await wait_until_recovered(node)
    await until(lambda: not node.topology_register.has_lost_votes)
    return asyncio.get_running_loop().time() - started_s


@pytest.mark.parametrize(("ahead_ms", "wait_s"), [(0, 1), (4_000, 5), (-4_000, 1)])
async def test_recovery_waits_for_the_fastest_clock(ahead_ms: int, wait_s: float) -> None:
    cluster = await form_cluster(wall_steps_ms={0: ahead_ms})
    await cluster.put(0, b"key", b"value")
    for node_id in (1, 2):
        assert wait_s <= await seconds_to_recover(cluster, node_id) < wait_s + 1
        assert lead_ms(cluster) <= 0


@pytest.mark.parametrize("ahead_ms", [13_000, 2 * DAY_MS], ids=["recovery of release 0.5.0", "corrected clock jump"])
async def test_recovery_neither_waits_out_nor_extends_the_lead_of_the_ballots(ahead_ms: int) -> None:
    cluster = await filled_cluster()
    cluster.nodes[0].ballots.absorb(ballot_of(cluster.nodes[0].clock.wall_ms() + ahead_ms, 0, 0))
    await cluster.put(0, b"key", b"value")
    assert await seconds_to_recover(cluster, 2) < RESERVE_MS / 1000 + 1
    assert lead_ms(cluster) <= ahead_ms


@pytest.mark.extended
@pytest.mark.parametrize("returns_s", [3, None])
async def test_recovery_waits_for_the_clock_of_a_silent_member_until_that_member_reports(returns_s: int | None) -> None:
    cluster = await filled_cluster(5, replicas=5)
    cluster.network.cut_off(4)
    recovery = asyncio.ensure_future(seconds_to_recover(cluster, 2))
    await asyncio.sleep(returns_s or 3)
    assert "Waiting for this node's clock" in cluster.nodes[2].health.reasons[0]
    if returns_s:
        cluster.network.rejoin(4)
    wait_s = (returns_s or 10) + 1
    assert wait_s <= await recovery < wait_s + 1
    assert lead_ms(cluster) <= 0


async def test_repair_of_a_corrupt_record_keeps_the_ballots_behind_the_clocks() -> None:
    cluster = await filled_cluster()
    directory = await cluster.kill(2)
    directory.corrupt_rows[KEYS[5]] = "its checksum is wrong"
    node = await cluster.start_node(2, directory)
    await until(lambda: KEYS[5] in node.replica.states.corrupt)
    await until(lambda: KEYS[5] not in node.replica.states.corrupt)
    assert lead_ms(cluster) <= 0


@pytest.mark.parametrize("ahead_ms", [0, 4_000])
async def test_restart_after_a_crash_does_not_extend_the_lead_of_a_faster_clock(ahead_ms: int) -> None:
    cluster = await form_cluster(wall_steps_ms={0: ahead_ms})
    directory = await cluster.kill(2)
    directory.metadata[CLOCK_CEILING] = b"%d" % (cluster.nodes[0].clock.wall_ms() + RESERVE_MS)
    await cluster.start_node(2, directory)
    assert lead_ms(cluster) <= RESTART_LEAD_MS + 1
