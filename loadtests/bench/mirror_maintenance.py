"""Measures the highest age of large mirrors through a rolling restart and a join, while their keys change."""

import asyncio
import gc
import multiprocessing
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import count
from multiprocessing.connection import Connection
from pathlib import Path

import kvstore
from kvstore.loadtest.fresh_cluster import LoadCluster
from loadtests.bench.client import VALUE
from loadtests.bench.many_keys.jobs import run_kvstore
from loadtests.bench.many_keys.scale import join_node
from loadtests.bench.tables import start_markdown

PREFIX = "tenants/"
SAMPLE_S = 0.05
PUT_INTERVAL_S = 0.1
TIMEOUT_S = 600.0
"""The timeout is long, so that a slow step shows in the table instead of ending the run."""
SETTLE_S = 3.0
"""Each step is measured for this much longer, because a mirror may notice a change of the cluster late."""


def _run_mirrors(parent: Connection, urls: Sequence[str], token: str, mirrors: int) -> None:
    """Answer each message with the highest age since the previous one, once all mirrors have caught up with it."""
    with ExitStack() as stack:
        clients = [stack.enter_context(kvstore.connect(urls, token=token)) for _ in range(mirrors)]
        loaded = [client.mirror(PREFIX, max_bytes=1 << 30) for client in clients]
        gc.freeze()  # Separate processes would not pause to collect each other's objects.
        highest_s = 0.0
        asked_s = None
        while True:
            if parent.poll(SAMPLE_S):
                parent.recv()
                asked_s = time.monotonic()
            age_s = max(mirror.age for mirror in loaded)
            highest_s = max(highest_s, age_s)
            if asked_s is not None and (age_s < time.monotonic() - asked_s or age_s > TIMEOUT_S):
                parent.send(highest_s)
                highest_s, asked_s = 0.0, None


def _highest_age_s(children: Sequence[Connection]) -> float:
    for child in children:
        child.send(None)
    return max(float(child.recv()) for child in children)


@contextmanager
def _mirroring_process(urls: Sequence[str], token: str, mirrors: int) -> Iterator[Connection]:
    ours, theirs = multiprocessing.Pipe()
    process = multiprocessing.get_context("spawn").Process(target=_run_mirrors, args=(theirs, urls, token, mirrors))
    process.start()
    theirs.close()
    try:
        yield ours
    finally:
        process.kill()
        process.join()


async def _restart(cluster: LoadCluster, name: str) -> None:
    await cluster.stop(name)
    await cluster.start(name)
    await cluster.wait_ready(within_s=TIMEOUT_S)


async def _keep_writing(client: kvstore.AsyncClient, keys: int) -> None:
    for number in count():
        await client.put(f"{PREFIX}{hash(str(number)) % keys}", str(number))
        await asyncio.sleep(PUT_INTERVAL_S)


async def measure_maintenance(cluster: LoadCluster, token_file: Path, mirrors: int, keys: int, processes: int) -> float:
    """Print the highest age in each step, and return the highest of all. Each mirror has its own client."""
    urls, token = list(cluster.urls.values()), await asyncio.to_thread(token_file.read_text)
    steps: dict[str, Callable[[], Awaitable[None]]] = {
        "No maintenance": partial(asyncio.sleep, 0),
        **{f"Restart of {name}": partial(_restart, cluster, name) for name in cluster.names},
        "Join": partial(join_node, cluster, lambda *words: run_kvstore(urls, *words, f"--token-file={token_file}")),
    }
    ages_s = []
    async with kvstore.connect_async(urls, token=token, timeout=TIMEOUT_S) as client, asyncio.TaskGroup() as tasks:
        await client.put_many({f"{PREFIX}{number}": VALUE for number in range(keys)})
        with ExitStack() as stack:
            children = []
            for first in range(min(processes, mirrors)):
                share = len(range(first, mirrors, processes))
                children.append(stack.enter_context(_mirroring_process(urls, token, share)))
                await asyncio.to_thread(_highest_age_s, children)  # This waits for the load, which is not measured.
            writing = tasks.create_task(_keep_writing(client, keys))
            caption = f"{mirrors:,} mirrors of {keys:,} keys"
            print_row = start_markdown(caption, ("Step", "Time, s", "Highest age, s"), [[title] for title in steps])
            for title, step in steps.items():
                began_s = time.monotonic()
                await step()
                took_s = time.monotonic() - began_s
                await asyncio.sleep(SETTLE_S)
                ages_s.append(await asyncio.to_thread(_highest_age_s, children))
                print_row([title, f"{took_s:.1f}", f"{ages_s[-1]:.2f}"])
            writing.cancel()
    return max(ages_s)
