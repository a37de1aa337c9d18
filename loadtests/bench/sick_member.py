"""Measures strong puts while one of three members is sick.

The puts go to the two healthy members over plain HTTP, with tokens and without retries. Those of the first NOTICE_S are
left out, which is the time that the cluster has to notice.
"""

import asyncio
import os
import secrets
import signal
import sys
from itertools import islice
from pathlib import Path
from tempfile import TemporaryDirectory

import click

from kvstore.loadtest.fresh_cluster import fresh_cluster
from kvstore.storage.disk_faults import DiskControl
from kvstore.tools.local.cluster import HOST
from loadtests.bench import scripts
from loadtests.bench.load_generator import Addresses, LoadStats, OpenLoopLoad
from loadtests.bench.scripts import BenchWorkload
from loadtests.bench.tables import start_markdown

SHAPES = ("healthy", "slow-disk", "hung-disk", "starved")
RATE_PER_S = 40
NOTICE_S = 3.0
TIMEOUT_S = 5.0
SYNC_DELAY_S = 0.3
RUNNING_S = 0.02
STOPPED_S = 0.18
SICK = "n1"


async def _starve(pid: int) -> None:
    while True:
        os.kill(pid, signal.SIGSTOP)
        try:
            await asyncio.sleep(STOPPED_S)
        finally:
            os.kill(pid, signal.SIGCONT)
        await asyncio.sleep(RUNNING_S)


async def _put(addresses: Addresses, token: str, seconds: float, starved_pid: int | None) -> LoadStats:
    workload = BenchWorkload(10_000, 255, "bench/", headers=f"Authorization: Bearer {token}\r\n")
    puts = scripts.put(workload, 0)

    async def send(for_s: float) -> LoadStats:
        requests = list(islice(puts, int(RATE_PER_S * for_s)))
        return await OpenLoopLoad(
            addresses, requests.__getitem__, rate=RATE_PER_S, seconds=for_s, timeout_s=TIMEOUT_S
        ).run()

    async with asyncio.TaskGroup() as tasks:
        starving = None if starved_pid is None else tasks.create_task(_starve(starved_pid))
        tasks.create_task(send(NOTICE_S))
        await asyncio.sleep(NOTICE_S)
        stats = await send(seconds)
        if starving is not None:
            starving.cancel()
    return stats


def _measure(shape: str, seconds: float, directory: Path) -> LoadStats:
    (root := directory / "root.token").write_text(secrets.token_hex(32))
    disk = DiskControl(control_file := directory / "disk")

    def settings(node: str) -> dict[str, Path]:
        return {"root_token_file": root, **({"test_disk": control_file} if node == SICK else {})}

    with fresh_cluster(settings=settings) as cluster:
        addresses = [(HOST, node.plan.http_port) for name, node in cluster.processes.items() if name != SICK]
        if shape == "slow-disk":
            disk.slow(SYNC_DELAY_S)
        elif shape == "hung-disk":
            disk.hang()
        starved_pid = cluster.processes[SICK].pid if shape == "starved" else None
        try:
            return cluster.run(_put(addresses, root.read_text(), seconds, starved_pid))
        finally:
            disk.heal()


@click.command()
@click.argument("shapes", nargs=-1, type=click.Choice(SHAPES))
@click.option("--seconds", default=9.0, help="The length of each measurement.")
def main(shapes: tuple[str, ...], seconds: float) -> None:
    """Measure puts beside a member with a slow disk, a hung disk or a starved process. Fail if a put fails."""
    print_row = start_markdown(
        "Puts beside a sick member", ("Member", "Failed puts", "p50, ms", "p95, ms"), [SHAPES[1:2]]
    )
    failed = 0
    for shape in shapes or SHAPES:
        with TemporaryDirectory(prefix="kvstore-bench-") as directory:
            stats = _measure(shape, seconds, Path(directory))
        latencies = [f"{stats.succeeded.percentile_ms(share):.1f}" for share in (0.5, 0.95)]
        print_row([shape, f"{stats.failed} of {stats.offered}", *latencies])
        failed += stats.failed
    if failed:
        sys.exit(f"{failed} puts failed.")
