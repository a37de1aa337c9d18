"""The bulk jobs that the benchmarks time, on kvstore and on etcd. Each job checks its result."""

import asyncio
import itertools
import json
import random
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from subprocess import DEVNULL, PIPE
from typing import Any

import click

import kvstore
from kvstore.cluster.runtime.workers import for_each_concurrently
from kvstore.tools.local.cluster import plain_environment
from loadtests.bench.client import FILL_BATCH, VALUE, require

PREFIX = "data/"
KEY_NUMBERS = 1 << 32
SCATTER = 2_654_435_761
"""Multiplying by this odd number spreads consecutive numbers evenly over KEY_NUMBERS, without collisions."""
CONCURRENT_BATCHES = 8
TIMEOUT_S = 30
"""The client's timeout. It is long, so that a slow request shows in the measurement instead of ending it."""
ETCD_RANGE_KEYS = 5_000
"""How many keys to read from etcd at once. Its gRPC client accepts no response above 4 MiB."""

Job = Callable[[], Awaitable[object]]


def key_of(number: int) -> str:
    """Return the key with the given number. The keys are written in scattered order, as random ids would be."""
    return f"{PREFIX}{number * SCATTER % KEY_NUMBERS:010}"


def keys_option(default: int) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Return the decorator for the option --keys."""
    return click.option("--keys", type=click.IntRange(1, KEY_NUMBERS), default=default, help="The number of keys.")


async def time_s(job: Job) -> float:
    """Run a job, and return its duration in seconds."""
    began_s = time.perf_counter()
    await job()
    return time.perf_counter() - began_s


async def run_program(*command: str, on_start: Callable[[int], None] = lambda pid: None, **variables: str) -> bytes:
    """Run a program with additional environment variables, and return its output. Raise ClickException if it fails."""
    # die_with_parent_hook() cannot be used here. It needs a full fork, which fails while gRPC's threads are running.
    environment = plain_environment() | variables
    process = await asyncio.create_subprocess_exec(*command, stdin=DEVNULL, stdout=PIPE, stderr=PIPE, env=environment)
    try:
        on_start(process.pid)
        output, errors = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
    if process.returncode:
        raise click.ClickException(f"Command failed: {' '.join(command)}: {errors.decode()[-1_000:].strip()}")
    return output


async def run_kvstore(urls: Sequence[str], *arguments: str, on_start: Callable[[int], None] = lambda pid: None) -> Any:
    """Run a `kvstore` command, and return its parsed JSON output. Raise ClickException if the command fails."""
    command = (sys.executable, "-P", "-m", "kvstore", *arguments, "--endpoints", ",".join(urls), "-o", "json")
    return json.loads(await run_program(*command, on_start=on_start))


async def write_batch(client: kvstore.AsyncClient, operations: Sequence[kvstore.Put | kvstore.Delete]) -> None:
    """Send a batch of writes, and raise the error of the first write that failed."""
    for result in await client.batch(operations):
        if isinstance(result, Exception):
            raise result


async def _for_each_batch(keys: int, write: Callable[[range], Awaitable[None]]) -> None:
    batches = (range(first, min(keys, first + FILL_BATCH)) for first in range(0, keys, FILL_BATCH))
    await for_each_concurrently(batches, write, CONCURRENT_BATCHES)


def require_all(found: int, keys: int, job: str) -> None:
    """Stop the benchmark unless a job handled exactly the expected number of keys."""
    require(found == keys, f"{job} found {found:,} keys instead of {keys:,}")


class KvstoreJobs:
    """The jobs on kvstore, through the Python client. The backup runs as a command."""

    def __init__(self, client: kvstore.AsyncClient, urls: Sequence[str], keys: int) -> None:
        self._client = client
        self._urls = urls
        self._keys = keys

    async def load(self, ttl_s: float | None = None) -> None:
        async def write(numbers: range) -> None:
            await write_batch(self._client, [kvstore.Put(key_of(number), VALUE, ttl=ttl_s) for number in numbers])

        await _for_each_batch(self._keys, write)

    async def put(self, caller: int) -> None:
        await self._client.put(key_of(random.randrange(self._keys)), VALUE)

    async def get(self, caller: int) -> None:
        require(await self._client.get(key_of(random.randrange(self._keys))), "a key is missing in kvstore")

    async def list_values(self) -> None:
        require_all(sum([1 async for _ in self._client.list(PREFIX, values=True)]), self._keys, "the listing")

    async def count(self) -> None:
        require_all(await self._client.count(PREFIX), self._keys, "the count")

    async def back_up(self, directory: Path) -> None:
        summary = await run_kvstore(self._urls, "backup", str(directory / "kvstore.kvbackup"))
        require(summary["keys"] >= self._keys, "keys are missing in the backup")

    async def delete(self) -> None:
        require_all(await self._client.delete_prefix(PREFIX), self._keys, "the prefix delete")

    async def list_deleted(self) -> None:
        require_all(len([entry async for entry in self._client.list(PREFIX, limit=1)]), 0, "the last listing")


class EtcdJobs:
    """Runs the same jobs on etcd, with one gRPC client per member. The count, backup and delete use etcdctl."""

    def __init__(self, clients: Sequence[Any], urls: Sequence[str], keys: int) -> None:
        self._clients = clients
        self._urls = urls
        self._keys = keys

    def _client_of(self, number: int) -> Any:
        return self._clients[number % len(self._clients)]

    async def _etcdctl(self, *arguments: str) -> bytes:
        options = ("--endpoints", self._urls[0], "--command-timeout", "10m")
        return await run_program("etcdctl", *options, *arguments, ETCDCTL_API="3")

    async def load(self) -> None:
        async def write(numbers: range) -> None:
            client = self._client_of(numbers.start // FILL_BATCH)
            puts = [client.transactions.put(key_of(number).encode(), VALUE) for number in numbers]
            await client.transaction([], puts, [])

        await _for_each_batch(self._keys, write)

    async def put(self, caller: int) -> None:
        await self._client_of(caller).put(key_of(random.randrange(self._keys)).encode(), VALUE)

    async def get(self, caller: int) -> None:
        key = key_of(random.randrange(self._keys)).encode()
        require(await self._client_of(caller).get(key), "a key is missing in etcd")

    async def list_values(self) -> None:
        ranges = max(1, self._keys // ETCD_RANGE_KEYS)
        bounds = [f"{PREFIX}{KEY_NUMBERS * number // ranges:010}".encode() for number in range(ranges + 1)]
        sizes = [len(list(await self._clients[0].get_range(*pair))) for pair in itertools.pairwise(bounds)]
        require_all(sum(sizes), self._keys, "etcd's listing")

    async def count(self) -> None:
        output = await self._etcdctl("get", "--prefix", PREFIX, "--limit", "1", "--keys-only", "-w", "json")
        require_all(json.loads(output)["count"], self._keys, "etcd's count")

    async def back_up(self, directory: Path) -> None:
        await self._etcdctl("snapshot", "save", str(directory / "etcd.db"))

    async def delete(self) -> None:
        require_all(int(await self._etcdctl("del", "--prefix", PREFIX)), self._keys, "etcd's prefix delete")

    async def list_deleted(self) -> None:
        require_all(len(list(await self._clients[0].get_prefix(PREFIX.encode()))), 0, "etcd's last listing")
