"""Runs the benchmark: `python -m loadtests optimisations [NAME...]`."""

import asyncio
import random
import statistics
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack, ExitStack
from dataclasses import replace
from functools import partial
from tempfile import TemporaryDirectory

import click

import kvstore
from kvstore.loadtest.fresh_cluster import fresh_cluster
from loadtests.bench.client import FILL_BATCH, urls_of
from loadtests.bench.many_keys.jobs import TIMEOUT_S
from loadtests.bench.optimisations import patches
from loadtests.bench.optimisations.workloads import WORKLOADS, Runner, Store, Workload
from loadtests.bench.sites.deployment import kvstore_sites
from loadtests.bench.systems import MeasuredSystem, kvstore_system
from loadtests.bench.tables import start_markdown

SITES_RTT_MS = 30
"""Nodes count this round trip as distant, and a round still has several calls."""
RESAMPLES = 2_000

Rates = Sequence[Sequence[float]]
"""For each pair of adjacent rounds, the calls per second with the optimisation and without it."""
Started = tuple[MeasuredSystem, Callable[..., kvstore.Client]]
"""The servers of a store, and a function that connects a client to it."""


def gain_percent(rates: Rates) -> float:
    """Compare the mean rates. A median would leave out work that comes in bursts, such as journal flushes."""
    with_it, without_it = map(sum, zip(*rates, strict=True))
    return 100 * (with_it / without_it - 1)


def gain_interval(rates: Rates) -> tuple[float, float]:
    """Return the 95% bootstrap interval of the gain."""
    rng = random.Random(0)
    gains = [gain_percent(rng.choices(rates, k=len(rates))) for _ in range(RESAMPLES)]
    low, *_, high = statistics.quantiles(gains, n=40)
    return low, high


async def _alternate(stores: Sequence[tuple[str, Started]], workload: Workload, rounds: int, seconds: float) -> Rates:
    """Run the workload on each store in turn. The patches apply to this process too, because it is the client."""

    async def rate(name: str, runner: Runner) -> float:
        with patches.turned_off(name):
            return await runner.rate(seconds * workload.round_factor)

    async with AsyncExitStack() as stack:
        runners = []
        for name, (system, connect) in stores:
            with patches.turned_off(name):
                client = await stack.enter_async_context(connect(timeout=TIMEOUT_S))
                runner = Runner(workload, system, client)
                await runner.set_up()
            runners.append((name, runner))
        rates = [[await rate(*runner) for runner in runners] for _ in range(workload.warm_up_rounds + rounds)]
    return rates[workload.warm_up_rounds :]


def _start(stack: ExitStack, turned_off: str, workload: Workload) -> Started:
    script = (patches.__file__, turned_off)
    match workload.store:
        case Store.CLUSTER:
            settings = {"cache_bytes_max": "1MiB"} if workload.has_small_cache else {}
            system = kvstore_system(stack.enter_context(fresh_cluster(settings=lambda _: settings, script=script)))
            return system, partial(kvstore.connect, urls_of(system))
        case Store.SITES:
            sites = stack.enter_context(kvstore_sites(SITES_RTT_MS, script))
            return sites.system, partial(kvstore.connect, urls_of(sites.system)[0], token=sites.token)
        case Store.FILE:
            directory = stack.enter_context(TemporaryDirectory(prefix="kvstore-bench-"))
            return MeasuredSystem("file", [], []), partial(kvstore.connect, f"file:{directory}/bench.db")


def _measure(name: str, workload: Workload, rounds: int, seconds: float) -> Rates:
    with ExitStack() as stack:
        stores = [(turned_off, _start(stack, turned_off, workload)) for turned_off in (patches.CONTROL, name)]
        return asyncio.run(_alternate(stores, workload, min(rounds, workload.rounds_max or rounds), seconds))


@click.command(context_settings={"show_default": True})
@click.argument("names", nargs=-1, type=click.Choice(list(WORKLOADS)))
@click.option("--rounds", type=click.IntRange(1), default=20, help="The number of rounds on each cluster.")
@click.option("--seconds", type=click.FloatRange(0, min_open=True), default=0.4, help="The usual round length.")
@click.option("--keys-max", type=click.IntRange(FILL_BATCH), help="Limit the keys of each workload, for a quick trial.")
def main(names: tuple[str, ...], rounds: int, seconds: float, keys_max: int | None) -> None:
    """Show how much each optimisation raises the rate of a workload. All are measured unless some are named."""
    cases = [(name, workload) for name in names or WORKLOADS for workload in WORKLOADS[name]]
    print_row = start_markdown(
        "Calls per second with and without each optimisation. The control compares two identical clusters.",
        ["optimisation", "workload", "callers", "with it", "without it", "gain %", "95% interval"],
        [[name, workload.title] for name, workload in cases],
    )
    for name, workload in cases:
        rates = _measure(name, replace(workload, keys=min(workload.keys, keys_max or workload.keys)), rounds, seconds)
        means = [f"{statistics.mean(column):,.1f}" for column in zip(*rates, strict=True)]
        low, high = gain_interval(rates)
        gain = [f"{gain_percent(rates):z,.0f}", f"{low:z,.0f} to {high:z,.0f}"]
        print_row([name, workload.title, str(workload.callers), *means, *gain])
