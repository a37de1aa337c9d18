"""Sends single gets and puts at a fixed rate from a separate process, so that no bulk job's client delays them."""

import asyncio
import gc
import math
import multiprocessing
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from multiprocessing.connection import Connection
from typing import NamedTuple

import uvloop

from loadtests.bench import scripts
from loadtests.bench.load_generator import Addresses, OpenLoopLoad
from loadtests.bench.scripts import BenchWorkload

KINDS = ("get", "put")
"""The requests alternate between these scripts."""
CONNECTIONS = 64
TIMEOUT_S = 5.0
RUN_S_MAX = 86_400.0
"""The generator needs a duration, but it is stopped long before this one is over."""


class Sample(NamedTuple):
    """The outcome of one request."""

    kind: str
    due_s: float
    """The time at which the request was scheduled, by time.monotonic(), which all processes share."""
    latency_s: float
    """The time from `due_s` until the response, or infinity if the request failed."""


@contextmanager
def sending(addresses: Addresses, workload: BenchWorkload, rate: float) -> Iterator[Callable[[], list[Sample]]]:
    """Send `rate` requests per second in the `with` block. Its value is a function that stops and returns samples."""
    ours, theirs = multiprocessing.Pipe()
    process = multiprocessing.get_context("spawn").Process(target=_main, args=(theirs, addresses, workload, rate))
    process.start()
    theirs.close()

    def stop() -> list[Sample]:
        ours.send(None)
        samples: list[Sample] = ours.recv()
        return samples

    try:
        ours.recv()  # The process has opened its connections.
        yield stop
    finally:
        process.kill()
        process.join()
        ours.close()


def _main(parent: Connection, addresses: Addresses, workload: BenchWorkload, rate: float) -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # The parent handles Ctrl-C, and kills this process.
    gc.freeze()  # A collection of all loaded modules would show as latency.
    with suppress(EOFError), asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        parent.send(runner.run(_send_until_stopped(parent, addresses, workload, rate)))


async def _send_until_stopped(
    parent: Connection, addresses: Addresses, workload: BenchWorkload, rate: float
) -> list[Sample]:
    factories = [scripts.request_factory(scripts.KVSTORE[kind](workload, seed)) for seed, kind in enumerate(KINDS)]
    latencies_s: dict[int, float] = {}

    def make_request(number: int) -> bytes:
        return factories[number % len(KINDS)](number)

    def on_end(number: int, status: int) -> None:
        latencies_s[number] = time.monotonic() - began_s - number / rate if status == 200 else math.inf

    load = OpenLoopLoad(addresses, make_request, rate=rate, seconds=RUN_S_MAX, timeout_s=TIMEOUT_S, on_end=on_end)
    await load.open(CONNECTIONS)
    parent.send(None)
    async with asyncio.TaskGroup() as group:
        began_s = time.monotonic()
        running = group.create_task(load.run())
        await asyncio.to_thread(parent.recv)
        numbers = range(int((time.monotonic() - began_s) * rate))
        while not all(number in latencies_s for number in reversed(numbers)):  # noqa: ASYNC110 - at most TIMEOUT_S
            await asyncio.sleep(0.05)
        running.cancel()
    return [Sample(KINDS[number % len(KINDS)], began_s + number / rate, latencies_s[number]) for number in numbers]
