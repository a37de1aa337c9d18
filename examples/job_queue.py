"""A job queue that commits the result of each job exactly once.

The queue is divided into lanes. The worker that holds a lane's lock runs the lane's jobs, and any other workers for
that lane wait to take over.
"""

import asyncio
import random
import uuid
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import kvstore

Handler = Callable[[Any, kvstore.Fence], Awaitable[kvstore.Put | kvstore.Incr]]


async def submit(client: kvstore.AsyncClient, lanes: int, jobs: Sequence[object]) -> None:
    """Add jobs to random lanes. Up to 50 jobs share one key, which spreads the cost of the write."""
    for first in range(0, len(jobs), 50):
        await client.put_json(f"queue/todo/{random.randrange(lanes)}/{uuid.uuid4()}", jobs[first : first + 50])


async def work(client: kvstore.AsyncClient, lane: int, handle: Handler) -> None:
    """Run the jobs of one lane until the task is cancelled.

    `handle(job, fence)` runs a job and returns a write operation, which is committed exactly once. A job can run again
    after a failure, but only with a higher fencing token.
    """
    while True:
        try:
            async with (
                client.lock(f"queue/{lane}") as lock,
                client.watch(f"queue/todo/{lane}/", initial=True) as events,
            ):
                async for event in events:
                    if event.kind == "put" and (jobs := await client.get(event.key, consistency="strong")):
                        results = [await handle(job, lock.fenced) for job in jobs.json()]
                        tally = kvstore.Incr(f"queue/done/{lane}", len(results), fence=lock)
                        await client.txn([kvstore.Delete(jobs.key, if_match=jobs), tally, *results])
        except kvstore.KvstoreError as error:  # Jobs that were not committed are still in the lane.
            print(f"restarting lane {lane} after an error: {error}")
            await asyncio.sleep(1)


async def square(number: int, fence: kvstore.Fence) -> kvstore.Put:
    return kvstore.Put(f"squares/{number}", str(number * number))


async def main() -> None:
    async with kvstore.connect(timeout=30) as client, asyncio.TaskGroup() as tasks:
        await submit(client, 3, list(range(300)))
        workers = [tasks.create_task(work(client, lane, square)) for lane in range(3)]
        while left := await client.count("queue/todo/", consistency="strong"):
            print(left, "batches of jobs are left")
            await asyncio.sleep(0.5)
        for worker in workers:
            worker.cancel()
        print(await client.count("squares/", consistency="strong"), "jobs are done")


if __name__ == "__main__":
    asyncio.run(main())
