"""Fills and drains queues without pause, to show whether deleted keys slow the cluster down or fill its disks."""

import asyncio
import itertools
import math
import time

import click

import kvstore
from kvstore.loadtest.fresh_cluster import LoadCluster, fresh_cluster
from loadtests.bench.client import FILL_BATCH, VALUE
from loadtests.bench.load_generator import Latencies
from loadtests.bench.many_keys.jobs import TIMEOUT_S, write_batch
from loadtests.bench.systems import MIB
from loadtests.bench.tables import start_markdown

BACKLOG_MAX = 2_000
"""A producer waits while its queue has this many keys, so that the amount of live data stays constant."""


class Totals:
    """What the consumers of all queues have done in the current minute."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """Start a new minute."""
        self.began_s = time.perf_counter()
        self.consumed = 0
        self.listings = Latencies()


class Queue:
    """The keys under one prefix, with one producer and one consumer."""

    def __init__(self, client: kvstore.AsyncClient, prefix: str, totals: Totals) -> None:
        self._client = client
        self._prefix = prefix
        self._totals = totals
        self._backlog = 0
        self._backlog_changed = asyncio.Condition()

    async def produce(self) -> None:
        """Append keys in ascending order until the task is cancelled."""
        for first in itertools.count(step=FILL_BATCH):
            async with self._backlog_changed:
                await self._backlog_changed.wait_for(lambda: self._backlog < BACKLOG_MAX)
            puts = [kvstore.Put(f"{self._prefix}{number:012}", VALUE) for number in range(first, first + FILL_BATCH)]
            await write_batch(self._client, puts)
            await self._add_to_backlog(len(puts))

    async def consume(self) -> None:
        """List the first keys and delete them until the task is cancelled.

        Every listing starts at the beginning of the prefix, so it has to get past all keys that were deleted before.
        """
        while True:
            async with self._backlog_changed:
                await self._backlog_changed.wait_for(lambda: self._backlog > 0)
            began_s = time.perf_counter()
            keys = [entry.key async for entry in self._client.list(self._prefix, limit=FILL_BATCH)]
            self._totals.listings.add(time.perf_counter() - began_s)
            await write_batch(self._client, [kvstore.Delete(key) for key in keys])
            self._totals.consumed += len(keys)
            await self._add_to_backlog(-len(keys))

    async def _add_to_backlog(self, keys: int) -> None:
        async with self._backlog_changed:
            self._backlog += keys
            self._backlog_changed.notify_all()


async def _measure(cluster: LoadCluster, minutes: float, queue_count: int) -> None:
    caption = (
        f"The rate at which keys pass through {queue_count} queues, in batches of {FILL_BATCH}, and the size of each "
        "node's data directory at the end of the minute."
    )
    print_row = start_markdown(caption, ["minute", "keys/s", "list p99 ms", *(f"{name} MiB" for name in cluster.names)])
    totals = Totals()
    async with kvstore.connect(list(cluster.urls.values()), timeout=TIMEOUT_S) as client, asyncio.TaskGroup() as group:
        queues = [Queue(client, f"queue/{number}/", totals) for number in range(queue_count)]
        workers = [group.create_task(work()) for queue in queues for work in (queue.produce, queue.consume)]
        for minute in range(math.ceil(minutes)):
            await asyncio.sleep(60 * min(1, minutes - minute))
            rate = totals.consumed / (time.perf_counter() - totals.began_s)
            sizes = [f"{size / MIB:,.0f}" for size in cluster.data_bytes().values()]
            print_row([str(minute + 1), f"{rate:,.0f}", f"{totals.listings.percentile_ms(0.99):,.0f}", *sizes])
            totals.reset()
        for worker in workers:
            worker.cancel()


@click.command("queue")
@click.option("--minutes", type=click.FloatRange(0, min_open=True), default=20.0, help="The length of the run.")
@click.option("--queues", type=click.IntRange(1), default=4, help="Each queue has one producer and one consumer.")
def command(minutes: float, queues: int) -> None:
    """Fill and drain queues without pause, and show the rate and the disk usage of each minute."""
    with fresh_cluster() as cluster:
        cluster.run(_measure(cluster, minutes, queues))
