"""Measures mirrors with a bound of one second, on three nodes with tokens."""

import asyncio
import gc
import resource
import secrets
import statistics
import sys
import time
import timeit
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack, ExitStack
from functools import partial
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory

import click
import uvloop

import kvstore
from kvstore.loadtest.fresh_cluster import fresh_cluster
from loadtests.bench.client import VALUE, Call, call_rate, etcd_unavailable_reason, urls_of
from loadtests.bench.mirror_maintenance import measure_maintenance
from loadtests.bench.systems import MeasuredSystem, cpu_s, etcd, kvstore_system
from loadtests.bench.tables import print_markdown, start_markdown

PARTS = ("reads", "idle", "age", "maintenance")
BOUND_S = 1.0
MAINTENANCE_AGE_S_MAX = 5.0
KEYS = 1_000
KEY = "flags/7"
ROUNDS = 9
READS_PER_ROUND = 50_000
LOCAL_READS = ("dictionary[key]", "mirror[key]", "mirror.get(key)", "mirror.get_json(key)")
STARTING_AT_ONCE = 50
SAMPLE_S = 0.005
PUT_INTERVAL_S = 0.1

Connect = Callable[[], kvstore.AsyncClient]


async def _measure_reads(connect: Connect, beside: MeasuredSystem | None, seconds: float) -> None:
    async with AsyncExitStack() as stack:
        client = await stack.enter_async_context(connect())
        await client.put_many({f"flags/{number}": b'"%b"' % VALUE for number in range(KEYS)})
        mirror = await client.mirror("flags/", max_staleness=BOUND_S)
        gets: dict[str, Call] = {"Weak get": lambda _: client.get(KEY, consistency="weak")}
        if beside is not None:
            import aetcd  # noqa: PLC0415 - it is optional

            member = await stack.enter_async_context(aetcd.Client(*beside.addresses[0]))
            await member.put(KEY.encode(), VALUE)
            gets["Serializable get of etcd"] = lambda _: member.get(KEY.encode(), serializable=True)
        names = {"dictionary": mirror.copy(), "mirror": mirror, "key": KEY}
        took_s: dict[str, list[float]] = {}
        for _ in range(ROUNDS):
            for read in LOCAL_READS:
                await mirror.sync()  # The measurement blocks the event loop.
                total_s = timeit.timeit(read, number=READS_PER_ROUND, globals=names)
                took_s.setdefault(f"`{read}`", []).append(total_s / READS_PER_ROUND)
            for title, get in gets.items():
                took_s.setdefault(title, []).append(1 / await call_rate(get, 1, seconds / ROUNDS / len(gets)))
    rows = [[title, f"{1e6 * statistics.median(rounds):,.2f}"] for title, rounds in took_s.items()]
    print_markdown("Time of one read", ("Read", "µs"), rows)


async def _idle_row(connect: Connect, pids: Sequence[int], mirrors: int, clients: int, seconds: float) -> list[str]:
    """Each mirror has its own prefix."""
    async with AsyncExitStack() as stack:
        opened = [await stack.enter_async_context(connect()) for _ in range(clients)]
        started = [opened[n % clients].mirror(f"idle/{n}/", max_staleness=BOUND_S) for n in range(mirrors)]
        for first in range(0, mirrors, STARTING_AT_ONCE):
            await asyncio.gather(*started[first : first + STARTING_AT_ONCE])
        gc.freeze()  # Separate processes would not pause to collect each other's objects.
        await asyncio.sleep(min(seconds, 2 * BOUND_S))
        before_s, began_s, oldest_s = [cpu_s([pid]) for pid in pids], time.monotonic(), 0.0
        while (elapsed_s := time.monotonic() - began_s) < seconds:
            oldest_s = max([oldest_s, *(mirror.age for mirror in started)])
            await asyncio.sleep(10 * SAMPLE_S)
        busiest = max(cpu_s([pid]) - used_s for pid, used_s in zip(pids, before_s, strict=True)) / elapsed_s
    return [f"{mirrors:,}", f"{clients:,}", f"{busiest:.0%}", f"{oldest_s:.2f}" if started else ""]


async def _measure_age(connect: Connect, seconds: float) -> int:
    """Read a mirror while its keys change, and return how many reads have failed."""

    async def keep_writing() -> None:
        for number in count():
            await client.put(f"flags/{number % KEYS}", str(number))
            await asyncio.sleep(PUT_INTERVAL_S)

    reads = failed = 0
    oldest_s = 0.0
    async with connect() as client, asyncio.TaskGroup() as tasks:
        mirror = await client.mirror("flags/", max_staleness=BOUND_S)
        writing = tasks.create_task(keep_writing())
        ends_s = time.monotonic() + seconds
        while time.monotonic() < ends_s:
            reads += 1
            oldest_s = max(oldest_s, mirror.age)
            try:
                mirror.get(KEY)
            except kvstore.Unavailable:
                failed += 1
            await asyncio.sleep(SAMPLE_S)
        writing.cancel()
    row = [f"{reads:,}", f"{failed:,}", f"{oldest_s:.2f}"]
    print_markdown(f"Reads of one mirror in {seconds:g} s", ("Reads", "Failed", "Highest age, s"), [row])
    return failed


@click.command()
@click.argument("parts", nargs=-1, type=click.Choice(PARTS))
@click.option("--seconds", default=10.0, help="The length of each measurement of `reads` and `idle`.")
@click.option("--mirrors", default=1_000, help="The number of idle mirrors.")
@click.option("--age-seconds", default=600.0, help="The length of `age`.")
@click.option("--large-mirrors", default=50, help="The number of mirrors in `maintenance`.")
@click.option("--keys", default=20_000, help="The number of keys in `maintenance`.")
@click.option("--processes", default=10, help="The number of processes that hold the mirrors of `maintenance`.")
def main(
    parts: tuple[str, ...],
    *,
    seconds: float,
    mirrors: int,
    age_seconds: float,
    large_mirrors: int,
    keys: int,
    processes: int,
) -> None:
    """Measure the time of a read, the cost of idle mirrors, and the age of mirrors with and without maintenance.

    Fail if a read of `age` fails, or if a mirror becomes five seconds old in a rolling restart or a join.
    """
    parts = parts or PARTS
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    with TemporaryDirectory(prefix="kvstore-bench-") as directory:
        (root := Path(directory, "root.token")).write_text(secrets.token_hex(32))
        with fresh_cluster(settings=lambda _: {"root_token_file": root}) as cluster:
            nodes = kvstore_system(cluster)
            connect = partial(kvstore.connect_async, urls_of(nodes), token=root.read_text())
            if "reads" in parts:
                with ExitStack() as stack:
                    if (reason := etcd_unavailable_reason()) is not None:
                        click.echo(f"{reason}, so only kvstore is measured.", err=True)
                    beside = None if reason else stack.enter_context(etcd(3, cluster.base_port))
                    uvloop.run(_measure_reads(connect, beside, seconds))
            if "idle" in parts:
                print_row = start_markdown(
                    "Idle mirrors", ("Mirrors", "Clients", "Busiest node's core", "Highest age, s")
                )
                for mirror_count, clients in ((0, 0), (mirrors, 1), (mirrors, mirrors)):
                    print_row(uvloop.run(_idle_row(connect, nodes.pids, mirror_count, clients, seconds)))
            if "age" in parts and (failed := uvloop.run(_measure_age(connect, age_seconds))):
                sys.exit(f"{failed} reads failed.")
            if "maintenance" in parts:
                age_s = cluster.run(measure_maintenance(cluster, root, large_mirrors, keys, processes))
                if age_s >= MAINTENANCE_AGE_S_MAX:
                    sys.exit(f"A mirror became {age_s:.1f} s old, and the limit is {MAINTENANCE_AGE_S_MAX:g} s.")
