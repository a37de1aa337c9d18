"""Works through many items in batches or with limited concurrency, and runs blocking calls in threads."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator
from concurrent.futures import Future
from operator import length_hint
from threading import Thread


def in_batches[Item](
    items: Iterable[Item], size_of: Callable[[Item], int], size_max: int, count_max: int | None = None
) -> Iterator[list[Item]]:
    """Group items into batches within both limits. An item that exceeds `size_max` gets a batch of its own."""
    batch: list[Item] = []
    size = 0
    for item in items:
        item_size = size_of(item)
        if batch and size + item_size > size_max:
            yield batch
            batch, size = [], 0
        batch.append(item)
        size += item_size
        if len(batch) == count_max:  # The next item may come from a slow pipe, so a full batch does not wait for it.
            yield batch
            batch, size = [], 0
    if batch:
        yield batch


async def for_each_concurrently[Item](
    items: Iterable[Item], work: Callable[[Item], Awaitable[None]], concurrency: int
) -> None:
    """Call `work` for every item, with at most `concurrency` calls running at a time.

    The first exception cancels the other calls and is raised directly, not in an ExceptionGroup.
    """
    remaining = iter(items)

    async def worker() -> None:
        for item in remaining:
            await work(item)

    try:
        async with asyncio.TaskGroup() as group:
            for _ in range(min(concurrency, length_hint(remaining, concurrency))):
                group.create_task(worker())
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None


def in_daemon_thread[Result](call: Callable[[], Result], name: str) -> Future[Result]:
    """Start a blocking call in a new thread. Unlike with `asyncio.to_thread()`, the process can exit before it ends."""
    future = Future[Result]()
    future.set_running_or_notify_cancel()  # A waiter that is cancelled must not cancel the future for the others.

    def run() -> None:
        try:
            future.set_result(call())
        except Exception as error:
            future.set_exception(error)

    Thread(target=run, name=name, daemon=True).start()
    return future
