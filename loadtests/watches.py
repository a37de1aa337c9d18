"""Measures the event delay and memory use of watches on a fresh three-node cluster: `python -m loadtests watches`.

All watchers connect to n1, and one client writes through n2. Each delay is measured from when the put was sent.
"""

import asyncio
import re
import statistics
import time
from collections.abc import Sequence
from typing import cast

import click
import psutil

import kvstore
from kvstore.cluster.runtime.tasks import poll_until
from kvstore.loadtest.fresh_cluster import LoadCluster, fresh_cluster
from kvstore.server.http.file_limits import raise_open_file_limit
from kvstore.tools.local.cluster import HOST

CONNECT_BATCH = 500
TIMEOUT_S = 30.0
_SENT = re.compile(rb'"value":"([0-9.]+)"')


class WatchConnection(asyncio.Protocol):
    """A minimal watch client that records event delays. It does little work because it shares the nodes' CPUs."""

    def __init__(self, prefix: str, delays_s: list[float]) -> None:
        self._prefix = prefix
        self._delays_s = delays_s
        self._partial_line = b""
        self.first_response: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        request = f"GET /v1/watch?prefix={self._prefix}&values=true HTTP/1.1\r\nHost: {HOST}\r\n\r\n"
        cast(asyncio.Transport, transport).write(request.encode())

    def data_received(self, data: bytes) -> None:
        if not self.first_response.done():
            self.first_response.set_result(data)
        whole, _, self._partial_line = (self._partial_line + data).rpartition(b"\n")
        self._delays_s += [time.monotonic() - float(sent) for sent in _SENT.findall(whole)]


async def measure(cluster: LoadCluster, watchers: int, prefixes: int, puts: int, rate: float) -> None:
    """Run the test and print the results. Raise ClickException if a watch is rejected or the event count is wrong."""
    node = psutil.Process(cluster.processes["n1"].pid)
    delays_s: list[float] = []
    gets_s: list[float] = []

    async def connect(number: int) -> None:
        watcher = WatchConnection(f"load/{number % prefixes}/", delays_s)
        await asyncio.get_running_loop().create_connection(lambda: watcher, HOST, cluster.base_port)
        if not (head := await asyncio.wait_for(watcher.first_response, TIMEOUT_S)).startswith(b"HTTP/1.1 200"):
            raise click.ClickException(f"watcher {number:,} was refused: {head.decode()}")

    before = node.memory_info().rss
    began_s = time.monotonic()
    for first in range(0, watchers, CONNECT_BATCH):
        await asyncio.gather(*map(connect, range(first, min(first + CONNECT_BATCH, watchers))))
    each_kib = (node.memory_info().rss - before) / watchers / 1024
    click.echo(f"{watchers:,} watchers in {time.monotonic() - began_s:.1f} s, {each_kib:.1f} KiB each")
    expected = 0
    cpu_s = sum(node.cpu_times()[:2])
    began_s = time.monotonic()
    async with (
        kvstore.connect(cluster.urls["n2"], idempotent=False) as writer,
        kvstore.connect(cluster.urls["n1"]) as reader,
    ):
        for number in range(puts):
            await writer.put(f"load/{number % prefixes}/key", f"{time.monotonic():.6f}")
            expected += len(range(number % prefixes, watchers, prefixes))
            sent_s = time.monotonic()
            await reader.get("beside")
            gets_s.append(time.monotonic() - sent_s)
            await asyncio.sleep(1 / rate)
    await poll_until(lambda: len(delays_s) >= expected, TIMEOUT_S)
    click.echo(f"{len(delays_s):,} events: {_percentiles(delays_s)}\nconcurrent gets at n1: {_percentiles(gets_s)}")
    click.echo(f"n1: {sum(node.cpu_times()[:2]) - cpu_s:.1f} s of CPU in {time.monotonic() - began_s:.1f} s")
    if len(delays_s) != expected:
        raise click.ClickException(f"Wrong number of events: expected {expected:,}, but received {len(delays_s):,}.")


def _percentiles(times_s: Sequence[float]) -> str:
    cuts = statistics.quantiles(times_s, n=100, method="inclusive")
    return f"median {1000 * cuts[49]:.1f} ms, p99 {1000 * cuts[98]:.1f} ms"


@click.command(help=__doc__, context_settings={"show_default": True})
@click.option("--watchers", default=10_000, help="The number of watchers.")
@click.option(
    "--prefixes", default=1_000, help="The number of watched prefixes. Each put changes a key under one prefix."
)
@click.option("--puts", default=200, help="The number of puts.")
@click.option("--rate", default=20.0, help="Maximum puts per second.")
def main(watchers: int, prefixes: int, puts: int, rate: float) -> None:
    with fresh_cluster() as cluster:
        raise_open_file_limit(watchers)
        cluster.run(measure(cluster, watchers, prefixes, puts, rate))
