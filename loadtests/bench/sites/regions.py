"""Measures each kind of request in the layout for three regions: three, three and one replicas."""

import asyncio
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

import kvstore
from kvstore.tools.local.cluster import HOST, free_layout, plain_environment
from kvstore.tools.local.tokens import create_offline_token, write_root_token
from loadtests.bench.sites.deployment import SETTLE_S
from loadtests.bench.tables import print_markdown

SITES = {"east": 3, "west": 3, "north": 1}
FIRST_NODES = {"east": 0, "west": 3, "north": 6}

type Request = Callable[[str], Awaitable[object]]


def print_regions(rtt_ms: float, keys: int) -> None:
    with _cluster(rtt_ms) as (urls, token):
        columns = [asyncio.run(_measure(urls[index], token, site, keys)) for site, index in FIRST_NODES.items()]
    rows = [
        [name, *(f"{median(times[name]) / rtt_ms:.2f} / {max(times[name]) / rtt_ms:.2f}" for times in columns)]
        for name in columns[0]
    ]
    print_markdown(f"Median / highest round trips of {rtt_ms:g} ms, for {keys} keys", ["Request", *FIRST_NODES], rows)


@contextmanager
def _cluster(rtt_ms: float) -> Iterator[tuple[list[str], str | None]]:
    layout, claim = free_layout(sum(SITES.values()))
    with claim, TemporaryDirectory(prefix="kvstore-bench-regions-") as directory:
        root = write_root_token(Path(directory))
        sites = ",".join(f"{site}={nodes}" for site, nodes in SITES.items())
        options = [f"--sites={sites}", f"--rtt={rtt_ms:g}ms", f"--base-port={layout.base_port}"]
        options += [f"--data={directory}/data", f"--root-token-file={root.token_file}"]
        command = [sys.executable, "-P", "-m", "kvstore", "dev", *options]
        with subprocess.Popen(command, stdout=subprocess.PIPE, env=plain_environment()) as dev:
            try:
                if not (dev.stdout and dev.stdout.readline()):
                    raise RuntimeError("The cluster did not start.")
                urls = [f"http://{HOST}:{layout.http_port(index)}" for index in range(layout.nodes)]
                token = asyncio.run(create_offline_token(urls, root)).token
                time.sleep(SETTLE_S)
                yield urls, token
            finally:
                dev.terminate()


async def _measure(url: str, token: str | None, site: str, keys: int) -> dict[str, list[float]]:
    """Return the milliseconds of each request. Each key gets one request after another."""
    times_ms: dict[str, list[float]] = {}

    async def timed(request: Request, number: int) -> float:
        await asyncio.sleep(0.03 * number)  # The requests must not queue at a node, or share their messages.
        began_s = time.perf_counter()
        await request(f"{site}/{number}")
        return 1000 * (time.perf_counter() - began_s)

    async with kvstore.connect(url, token=token) as client:
        await client.put(f"{site}/warm-up", "")
        async for name, request in _requests(client):
            times_ms[name] = await asyncio.gather(*(timed(request, number) for number in range(keys)))
    return times_ms


async def _requests(client: kvstore.AsyncClient) -> AsyncIterator[tuple[str, Request]]:
    """Yield the requests in an order in which each finds its key in the state that its name says."""
    held = {}

    async def acquire(key: str) -> None:
        held[key] = lock = client.lock(key, ttl=60)
        await lock.acquire()

    async def release_all() -> None:
        await asyncio.gather(*(lock.release() for lock in held.values()))

    yield "Strong create", lambda key: client.put(key, "1", if_match=None)
    yield "Strong put of a known key", lambda key: client.put(key, "2")
    yield "Strong get", client.get
    yield "New lock", acquire
    await release_all()
    yield "Recently used lock", acquire
    await release_all()
    yield "Put with w=local after a strong put", lambda key: client.put(key, "3", consistency="weak", w="local")
    yield "Get with r=local", lambda key: client.get(key, consistency="weak", r="local")
    yield "Put with w=local of a new key", lambda key: client.put(f"{key}/new", "4", consistency="weak", w="local")
    yield "Count with r=local", lambda key: client.count(f"{key}/", consistency="weak", r="local")
    yield "Weak put with w=quorum", lambda key: client.put(f"{key}/new", "5", consistency="weak", w="quorum")
    yield "Strong put after a weak put", lambda key: client.put(key, "6")
