"""Runs cases on a client and three nodes in this process, and prints the work of each as a line of JSON.

The nodes are those of the specification: time is virtual, and the work of threads runs on the event loop. With seeded
random numbers, every run therefore takes the same steps. command.py starts this module for each version of the product.
"""

import gc
import logging
import os
import random
import sys
import traceback
from asyncio import BaseEventLoop
from collections import Counter
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any

import msgspec
import structlog

from kvstore.cluster.link import frames
from kvstore.cluster.protocol.prepared import PREPARED_MS_MAX
from kvstore.storage.sqlite.writing.writer import SqliteWriter
from loadtests.bench.work import cases, http_cases
from loadtests.bench.work.cases import SETTLE_S
from loadtests.bench.work.counters import Work, count_bytecodes, count_instructions
from tests.specification.stores import threads
from tests.specification.stores.environments import product_modules
from tests.specification.stores.network import VirtualNetworkLoop
from tests.specification.stores.targets import Cluster
from tests.specification.stores.virtual import VirtualEnvironment

WARM_UP_S = 6
"""A primary that has just started prepares before each write."""
EVENTS = [
    ("peer messages", frames.SendBuffer, "put", 1),
    ("socket writes", VirtualNetworkLoop, "write_or_lose", 1),
    ("commits", SqliteWriter, "commit", 1),
    ("tasks", BaseEventLoop, "create_task", 1),
    ("thread switches", threads.WriterThread, "submit", 2),
    ("thread switches", threads.ReadConnection, "execute_fetchall", 2),
    ("thread switches", VirtualNetworkLoop, "run_in_executor", 2),
]
"""The name of each count, and a method whose calls add to it. A job for a thread switches there and back."""
Count = Callable[[Work], AbstractContextManager[None]]


class _DefaultCluster(Cluster):
    partitions = None
    version_lag_s = PREPARED_MS_MAX / 1000


def measure(case: str, callers: int, calls: int, count: Count) -> Work:
    with VirtualEnvironment() as environment:
        random.seed(0)
        random_bytes = random.Random(0).randbytes
        environment.replace(os, "urandom", random_bytes)
        environment.replace(random, "_urandom", random_bytes)
        events = Counter[str]()
        for name, owner, method, weight in EVENTS:
            environment.replace(owner, method, _counting(getattr(owner, method), events, name, weight))
        cluster = _DefaultCluster(environment)
        client = cluster.connect()
        environment.sleep(WARM_UP_S)
        if (http_case := http_cases.HTTP_CASES.get(case)) is not None:
            workload = environment.run(http_cases.prepare(cluster, http_case, callers, calls))
        else:
            workload = environment.run(cases.prepare(client, case, callers, calls))
        environment.sleep(SETTLE_S)
        events.clear()
        with count(work := Work()):
            environment.run(workload.run(callers))
            environment.sleep(SETTLE_S)
        work.totals |= {name: events[name] for name, *_ in EVENTS}
    return work.per_unit(callers * workload.rounds * workload.units_per_call)


def _counting(method: Callable[..., Any], events: Counter[str], name: str, weight: int) -> Callable[..., Any]:
    def counted(*arguments: Any, **keywords: Any) -> Any:
        events[name] += weight
        return method(*arguments, **keywords)

    return counted


def _print_in_child(case: str, callers: int, calls: int, count: Count) -> None:
    """Fork, so that no case depends on the caches that an earlier one has filled."""
    if (child := os.fork()) == 0:
        try:
            print(msgspec.json.encode(measure(case, callers, calls, count)).decode(), flush=True)
        except BaseException:
            traceback.print_exc()
            os._exit(1)
        os._exit(0)
    if os.waitpid(child, 0)[1]:
        sys.exit(1)


def main(unit: str, calls: str, *rows: str) -> None:
    structlog.configure(
        wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR),
        logger_factory=structlog.PrintLoggerFactory(sys.stderr),
    )
    gc.disable()  # A full collection would be charged to whichever case it happens to fall into.
    product_modules()
    count = count_instructions if unit == "instructions" else count_bytecodes
    for row in rows:
        case, callers = row.split(":")
        _print_in_child(case, int(callers), int(calls), count)


if __name__ == "__main__":
    main(*sys.argv[1:])
