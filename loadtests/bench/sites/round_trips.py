"""Measures how many round trips between sites each kind of call takes while all sites are healthy."""

import asyncio
import statistics
import time
from collections.abc import Sequence

from loadtests.bench.sites.calls import BOUNDED_GET, PUT, REPEATED
from loadtests.bench.sites.deployment import SITES, STORES, Deployment
from loadtests.bench.tables import print_markdown

WARM_UP_PUTS = 10
CLIENTS = {"kvstore": {"kvstore, local node": False, "kvstore, all nodes": True}, "etcd": {"etcd": False}}
"""The column headings of each store, and whether the column's clients know all nodes."""


def print_round_trips(stores: Sequence[str], rtt_ms: float, key_count: int) -> None:
    columns: dict[str, dict[str, float]] = {}
    for store in stores:
        with STORES[store](rtt_ms) as deployment:
            for heading, all_nodes in CLIENTS[store].items():
                columns[heading] = asyncio.run(_mean_over_sites(deployment, all_nodes, key_count))
    rows = [
        [call, *(f"{times[call] * 1000 / rtt_ms:.2f}" if call in times else "" for times in columns.values())]
        for call in next(iter(columns.values()))
    ]
    caption = f"The mean time of a call, in round trips of {rtt_ms:g} ms. Each site uses its own keys. Lower is better."
    print_markdown(caption, ["call", *columns], rows)


async def _mean_over_sites(deployment: Deployment, all_nodes: bool, key_count: int) -> dict[str, float]:
    sites = await asyncio.gather(*(_measure_site(deployment, site, all_nodes, key_count) for site in SITES))
    return {call: statistics.mean(times[call] for times in sites) for call in sites[0]}


async def _measure_site(deployment: Deployment, site: int, all_nodes: bool, key_count: int) -> dict[str, float]:
    """Return the mean seconds of each call for one client."""
    prefix = f"{'all' if all_nodes else 'local'}/{site}/"
    keys = [f"{prefix}{number}" for number in range(key_count)]
    times = {}
    async with deployment.connect(site, all_nodes) as calls:
        for number in range(WARM_UP_PUTS):
            await calls[PUT](f"{prefix}warm-up/{number}")
        for title, call in calls.items():
            if title == BOUNDED_GET:
                continue
            if title in REPEATED:
                await asyncio.gather(*map(call, keys))
            began_s = time.perf_counter()
            for key in keys:
                await call(key)
            times[title] = (time.perf_counter() - began_s) / key_count
    return times
