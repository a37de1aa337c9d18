"""Measures how long a weak increment takes, and how long it takes to reach another site."""

import asyncio
import statistics
import time

from loadtests.bench.sites.calls import COUNTER_KEY, WEAK_GET, WEAK_INCR
from loadtests.bench.sites.deployment import SITES, Deployment, kvstore_sites
from loadtests.bench.tables import print_markdown

POLL_EVERY_S = 0.005
VISIBLE_TIMEOUT_S = 30.0


def print_counters(rtt_ms: float, key_count: int) -> None:
    with kvstore_sites(rtt_ms) as deployment:
        samples = [sample for site in SITES for sample in asyncio.run(_measure_site(deployment, site, key_count))]
    titles = (WEAK_INCR, "until a weak read at another site sees it")
    rows = [
        [title, f"{statistics.mean(ms) / rtt_ms:.2f}", f"{statistics.mean(ms):.0f}", f"{max(ms):.0f}"]
        for title, ms in zip(titles, zip(*samples, strict=True), strict=True)
    ]
    caption = f"The time from the start of a weak increment, with round trips of {rtt_ms:g} ms. Lower is better."
    print_markdown(caption, ["time", "mean, round trips", "mean, ms", "slowest, ms"], rows)


async def _measure_site(deployment: Deployment, site: int, key_count: int) -> list[tuple[float, float]]:
    """Return the milliseconds until each increment was acknowledged, and until the next site saw it."""
    samples = []
    async with deployment.connect(site, False) as local, deployment.connect((site + 1) % len(SITES), False) as remote:
        await local[WEAK_GET]("warm-up")
        for key in (f"{site}/{number}" for number in range(key_count)):
            began_s = time.perf_counter()
            await local[WEAK_INCR](key)
            acknowledged_s = time.perf_counter()
            async with asyncio.timeout(VISIBLE_TIMEOUT_S):
                while await remote[WEAK_GET](key + COUNTER_KEY) is None:  # noqa: ASYNC110 - it polls a node
                    await asyncio.sleep(POLL_EVERY_S)
            samples.append((1000 * (acknowledged_s - began_s), 1000 * (time.perf_counter() - began_s)))
    return samples
