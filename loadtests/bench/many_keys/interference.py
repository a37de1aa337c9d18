"""Measures how much each bulk job raises the latency of single requests that use half of the cluster's capacity."""

import asyncio
import math
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import click

import kvstore
from loadtests.bench import scripts
from loadtests.bench.client import VALUE, require, urls_of
from loadtests.bench.load_generator import Addresses, Latencies, run_closed_loop
from loadtests.bench.many_keys.jobs import TIMEOUT_S, Job, KvstoreJobs, keys_option
from loadtests.bench.many_keys.single_requests import KINDS, Sample, sending
from loadtests.bench.scripts import BenchWorkload
from loadtests.bench.systems import start_systems
from loadtests.bench.tables import print_markdown

CLIENTS = 64
"""The number of clients with which the capacity is measured."""
SINGLE_KEYS_MAX = 10_000
"""The single requests use their own keys, which the bulk jobs do not change."""


class Period(NamedTuple):
    """The time during which one job ran, by time.monotonic()."""

    title: str
    began_s: float
    ended_s: float
    runs: int


def _capacity(addresses: Addresses, workload: BenchWorkload, seconds: float) -> float:
    """Write the workload's keys, and return how many alternating puts and gets the cluster serves per second."""
    require(not run_closed_loop(addresses, scripts.fill(workload, False, 4), None).failed, "a write failed")
    clients = [scripts.mixed(workload, number) for number in range(CLIENTS)]
    stats = run_closed_loop(addresses, clients, seconds)
    return max(stats.goodput, 1 / stats.seconds)  # A very short run may end before the first response.


async def _run_jobs(urls: Sequence[str], keys: int, seconds: float, directory: Path) -> list[Period]:
    """Run the jobs one after the other. The first period is the one without a job."""

    async def run(title: str, job: Job, *, repeat_for_s: float = 0.0) -> Period:
        await asyncio.sleep(seconds / 2)  # The requests that the previous job delayed are served in this time.
        click.echo(f"Measuring {title}.", err=True)
        began_s = time.monotonic()
        runs = 0
        while not runs or time.monotonic() < began_s + repeat_for_s:
            await job()
            runs += 1
        return Period(title, began_s, time.monotonic(), runs)

    async with kvstore.connect(urls, timeout=TIMEOUT_S) as client:
        jobs = KvstoreJobs(client, urls, keys)
        return [
            await run("no job", partial(asyncio.sleep, 2 * seconds)),
            await run("load", jobs.load),
            await run("list with values", jobs.list_values, repeat_for_s=seconds),
            await run("count", jobs.count, repeat_for_s=seconds),
            await run("backup", partial(jobs.back_up, directory), repeat_for_s=seconds),
            await run("delete by prefix", jobs.delete),
            await run("no job again", partial(asyncio.sleep, 2 * seconds)),
        ]


def _p99_ms(samples: Sequence[Sample], kind: str) -> float:
    """Return the 99th percentile latency of one kind of request, or NaN if there was no such request."""
    latencies = Latencies()
    for sample in samples:
        if sample.kind == kind:
            latencies.add(sample.latency_s)
    return latencies.percentile_ms(0.99) or math.nan


def _rows(periods: Sequence[Period], samples: Sequence[Sample]) -> list[list[str]]:
    groups = [[sample for sample in samples if period.began_s <= sample.due_s < period.ended_s] for period in periods]
    rows = []
    for period, group in zip(periods, groups, strict=True):
        failed = sum(math.isinf(sample.latency_s) for sample in group)
        row = [period.title, f"{(period.ended_s - period.began_s) / period.runs:.2f}", f"{len(group):,}", f"{failed:,}"]
        for kind in KINDS:
            p99_ms = _p99_ms(group, kind)
            row += [f"{p99_ms:.1f}", f"{p99_ms / _p99_ms(groups[0], kind):.2f}"]
        rows.append(row)
    return rows


@click.command("interference")
@keys_option(100_000)
@click.option(
    "--seconds",
    type=click.FloatRange(0, min_open=True),
    default=4.0,
    help="How long to measure the capacity, and to repeat each job that only reads.",
)
def command(keys: int, seconds: float) -> None:
    """Compare the p99 latency of single gets and puts during each bulk job with their latency alone."""
    workload = BenchWorkload(min(keys, SINGLE_KEYS_MAX), len(VALUE), "single/")
    with start_systems("none", 3) as (system,), TemporaryDirectory(prefix="kvstore-bench-") as directory:
        rate = _capacity(system.addresses, workload, seconds) / 2
        with sending(system.addresses, workload, rate) as stop:
            periods = asyncio.run(_run_jobs(urls_of(system), keys, seconds, Path(directory)))
            samples = stop()
    caption = (
        f"The latency of {rate:,.0f} single requests per second, which is half of the cluster's capacity, during jobs "
        f"on {keys:,} keys. A failed request counts as infinitely slow. Each ratio compares with the first row."
    )
    latency_headings = [heading for kind in KINDS for heading in (f"{kind} p99 ms", "ratio")]
    print_markdown(caption, ["job", "seconds", "requests", "failed", *latency_headings], _rows(periods, samples))
