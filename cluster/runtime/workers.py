"""Works through many items in batches, or with limited concurrency."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from typing import TypeVar

Item = TypeVar("Item")


def batched(items: Sequence[Item], size: int) -> Iterator[Sequence[Item]]:
    """Split the items into consecutive slices of at most `size`, like itertools.batched() in Python 3.12."""
    return (items[start : start + size] for start in range(0, len(items), size))


async def for_each_concurrently(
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
            for _ in range(concurrency):
                group.create_task(worker())
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None
