"""Measures request latency during membership changes: `python -m loadtests moves [--keys N] [--rate N] [--verify]`.

The test fills one node, grows the cluster to three and then five nodes, and shrinks it to three again. Meanwhile it
sends strong and eventual requests at a fixed rate. Each latency is measured from the request's scheduled time. The exit
code is 1 if a request failed or a key is missing.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import random
import sys
import tempfile
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import aiohttp
import click

from kvstore.cluster.runtime.workers import for_each_concurrently
from kvstore.tools.local.cluster import LocalCluster, free_layout, plain_environment

CHANGES = (("join", "n2", "n3"), ("join", "n4", "n5"), ("leave", "n2", "n3"))
VALUE = "x" * 255
BATCH = 1_000
BUSY_KEYS = 2_000
QUIET_S = 10.0


class FixedRateLoad:
    """Sends requests at a fixed rate and records their latencies. Half are puts, and half are strong."""

    def __init__(self, session: aiohttp.ClientSession, urls: list[str]) -> None:
        self._session = session
        self.urls = urls
        self._latencies_s: list[float] = []
        self.errors: list[str] = []

    async def run(self, rate: int) -> None:
        """Send `rate` requests per second until the task is cancelled. A rate of 0 sends nothing."""
        began_s = time.monotonic()
        async with asyncio.TaskGroup() as requests:
            for number in itertools.count() if rate else ():
                due_s = began_s + number / rate
                await asyncio.sleep(due_s - time.monotonic())
                requests.create_task(self._send(due_s))

    async def _send(self, due_s: float) -> None:
        level = random.choice(("strong", "eventual"))
        body = random.choice((VALUE, None))
        url = f"{random.choice(self.urls)}/v1/kv/{level}/{random.randrange(BUSY_KEYS)}?consistency={level}"
        async with self._session.request("PUT" if body else "GET", url, data=body) as response:
            text = await response.text()
        self._latencies_s.append(time.monotonic() - due_s)
        if response.status not in (200, 404):
            self.errors.append(text)

    def take_p99_ms(self) -> float:
        """Return the 99th percentile of the latencies since the previous call, and discard those latencies."""
        took_s = sorted(self._latencies_s)
        self._latencies_s = []
        return 1000 * took_s[len(took_s) * 99 // 100] if took_s else 0.0

    async def quiet_p99_ms(self) -> float:
        """Wait for earlier activity to die down, then measure and return the 99th percentile latency."""
        await asyncio.sleep(QUIET_S)
        self.take_p99_ms()
        await asyncio.sleep(QUIET_S)
        return self.take_p99_ms()


async def run_kvstore(url: str, *arguments: str) -> Any:
    """Run a `kvstore` command and return its parsed JSON output. Raise ClickException if the command fails."""
    command = (sys.executable, "-m", "kvstore", *arguments, "--endpoints", url, "-o", "json")
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(*command, stdout=pipe, stderr=pipe)
    out, err = await process.communicate()
    if process.returncode:
        raise click.ClickException(f"kvstore {' '.join(arguments)}: {err.decode()}")
    return json.loads(out)


async def fill(session: aiohttp.ClientSession, url: str, keys: int) -> None:
    """Write `keys` keys under the prefix `kept/`."""

    async def put(first: int) -> None:
        numbers = range(first, min(first + BATCH, keys))
        puts = [{"op": "put", "key": f"kept/{number}", "value": VALUE} for number in numbers]
        async with session.post(f"{url}/v1/batch?timeout=1m", json={"operations": puts}) as response:
            assert {result["status"] for result in (await response.json())["results"]} == {200}

    await for_each_concurrently(range(0, keys, BATCH), put, 2)


async def verify_until(url: str, is_over: asyncio.Event) -> None:
    """Run `kvstore verify` repeatedly until `is_over` is set, then print the operation counts."""
    done = []
    while not is_over.is_set():
        done += (await run_kvstore(url, "verify", "--rate", "60", "--time", "20s"))["done"]
    print("kvstore verify: valid;", {end: sum(row[end] for row in done) for end in ("ok", "fail", "unknown")})


async def restart_with_join(cluster: LocalCluster) -> None:
    """Restart the first node with --join, without which it refuses to grow."""
    first, second = cluster.processes["n1"], cluster.processes["n2"].plan.command
    await cluster.stop("n1")
    first.plan = replace(first.plan, command=[*first.plan.command, "--join", second[second.index("--peer") + 1]])
    await cluster.start("n1")
    await cluster.wait_ready(["n1"])


async def measure(cluster: LocalCluster, keys: int, rate: int, verifies: bool) -> bool:
    """Print a table row for each membership change. Return True if no request failed and no key was lost."""
    first = cluster.urls["n1"]
    is_over = asyncio.Event()
    await cluster.start()
    await cluster.wait_ready(["n1"])
    await restart_with_join(cluster)
    async with aiohttp.ClientSession() as session, asyncio.TaskGroup() as tasks:
        await fill(session, first, keys)
        load = FixedRateLoad(session, [first])
        running = tasks.create_task(load.run(rate))
        if verifies:
            tasks.create_task(verify_until(first, is_over))
        print(
            "| change | keys copied | seconds | keys per second | p99 ms before : during : after | errors |",
            "|---" * 6 + "|",
            sep="\n",
        )
        before_ms = await load.quiet_p99_ms()
        for verb, *names in CHANGES:
            urls = [cluster.urls[name] for name in names]
            load.urls = [url for url in load.urls if url not in urls]
            for name in names:
                await run_kvstore(first, "cluster", verb, name)
            load.take_p99_ms()
            began_s = time.monotonic()
            errors = len(load.errors)
            end = await run_kvstore(first, "cluster", "commit")
            took_s = time.monotonic() - began_s
            moving_ms = load.take_p99_ms()
            load.urls += urls if verb == "join" else []
            after_ms = await load.quiet_p99_ms()
            latencies = f"{before_ms:.0f} : {moving_ms:.0f} : {after_ms:.0f}"
            before_ms = after_ms
            copied = end["keys_copied"]
            row = (", ".join(end["steps"]), f"{copied:,}", f"{took_s:.1f}", f"{copied / took_s:,.0f}", latencies)
            print("|", " | ".join(row), f"| {len(load.errors) - errors} |", flush=True)
        running.cancel()
        is_over.set()
    for name in ("n1", "n2", "n3"):
        await cluster.kill(name)
    found = len((await run_kvstore(cluster.urls["n5"], "list", "kept/"))["keys"])
    print(f"{found:,} of {keys:,} keys are on the two nodes that joined last", *load.errors[:5], sep="\n")
    return found == keys and not load.errors


@click.command(help=__doc__)
@click.option("--keys", default=100_000, show_default=True, help="The number of keys in the cluster.")
@click.option("--rate", default=400, show_default=True, help="Requests per second. Use 0 for an idle cluster.")
@click.option(
    "--verify", is_flag=True, help="Also run `kvstore verify`, which uses CPU time and affects the latencies."
)
def main(keys: int, rate: int, verify: bool) -> None:
    async def run(cluster: LocalCluster) -> bool:
        try:
            return await measure(cluster, keys, rate, verify)
        finally:
            await cluster.stop()

    layout, claim = free_layout(5)
    environment = plain_environment()
    with claim, tempfile.TemporaryDirectory() as directory:
        sys.exit(not asyncio.run(run(LocalCluster(replace(layout, joiners=4).plans(Path(directory), environment)))))
