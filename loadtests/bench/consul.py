"""Measures how fast a change wakes a blocking query of the Consul gateway: `python -m loadtests consul`."""

import asyncio
import random
import statistics
import sys
import time
from collections.abc import Sequence

import aiohttp
import click

from kvstore.loadtest.fresh_cluster import fresh_cluster, start_process
from kvstore.server.http.file_limits import raise_open_file_limit
from kvstore.tools.local.cluster import HOST, plain_environment
from loadtests.bench.systems import cpu_s, rss_mib
from loadtests.bench.tables import print_markdown

GATEWAY_OFFSET = 71
"""The port of the gateway, relative to the cluster's base port."""
IDLE_CHECK_S = 0.5
"""The gateway counts as idle when it has used less than a tenth of a core for this long."""
PAUSE_S = 0.02
"""The pause between changes, in which the woken waiter sends its next query."""
CASES = {
    "each on its own key": ("keys/{0}/value", "keys/{0}/value?"),
    "each on its own prefix": ("prefixes/{0}/value", "prefixes/{0}/?recurse"),
    "all on one prefix": ("shared/{0}", "shared/?recurse"),
}
"""The key that changes and the blocking query, for the waiter with a given number."""


async def _measure(gateway_pid: int, url: str, key: str, query: str, waiters: int, changes: int) -> list[float]:
    """Return the milliseconds from sending each write until each affected blocking query has its response."""
    queries = [query.format(number) for number in range(waiters)]
    woken: asyncio.Queue[float] = asyncio.Queue()

    async def wait_forever(query: str) -> None:
        index = "0"
        while True:
            async with session.get(f"{url}{query}&index={index}") as response:
                await response.read()
                if response.status not in (200, 404):
                    raise RuntimeError(f"A blocking query failed: {await response.text()}")
                index = response.headers["X-Consul-Index"]
            woken.put_nowait(time.perf_counter())

    connector = aiohttp.TCPConnector(limit=0)
    async with aiohttp.ClientSession(connector=connector) as session, asyncio.TaskGroup() as group:
        tasks = [group.create_task(wait_forever(query)) for query in queries]
        for _ in queries:
            await woken.get()
        await _wait_until_idle(gateway_pid)  # The gateway is opening its watches.
        latencies_ms = []
        generator = random.Random(0)
        for change in range(changes):
            number = generator.randrange(waiters)
            affected = queries.count(queries[number])
            began = time.perf_counter()
            async with session.put(f"{url}{key.format(number)}", data=str(change)) as response:
                response.raise_for_status()
            latencies_ms += [1000 * (await woken.get() - began) for _ in range(affected)]
            await (asyncio.sleep(PAUSE_S) if affected == 1 else _wait_until_idle(gateway_pid))
        for task in tasks:
            task.cancel()
    return latencies_ms


async def _wait_until_idle(pid: int) -> None:
    while True:
        used_s = cpu_s([pid])
        await asyncio.sleep(IDLE_CHECK_S)
        if cpu_s([pid]) - used_s < IDLE_CHECK_S / 10:
            return


async def _wait_until_listening(port: int) -> None:
    async with asyncio.timeout(60):
        while True:
            try:
                _, writer = await asyncio.open_connection(HOST, port)
            except OSError:
                await asyncio.sleep(0.1)
            else:
                writer.close()
                return


def _row(case: str, latencies_ms: Sequence[float], gateway_pid: int) -> tuple[str, ...]:
    p95_ms = statistics.quantiles(latencies_ms, n=20)[-1]
    return case, f"{statistics.median(latencies_ms):.0f}", f"{p95_ms:.0f}", f"{rss_mib([gateway_pid]):.0f}"


@click.command(context_settings={"show_default": True})
@click.option("--waiters", type=click.IntRange(1), default=1_000, help="Open blocking queries.")
@click.option("--changes", type=click.IntRange(20), default=200, help="Writes. A tenth is made to the shared prefix.")
def main(waiters: int, changes: int) -> None:
    """Time blocking queries on a gateway with default settings, in front of a fresh cluster of three nodes."""
    raise_open_file_limit(waiters)
    rows = []
    with fresh_cluster() as cluster:
        port = cluster.base_port + GATEWAY_OFFSET
        url = f"http://{HOST}:{port}/v1/kv/"
        command = [sys.executable, "-m", "kvstore", "consul", "--listen", f"{HOST}:{port}"]
        environment = {**plain_environment(), "KVSTORE_ENDPOINTS": ",".join(cluster.urls.values())}
        for case, (key, query) in CASES.items():
            with start_process(command, env=environment) as gateway:
                try:
                    cluster.run(_wait_until_listening(port))
                    count = changes if "{0}" in query else changes // 10
                    latencies_ms = cluster.run(_measure(gateway.pid, url, key, query, waiters, count))
                    rows.append(_row(case, latencies_ms, gateway.pid))
                finally:
                    gateway.kill()
    title = f"The time from sending a write until a blocking query has its response, with {waiters:,} queries open."
    print_markdown(title, ("blocking queries", "median ms", "p95 ms", "gateway MiB"), rows)
