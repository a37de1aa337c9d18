"""The schedule of both soaks. A round runs the workload, skips some days, lets the nodes clean up and measures them."""

import asyncio
from collections.abc import AsyncIterator, Iterable, Mapping
from typing import NamedTuple, Protocol

from tests.soak.workload import Workload

DAY_S = 86_400
DELIVERY_S = 1.0
"""Weak writes reach all replicas within this time."""
CLEANUP_S = 14.0
"""This is long enough for a pass of tombstone GC on every node."""
CYCLE = 6
"""In each cycle of this many rounds, one member is down for a round and another is restarted."""


class SoakedCluster(Protocol):
    """Three nodes. Node 0 never stops, so that no restart hides a leak."""

    endpoints: list[str]

    async def stop_node(self, index: int) -> None: ...

    async def start_node(self, index: int) -> None: ...

    def move_wall_clock(self, seconds: float) -> None:
        """A step of the monotonic clock would end all leases, watches and connections, and so hide their leaks."""

    def measure(self) -> Mapping[str, float]: ...


class Sample(NamedTuple):
    day: float
    sizes: Mapping[str, float]
    durations_s: list[float]
    is_outage: bool
    """Tombstones and hints must stay while a member is down, so the verdict ignores such a sample."""


async def run_rounds(
    cluster: SoakedCluster, workload: Workload, numbers: Iterable[int], days_per_round: float
) -> AsyncIterator[Sample]:
    async with workload.running():
        for number in numbers:
            cycle, step = divmod(number, CYCLE)
            down, restarted = (1, 2) if cycle % 2 else (2, 1)
            if is_outage := step == 1:
                await cluster.stop_node(down)
            durations_s = await workload.run_round(number, is_outage=is_outage)
            if step == CYCLE - 2:
                await workload.use_outbox_of(cluster.endpoints[restarted])
                await cluster.stop_node(restarted)
                await cluster.start_node(restarted)
            await asyncio.sleep(DELIVERY_S)
            cluster.move_wall_clock(days_per_round * DAY_S)
            await asyncio.sleep(CLEANUP_S)
            yield Sample((number + 1) * days_per_round, cluster.measure(), durations_s, is_outage)
            if is_outage:
                await cluster.start_node(down)
