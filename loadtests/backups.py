"""Measures a backup under load, and its restore: `python -m loadtests backups [--keys N] [--rate N]`.

The test backs up a three-node cluster and restores the backup into a five-node cluster. The exit code is 1 if a request
failed during the backup or a restored key differs.
"""

from __future__ import annotations

import asyncio
import random
import sys
import tempfile
import time
from collections import Counter
from itertools import zip_longest

import aiohttp
import click

from kvstore import Put, connect
from kvstore.loadtest.fresh_cluster import fresh_cluster
from loadtests.moves import BATCH, FixedRateLoad, run_kvstore


async def run_timed(url: str, *arguments: str) -> None:
    """Run a `kvstore` command, and print its duration and its output."""
    began_s = time.monotonic()
    output = await run_kvstore(url, *arguments)
    print(f"{time.monotonic() - began_s:6.1f} s  kvstore {' '.join(arguments)}: {output}", flush=True)


async def back_up(urls: list[str], file: str, rate: int) -> list[str]:
    """Take a backup while sending requests, print the latencies, and return the error responses to the requests."""
    async with aiohttp.ClientSession() as session, asyncio.TaskGroup() as tasks:
        load = FixedRateLoad(session, urls)
        running = tasks.create_task(load.run(rate))
        quiet_ms = await load.quiet_p99_ms()
        await run_timed(urls[0], "backup", file)
        print(f"p99: {quiet_ms:.0f} ms before backup, {load.take_p99_ms():.0f} ms during it; {len(load.errors)} errors")
        running.cancel()
    await run_timed(urls[0], "backup", "check", file)
    return load.errors


def fill(urls: list[str], keys: int) -> None:
    """Write `keys` keys under the prefix `kept/`, each with a random value of 255 bytes."""
    with connect(urls, timeout=60) as client:
        for first in range(0, keys, BATCH):
            numbers = range(first, min(first + BATCH, keys))
            client.batch([Put(f"kept/{number:08}", random.randbytes(255)) for number in numbers])


@click.command(help=__doc__)
@click.option("--keys", default=100_000, show_default=True, help="The number of keys to back up.")
@click.option("--rate", default=400, show_default=True, help="Requests per second during the backup.")
def main(keys: int, rate: int) -> None:
    with tempfile.TemporaryDirectory() as directory, fresh_cluster() as old:
        urls = list(old.urls.values())
        file = f"{directory}/backup"
        fill(urls, keys)
        errors = asyncio.run(back_up(urls, file, rate))
        with (
            fresh_cluster(5) as new,
            connect(urls, timeout=60) as source,
            connect(new.urls["n5"], timeout=60) as restored,
        ):
            asyncio.run(run_timed(new.urls["n1"], "restore", file))
            listings = [
                ((entry.key, entry.value) for entry in db.list("kept/", values=True)) for db in (source, restored)
            ]
            same = Counter(original == copy for original, copy in zip_longest(*listings))
    print(f"{same[True]:,} keys are equal, {same[False]:,} differ", *errors[:5], sep="\n")
    sys.exit(bool(errors) or same != Counter({True: keys}))
