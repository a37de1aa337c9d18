"""A job queue that commits the result of each job exactly once.

The queue is divided into lanes. The worker that holds a lane's lock runs the lane's jobs, and any other workers for
that lane wait to take over.
"""

import asyncio
import json
import os
import random
import uuid

import kvstore

ENDPOINTS = os.environ.get("KVSTORE_ENDPOINTS", "127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003")


async def submit(client, lanes, jobs):
    """Add jobs to random lanes. Up to 50 jobs share one key, which spreads the cost of the write."""
    for first in range(0, len(jobs), 50):
        await client.put(f"queue/todo/{random.randrange(lanes)}/{uuid.uuid4()}", json.dumps(jobs[first : first + 50]))


async def work(client, lane, handle):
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
                        results = [await handle(job, lock.fenced) for job in json.loads(jobs.value)]
                        tally = kvstore.Incr(f"queue/done/{lane}", len(results), fence=lock)
                        await client.txn([kvstore.Delete(jobs.key, if_match=jobs), tally, *results])
        except kvstore.KvstoreError as error:  # Jobs that were not committed are still in the lane.
            print(f"restarting lane {lane} after an error: {error}")
            await asyncio.sleep(1)


async def square(number, fence):
    return kvstore.Put(f"squares/{number}", str(number * number))


async def main():
    async with kvstore.connect(ENDPOINTS, timeout=30) as client, asyncio.TaskGroup() as tasks:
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
