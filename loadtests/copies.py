"""Measures a live migration from kvstore to etcd: `python -m loadtests copies [--keys N] [--rate N]`.

The test runs `kvstore copy --follow` from a three-node cluster to a three-member etcd while an application writes. The
exit code is 1 if the copy failed, a key differs, or an acknowledged write was lost.
"""

import asyncio
import os
import random
import shutil
import sys
import tempfile
import time
from collections import Counter
from contextlib import suppress
from itertools import batched, zip_longest
from pathlib import Path
from subprocess import PIPE

import click

from kvstore import AsyncClient, KvstoreError, Put, connect
from kvstore.loadtest.fresh_cluster import fresh_cluster
from kvstore.tools.local.node_process import die_with_parent_hook
from tests.support.etcd import EtcdCluster

BATCH = 1_000
WRITERS = 8
FOLLOW_S = 3.0
BEGAN_S = time.monotonic()


def log(message: str) -> None:
    """Print a message with the number of seconds since the program started."""
    print(f"{time.monotonic() - BEGAN_S:7.1f} s  {message}", flush=True)


def fill(urls: list[str], keys: int) -> None:
    """Write `keys` keys under the prefix `kept/`, each with a random value of 255 bytes."""
    with connect(urls, timeout=60) as client:
        for numbers in batched(range(keys), BATCH):
            client.batch([Put(f"kept/{number:08}", random.randbytes(255)) for number in numbers])


class WritingApplication:
    """Simulates an application that updates, adds and deletes keys, and records the acknowledged writes."""

    def __init__(self, keys: int, rate: int) -> None:
        self._keys = keys
        self._rate = rate
        self.acknowledged: dict[str, bytes | None] = {}
        self.writes = 0
        self.errors = 0
        self.latencies_s: list[float] = []
        self.is_stopping = False

    async def run(self, address: str) -> None:
        """Write to the store at `address` until `is_stopping` is set."""
        async with connect(address, timeout=30) as client:
            await asyncio.gather(*(self._write(client, number) for number in range(WRITERS)))

    async def _write(self, client: AsyncClient, number: int) -> None:
        while not self.is_stopping:
            began_s = time.monotonic()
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
            self.latencies_s.append(time.monotonic() - began_s)
            await asyncio.sleep(began_s + WRITERS / self._rate - time.monotonic())

    def describe(self, duration_s: float) -> str:
        """Describe the rate and the latency of the writes so far, which were made within `duration_s` seconds."""
        latencies_ms = sorted(1000 * latency_s for latency_s in self.latencies_s) or [0.0]
        median_ms, p99_ms = (latencies_ms[len(latencies_ms) * percent // 100] for percent in (50, 99))
        return f"{self.writes / duration_s:.0f} writes a second, median {median_ms:.1f} ms, p99 {p99_ms:.1f} ms"


async def migrate(old: str, new: str, application: WritingApplication) -> int:
    """Follow the migration steps of docs/guides/copy.md, and return the exit code of `kvstore copy`."""
    writing = asyncio.create_task(application.run(old))
    began_s = time.monotonic()
    command = (sys.executable, "-m", "kvstore", "copy", old, new, "--follow")
    copy = await asyncio.create_subprocess_exec(*command, stderr=PIPE, preexec_fn=die_with_parent_hook(os.getpid()))
    assert copy.stderr is not None
    async for line in copy.stderr:
        log(line.decode().rstrip())
        if line.startswith(b"caught up"):
            duration_s = time.monotonic() - began_s
            log(f"copied and checked in {duration_s:.1f} s; the application made {application.describe(duration_s)}")
            break
    await asyncio.sleep(FOLLOW_S)
    application.is_stopping = True
    stopped_s = time.monotonic()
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
    """Return True if both stores hold the same keys and the target has every acknowledged write.

    The comparison uses the ordinary client, so it does not depend on the check that `kvstore copy` makes itself.
    """
    same = Counter[bool]()
    target_values = {}
    with connect(old, timeout=60) as source, connect(new, timeout=60) as target:
        listings = [
            ((entry.key, entry.value, entry.content_type) for entry in db.list("kept/", values=True))
            for db in (source, target)
        ]
        for original, copy in zip_longest(*listings):
            same[original == copy] += 1
            if copy and copy[0] in acknowledged:
                target_values[copy[0]] = copy[1]
    lost = sum(target_values.get(key) != value for key, value in acknowledged.items())
    log(f"{same[True]:,} keys are equal, {same[False]:,} differ; {lost:,} acknowledged writes are lost")
    return not same[False] and not lost


@click.command(help=__doc__)
@click.option("--keys", default=100_000, show_default=True, help="The number of keys to copy.")
@click.option("--rate", type=click.IntRange(1), default=200, show_default=True, help="Maximum writes per second.")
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
