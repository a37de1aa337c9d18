"""Takes a large cluster through its life, and shows the time and the peak memory of each step."""

import asyncio
import os
import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import click
import psutil

import kvstore
from kvstore.loadtest.fresh_cluster import LoadCluster, fresh_cluster
from kvstore.tools.local.cluster import PEER_PORT_OFFSET, ClusterFailed
from loadtests.bench.client import VALUE
from loadtests.bench.many_keys.jobs import PREFIX, TIMEOUT_S, KvstoreJobs, keys_option, require_all, run_kvstore, time_s
from loadtests.bench.systems import MIB
from loadtests.bench.tables import PrintRow, start_markdown

STEPS = ("load", "restart", "count", "join", "backup", "restore")
"""The steps in the order in which they run. Each is a method of Steps."""
MEMBERS = 3
COMMAND = "command"
PROCESSES = ("n1", "n2", "n3", "n4", COMMAND)
SAMPLE_EVERY_S = 0.05
"""How often memory is sampled. A sample takes less than a millisecond, so this does not disturb the measurement."""
READY_WITHIN_S = 3_600.0
"""The timeout of a restart. It is long, so that a slow restart shows in the table instead of ending the run."""
JOIN_ATTEMPTS = 100
JOIN_RETRY_S = 0.2


async def join_node(cluster: LoadCluster, run_command: Callable[..., Awaitable[object]]) -> None:
    """Add a node to the cluster, and wait for its data. `run_command` takes the arguments of a `kvstore` command."""
    name = await cluster.start_joiner()
    for _ in range(JOIN_ATTEMPTS):  # The command fails until the new node has contacted the cluster.
        await asyncio.sleep(JOIN_RETRY_S)
        with suppress(click.ClickException):
            await run_command("cluster", "join", name)
            break
    else:
        await run_command("cluster", "join", name)
    await run_command("cluster", "commit")


class Steps:
    """The steps of the benchmark on one cluster."""

    def __init__(self, cluster: LoadCluster, keys: int, backup: Path) -> None:
        self._cluster = cluster
        self._urls = list(cluster.urls.values())
        self._keys = keys
        self._backup = backup
        self._command_pid: int | None = None

    def pids(self) -> dict[str, int | None]:
        """Return the process id of each node and of the current step's command. It is None if there is no process."""
        return {name: node.pid for name, node in list(self._cluster.processes.items())} | {COMMAND: self._command_pid}

    async def _kvstore(self, *arguments: str) -> Any:
        try:
            return await run_kvstore(self._urls, *arguments, on_start=partial(setattr, self, "_command_pid"))
        finally:
            self._command_pid = None

    async def load(self) -> None:
        self._command_pid = os.getpid()
        async with kvstore.connect(self._urls, timeout=TIMEOUT_S) as client:
            await KvstoreJobs(client, self._urls, self._keys).load()
        self._command_pid = None

    async def restart(self) -> None:
        await self._cluster.stop()
        await self._cluster.start()
        await self._cluster.wait_ready(within_s=READY_WITHIN_S)

    async def count(self) -> None:
        require_all((await self._kvstore("count", PREFIX))["count"], self._keys, "the count")

    async def join(self) -> None:
        await join_node(self._cluster, self._kvstore)

    async def backup(self) -> None:
        require_all((await self._kvstore("backup", str(self._backup)))["keys"], self._keys, "the backup")

    async def restore(self) -> None:
        require_all((await self._kvstore("restore", str(self._backup)))["keys"], self._keys, "the restore")


@contextmanager
def _peak_memory(pids: Callable[[], dict[str, int | None]]) -> Iterator[dict[str, int]]:
    """Sample the resident memory of processes during the `with` block. The result has the peak bytes by name."""
    peaks: dict[str, int] = {}
    is_over = threading.Event()

    def sample() -> None:
        while not is_over.is_set():
            for name, pid in pids().items():
                with suppress(psutil.NoSuchProcess):
                    if pid is not None:
                        peaks[name] = max(peaks.get(name, 0), psutil.Process(pid).memory_info().rss)
            is_over.wait(SAMPLE_EVERY_S)

    sampler = threading.Thread(target=sample)
    sampler.start()
    try:
        yield peaks
    finally:
        is_over.set()
        sampler.join()


def _run_steps(names: list[str], keys: int, backup: Path, print_row: PrintRow) -> bool:
    """Run steps on a fresh cluster, and print a row for each. Return False if any step failed.

    A failure does not end the run unless the load failed, because the load may have taken an hour.
    """
    has_succeeded = True
    with fresh_cluster(MEMBERS, offsets=(MEMBERS, PEER_PORT_OFFSET + MEMBERS)) as cluster:
        steps = Steps(cluster, keys, backup)
        for name in names:
            step: Callable[[], Awaitable[None]] = getattr(steps, name)
            with _peak_memory(steps.pids) as peaks:
                try:
                    seconds = cluster.run(time_s(step))
                    timing = [f"{seconds:,.1f}", f"{keys / seconds:,.0f}"]
                except (click.ClickException, kvstore.KvstoreError, ClusterFailed) as error:
                    click.echo(f"The step {name} failed: {error}", err=True)
                    timing = ["failed", ""]
                    has_succeeded = False
            memory = [f"{peaks[process] / MIB:,.0f}" if process in peaks else "" for process in PROCESSES]
            print_row([name, *timing, *memory, f"{max(cluster.data_bytes().values()) / MIB:,.0f}"])
            if name == "load" and not has_succeeded:
                break
    return has_succeeded


@click.command("scale")
@click.argument("steps", nargs=-1, type=click.Choice(STEPS))
@keys_option(10_000_000)
def command(steps: tuple[str, ...], keys: int) -> None:
    """Load, restart all nodes, count, add a fourth node, back up, and restore into a new cluster.

    All steps run unless some are named. The load always runs, and a restore needs the backup, so that runs too.
    """
    chosen = {"load", *(steps or STEPS), *(["backup"] if "restore" in steps else [])}
    caption = (
        f"The life of a cluster with {keys:,} keys of {len(VALUE)} bytes. The columns of the nodes and of the command "
        "show peak resident memory. The last column shows the largest data directory after the step."
    )
    headings = ["step", "seconds", "keys/s", *(f"{process} MiB" for process in PROCESSES), "disk MiB"]
    print_row = start_markdown(caption, headings, [[max(STEPS, key=len), "", "1,000,000"]])
    with TemporaryDirectory(prefix="kvstore-bench-") as directory:
        backup = Path(directory, "scale.kvbackup")
        has_succeeded = _run_steps([name for name in STEPS[:-1] if name in chosen], keys, backup, print_row)
        if "restore" in chosen and backup.exists():
            has_succeeded &= _run_steps(["restore"], keys, backup, print_row)
    if not has_succeeded:
        raise click.ClickException("A step failed.")
