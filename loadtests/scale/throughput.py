"""Compares one large cluster with separate clusters of three nodes: `python -m loadtests throughput`.

A machine with few cores cannot show that the call rate grows with the nodes. This benchmark therefore measures the
processor time that the nodes spend on a call. Both setups have the same number of nodes, keys and callers.
"""

import asyncio
import random
import statistics
from collections.abc import Sequence
from contextlib import AsyncExitStack, ExitStack
from time import perf_counter

import click

import kvstore
from kvstore.loadtest.fresh_cluster import fresh_cluster
from loadtests.bench.client import VALUE, Call, KvstoreCalls, call_rate, urls_of
from loadtests.bench.systems import MeasuredSystem, cpu_s, kvstore_system
from loadtests.bench.tables import print_markdown

ZONES = ("a", "b", "c")
CALLERS_PER_NODE = 21
"""This gives three nodes about the 64 callers of the other benchmarks."""
WARM_UP_S = 2.0

NodeTimes = dict[str, list[float]]
"""The microseconds of processor time that each node spends on one call, by the title of the call."""


class CpuMeter:
    """Measures the share of a core that each process uses from now on."""

    def __init__(self, pids: Sequence[int]) -> None:
        self._began_s = perf_counter()
        self._used_s = {pid: cpu_s([pid]) for pid in pids}

    def shares(self) -> list[float]:
        elapsed_s = perf_counter() - self._began_s
        return [(cpu_s([pid]) - used_s) / elapsed_s for pid, used_s in self._used_s.items()]


async def _node_times(clusters: Sequence[MeasuredSystem], key_count: int, seconds: float) -> NodeTimes:
    pids = [pid for cluster in clusters for pid in cluster.pids]
    callers = CALLERS_PER_NODE * len(pids)
    async with AsyncExitStack() as stack:
        stores = []
        for cluster in clusters:
            client = await stack.enter_async_context(kvstore.connect_async(urls_of(cluster), timeout=30))
            keys = [f"bench/{number:010}" for number in random.sample(range(10**10), key_count // len(clusters))]
            await client.put_many(dict.fromkeys(keys, VALUE))
            stores.append(KvstoreCalls(client, keys))
        await asyncio.sleep(seconds)  # The nodes finish the background work of the load.
        meter = CpuMeter(pids)
        await asyncio.sleep(seconds)
        idle = meter.shares()
        calls: dict[str, Call] = {
            "Put": lambda caller: random.choice(stores).put(caller),
            "Get": lambda caller: random.choice(stores).get(caller),
        }
        times = {}
        for title, call in calls.items():
            await call_rate(call, callers, min(seconds, WARM_UP_S))
            meter = CpuMeter(pids)
            rate = await call_rate(call, callers, seconds)
            times[title] = [1e6 * (busy - rest) / rate for busy, rest in zip(meter.shares(), idle, strict=True)]
        return times


def _measure(sizes: Sequence[int], key_count: int, seconds: float) -> NodeTimes:
    """Start clusters of the given sizes, and load all of them at once."""
    click.echo(f"Measuring {len(sizes)} x {sizes[0]} nodes.", err=True)
    with ExitStack() as stack:
        clusters = [kvstore_system(stack.enter_context(fresh_cluster(size, zones=ZONES))) for size in sizes]
        return asyncio.run(_node_times(clusters, key_count, seconds))


@click.command()
@click.option("--groups", type=click.IntRange(1, 10), default=4, help="The number of groups of three nodes.")
@click.option("--keys", type=click.IntRange(10), default=10_000, help="The number of keys in each setup.")
@click.option("--rounds", type=click.IntRange(1), default=3, help="Rounds per setup. The medians are shown.")
@click.option(
    "--seconds", type=click.FloatRange(0, min_open=True), default=5.0, help="The duration of each measurement."
)
def main(groups: int, keys: int, rounds: int, seconds: float) -> None:
    """Compare the nodes' processor time per strong call in one large cluster and in separate clusters of three."""
    large, separate = [], []
    for _ in range(rounds):
        large.append(_measure([groups * len(ZONES)], keys, seconds))
        separate.append(_measure([len(ZONES)] * groups, keys, seconds))
    rows = []
    for title in large[0]:
        totals_us = [statistics.median(sum(times[title]) for times in setup) for setup in (large, separate)]
        busiest = statistics.median(max(times[title]) / statistics.mean(times[title]) for times in large)
        rows.append([title, *(f"{total_us:,.0f} µs" for total_us in totals_us), f"{busiest:.2f}"])
    print_markdown(
        "The processor time of all nodes for one call, without their idle cost. The last column compares the busiest "
        "node of the large cluster with its mean.",
        ["Call", "One cluster", "Separate clusters", "Busiest node"],
        rows,
    )
