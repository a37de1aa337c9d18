"""Measures the share of the reads with bounded staleness that stay within their site while the keys are written."""

import asyncio
import math
import statistics
from contextlib import AsyncExitStack

from loadtests.bench.sites.calls import BOUND_S, BOUNDED_GET, PUT
from loadtests.bench.sites.deployment import SITES, Deployment, kvstore_sites
from loadtests.bench.sites.fixed_rate import Times, at_fixed_rate
from loadtests.bench.tables import print_markdown

BOUNDED_S = 10.0
KEYS = 3
READS_PER_S = 10
"""The rate at which each site reads each key."""
WRITES_PER_S = (0, 1, 5)
"""The rates at which each site writes each key, one for each row of the table."""
LOCAL_TARGET = 0.9


def print_bounded_reads(rtt_ms: float, seconds: float) -> None:
    """Print the table. A read counts as local if it took less than half a round trip, and the first reads count too."""
    rows = []
    with kvstore_sites(rtt_ms) as deployment:
        for writes_per_s in WRITES_PER_S:
            reads, writes = asyncio.run(_measure(deployment, writes_per_s, seconds))
            done_ms = [1000 * each for each in reads if each is not None]
            counts = (len(SITES) * writes_per_s, len(reads), reads.count(None), writes.count(None))
            local = sum(ms < rtt_ms / 2 for ms in done_ms) / len(reads)
            latencies = (f"{pick(done_ms):,.0f}" if done_ms else "" for pick in (statistics.median, max))
            rows.append([*map(str, counts), f"{local:.1%}", *latencies])
    caption = (
        f"Each of three sites, {rtt_ms:g} ms apart, reads each of {KEYS} keys {READS_PER_S} times per second with a "
        f"bound of {BOUND_S:g} s, for {seconds:g} s. At least {LOCAL_TARGET:.0%} of the reads should be local."
    )
    headings = ["puts per key and second", "reads", "failed reads", "failed puts", "local", "median ms", "slowest ms"]
    print_markdown(caption, headings, rows)


async def _measure(deployment: Deployment, writes_per_s: int, seconds: float) -> tuple[Times, Times]:
    """Return the times of the reads and of the writes of all sites."""
    keys = [f"bounded/{writes_per_s}/{number}" for number in range(KEYS)]
    async with AsyncExitStack() as stack:
        sites = [await stack.enter_async_context(deployment.connect(site, False)) for site in SITES]
        for calls in sites:
            await asyncio.gather(*map(calls[PUT], keys))

        async def at_all_sites(title: str, per_s: int) -> Times:
            repeated = keys * math.ceil(per_s * seconds)
            times = await asyncio.gather(*(at_fixed_rate(calls[title], repeated, KEYS * per_s) for calls in sites))
            return [each for site in times for each in site]

        return await asyncio.gather(at_all_sites(BOUNDED_GET, READS_PER_S), at_all_sites(PUT, writes_per_s))
