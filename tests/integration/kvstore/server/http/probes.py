"""Helpers that observe a running node: its metrics, its liveness and the tasks that it creates."""

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from typing import Any

from tests.integration.kvstore.server.http.in_process_node import HttpNode

BELOW_HTTP = ("kvstore.cluster", "kvstore.storage", "tests.support.memory_engine", "kvstore.server.http.slow_requests")
"""The packages whose tasks record_tasks ignores, because they do not serve a request.

The last one starts a task only if the machine is slow.
"""


async def wait_until(condition: Callable[[], bool]) -> None:
    """Poll until the condition is true. Raises TimeoutError after ten seconds."""
    async with asyncio.timeout(10):
        while not condition():  # noqa: ASYNC110 - there is no event to wait for
            await asyncio.sleep(0.005)


async def is_live(node: HttpNode) -> bool:
    """Return True if the node responds to GET /livez with 200."""
    return (await node.request("GET", "/livez")).status == 200


def metric(node: HttpNode, name: str) -> float:
    """Return the current value of a metric. `name` includes the labels, if the metric has any."""
    samples = (line.rpartition(" ") for line in node.metrics.exposition().decode().splitlines())
    return next(float(value) for series, _, value in samples if series == name)


def body_bytes(node: HttpNode) -> float:
    return metric(node, "kvstore_body_bytes_in_flight")


def connections(node: HttpNode) -> float:
    return metric(node, "kvstore_http_connections")


def in_flight(node: HttpNode) -> float:
    return metric(node, "kvstore_requests_in_flight")


@contextlib.contextmanager
def record_tasks() -> Iterator[list[str]]:
    """Yield a list that collects the coroutine name of each task that the HTTP layer creates within the block."""
    names: list[str] = []
    task_class = asyncio.Task

    class RecordedTask(task_class):
        def __init__(self, coroutine: Any, **options: Any) -> None:
            if not coroutine.cr_frame.f_globals["__name__"].startswith(BELOW_HTTP):
                names.append(coroutine.__qualname__)
            super().__init__(coroutine, **options)

    loop = asyncio.get_running_loop()
    loop.set_task_factory(lambda loop, coroutine, **options: RecordedTask(coroutine, loop=loop, **options))
    asyncio.Task = RecordedTask  # aiohttp bypasses the task factory.
    try:
        yield names
    finally:
        loop.set_task_factory(None)
        asyncio.Task = task_class
