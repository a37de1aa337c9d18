"""A move from our cluster to etcd while an application writes: `python -m loadtests.copies [--keys N] [--rate N]`.

Three nodes and three members. Exit code 1 if the copy failed, a key differs, or an acknowledged write is lost.
"""

from __future__ import annotations

import asyncio
import os
import random
import shutil
import sys
import tempfile
import time
from collections import Counter
from contextlib import suppress
from itertools import zip_longest
from pathlib import Path
from subprocess import PIPE

import click

from kvstore import AsyncClient, KvstoreError, connect
from kvstore.tools.local.node_process import die_with_parent_hook
from loadtests.backups import fill
from loadtests.fresh_cluster import fresh_cluster
from tests.support.etcd import EtcdCluster

WRITERS = 8
FOLLOW_S = 3.0
BEGAN_S = time.monotonic()


def log(message: str) -> None:
    """A line of the timeline."""
    print(f"{time.monotonic() - BEGAN_S:7.1f} s  {message}", flush=True)


class WritingApplication:
    """Changes, adds and deletes keys, and remembers what was acknowledged."""

    def __init__(self, keys: int, rate: int) -> None:
        self._keys = keys
        self._rate = rate
        self.acknowledged: dict[str, bytes | None] = {}
        self.writes = self.errors = 0
        self.is_stopping = False

    async def run(self, address: str) -> None:
        """Until it is stopping."""
        async with connect(address, timeout=30) as client:
            await asyncio.gather(*(self._write(client, number) for number in range(WRITERS)))

    async def _write(self, client: AsyncClient, number: int) -> None:
        while not self.is_stopping:
            due_s = time.monotonic() + WRITERS / self._rate
            key = f"kept/{random.randrange(number, self._keys * 11 // 10 + WRITERS, WRITERS):08}"
            value = random.randbytes(255) if random.randrange(5) else None
            try:
                await (client.delete(key) if value is None else client.put(key, value))
            except KvstoreError:
                self.errors += 1
                self.acknowledged.pop(key, None)
            else:
                self.writes += 1
                self.acknowledged[key] = value
            await asyncio.sleep(due_s - time.monotonic())


async def migrate(old: str, new: str, application: WritingApplication) -> int:
    """The steps of docs/copy.md; the exit code of the copy."""
    writing = asyncio.create_task(application.run(old))
    began_s = time.monotonic()
    command = (sys.executable, "-m", "kvstore", "copy", old, new, "--follow")
    copy = await asyncio.create_subprocess_exec(*command, stderr=PIPE, preexec_fn=die_with_parent_hook(os.getpid()))
    assert copy.stderr is not None
    async for line in copy.stderr:
        log(line.decode().rstrip())
        if line.startswith(b"caught up"):
            log(f"copied and checked in {time.monotonic() - began_s:.1f} s")
            break
    await asyncio.sleep(FOLLOW_S)
    application.is_stopping, stopped_s = True, time.monotonic()
    await writing
    with suppress(ProcessLookupError):
        copy.terminate()
    async for line in copy.stderr:
        log(line.decode().rstrip())
    exit_code = await copy.wait()
    async with connect(new, timeout=30) as client:
        await client.put("switched", b"yes")
    log(f"pause: {time.monotonic() - stopped_s:.2f} s from stopping the writers to the first write at etcd")
    return exit_code


def compare(old: str, new: str, acknowledged: dict[str, bytes | None]) -> bool:
    """By the ordinary client, with nothing of the copy's own check."""
    same = Counter[bool]()
    target_values = {}
    with connect(old, timeout=60) as source, connect(new, timeout=60) as target:
        listings = [
            ((one.key, one.value, one.content_type) for one in side.list("kept/", values=True))
            for side in (source, target)
        ]
        for one, other in zip_longest(*listings):
            same[one == other] += 1
            if other and other[0] in acknowledged:
                target_values[other[0]] = other[1]
    lost = sum(target_values.get(key) != value for key, value in acknowledged.items())
    log(f"{same[True]:,} keys are equal, {same[False]:,} differ; {lost:,} acknowledged writes are lost")
    return not same[False] and not lost


@click.command(help=__doc__)
@click.option("--keys", default=100_000, show_default=True)
@click.option("--rate", type=click.IntRange(1), default=200, show_default=True, help="Writes a second, at most.")
def main(keys: int, rate: int) -> None:
    if shutil.which("etcd") is None:
        raise click.ClickException("etcd is not installed (Debian: etcd-server)")
    with tempfile.TemporaryDirectory() as directory, fresh_cluster() as cluster, EtcdCluster(Path(directory)) as etcd:
        old = ",".join(cluster.urls.values())
        application = WritingApplication(keys, rate)
        fill([old], keys)
        log(f"the cluster has {keys:,} keys")
        exit_code = asyncio.run(migrate(old, etcd.address, application))
        log(f"exit {exit_code}; the application made {application.writes:,} writes, {application.errors} failed")
        is_exact = compare(old, etcd.address, application.acknowledged)
    sys.exit(bool(exit_code) or not is_exact)


if __name__ == "__main__":
    main()
