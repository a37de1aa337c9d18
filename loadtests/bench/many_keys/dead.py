"""Measures the time to list the first live key behind many deleted or expired keys.

Each row of the table uses a fresh cluster, so that its first request cannot profit from an earlier one.
"""

import asyncio
import itertools
from functools import partial

import click

import kvstore
from kvstore.loadtest.fresh_cluster import LoadCluster, fresh_cluster
from loadtests.bench.client import VALUE, require
from loadtests.bench.many_keys.jobs import PREFIX, TIMEOUT_S, KvstoreJobs, keys_option, time_s
from loadtests.bench.tables import start_markdown

KINDS = ("deleted", "expired")
MEMBERS = ("all-up", "one-killed")
LEVELS = ("strong", "weak")
LIVE_KEY = f"{PREFIX}live"
"""This key sorts after the dead keys, which have digits after the prefix."""
TTL_S = 1.0
SETTINGS = {"purge_after_s": 86_400}
"""Tombstones are kept for the whole run, however long the load and the deletion take."""


async def _create_dead_keys(urls: list[str], keys: int, kind: str) -> None:
    async with kvstore.connect(urls, timeout=TIMEOUT_S) as client:
        jobs = KvstoreJobs(client, urls, keys)
        if kind == "deleted":
            await jobs.load()
            await jobs.delete()
        else:
            await jobs.load(TTL_S)
            await asyncio.sleep(TTL_S)
        await client.put(LIVE_KEY, VALUE)


async def _list_first(client: kvstore.AsyncClient) -> None:
    found = [entry.key async for entry in client.list(PREFIX, limit=1)]
    require(found == [LIVE_KEY], f"the listing returned {found} instead of the live key")


async def _measure(cluster: LoadCluster, keys: int, kind: str, members: str, level: str) -> list[str]:
    """Return the table cells for the first and for the repeated request."""
    urls = cluster.urls
    await _create_dead_keys(list(urls.values()), keys, kind)
    if members == "one-killed":
        await cluster.kill(urls.popitem()[0])
    cells = []
    async with kvstore.connect(list(urls.values()), timeout=TIMEOUT_S, consistency=level) as client:
        for _ in range(2):
            try:
                cells.append(f"{1000 * await time_s(partial(_list_first, client)):,.0f}")
            except kvstore.KvstoreError as error:
                click.echo(f"The listing failed: {error}", err=True)
                cells.append("failed")
    return cells


@click.command("dead")
@keys_option(1_000_000)
@click.option("--kind", "kinds", type=click.Choice(KINDS), multiple=True, default=KINDS, help="How the keys die.")
@click.option("--members", type=click.Choice(MEMBERS), multiple=True, default=MEMBERS, help="Which members run.")
@click.option("--level", "levels", type=click.Choice(LEVELS), multiple=True, default=LEVELS, help="How to list.")
def command(keys: int, kinds: tuple[str, ...], members: tuple[str, ...], levels: tuple[str, ...]) -> None:
    """Time the listing of the first live key behind deleted or expired keys. Each row loads the keys again."""
    cases = list(itertools.product(kinds, members, levels))
    caption = f"The time to list the first live key behind {keys:,} dead keys."
    print_row = start_markdown(caption, ["dead keys", "members", "level", "first ms", "repeated ms"], cases)
    for case in cases:
        with fresh_cluster(settings=lambda name: SETTINGS) as cluster:
            print_row([*case, *cluster.run(_measure(cluster, keys, *case))])
