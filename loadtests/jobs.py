"""Runs the queue of examples/job_queue.py on a fresh cluster while nodes are killed: `python -m loadtests jobs`.

Each job increments its own key, so the final values show which jobs were lost and which were applied twice.
"""

from __future__ import annotations

import asyncio
import itertools
import time
from collections import Counter

import click

import kvstore
from examples import job_queue
from kvstore.loadtest.fresh_cluster import RESTART_AFTER_S, LoadCluster, fresh_cluster
from kvstore.tools.local.cluster import ClusterFailed

TIMEOUT_S = 30.0
STALLED_S = 120.0
"""If no job is delivered for this long, the run ends and the remaining jobs count as lost."""
POLL_S = 0.1


class JobQueueRun:
    """One test run: a producer, one worker with its own client for each lane, and a task that kills nodes."""

    def __init__(self, cluster: LoadCluster, jobs: int, workers: int, kills: int) -> None:
        self._cluster = cluster
        self._jobs = jobs
        self._workers = workers
        self._kills = kills
        self._deliveries: Counter[tuple[int, kvstore.Fence]] = Counter()
        self._began_s = time.monotonic()
        self._last_job_s = self._began_s

    async def run(self) -> bool:
        """Run all jobs and print a summary. Return True if no job was lost or duplicated."""
        async with self._client() as client:
            async with asyncio.TaskGroup() as tasks:
                others = [tasks.create_task(self._work(lane)) for lane in range(self._workers)]
                others.append(tasks.create_task(self._kill()))
                await job_queue.submit(client, self._workers, list(range(self._jobs)))
                while time.monotonic() < self._last_job_s + STALLED_S:
                    if len(self._deliveries) >= self._jobs and not await client.count("queue/todo/"):
                        break
                    await asyncio.sleep(POLL_S)
                for task in others:
                    task.cancel()
            effects = Counter([entry.text async for entry in client.list("effects/", values=True)])
        faults = {
            "lost": self._jobs - effects.total(),
            "applied twice": effects.total() - effects["1"],
            "run twice under one fencing token": self._deliveries.total() - len(self._deliveries),
        }
        retried = len(self._deliveries) - len({job for job, _ in self._deliveries})
        self._log(
            f"{effects.total():,} jobs done by {self._workers} workers, {retried:,} retried with a higher fencing token"
        )
        self._log(", ".join(f"{count:,} {fault}" for fault, count in faults.items()))
        return not any(faults.values())

    async def _work(self, lane: int) -> None:
        async with self._client() as client:
            await job_queue.work(client, lane, self._handle)

    async def _handle(self, job: int, fence: kvstore.Fence) -> kvstore.Incr:
        self._deliveries[job, fence] += 1
        self._last_job_s = time.monotonic()
        return kvstore.Incr(f"effects/{job}")

    async def _kill(self) -> None:
        """Kill and restart one node at a time, at evenly spaced points in the progress of the jobs."""
        for number, name in zip(range(1, self._kills + 1), itertools.cycle(self._cluster.names)):
            while len(self._deliveries) < self._jobs * number / (self._kills + 1):  # noqa: ASYNC110 - no event to wait on
                await asyncio.sleep(POLL_S)
            await self._cluster.kill(name)
            self._log(f"{name} is killed, with {len(self._deliveries):,} jobs delivered")
            await asyncio.sleep(RESTART_AFTER_S)
            await self._cluster.start(name)
            await self._cluster.wait_ready()

    def _client(self) -> kvstore.AsyncClient:
        return kvstore.connect_async(self._cluster.urls.values(), timeout=TIMEOUT_S)

    def _log(self, text: str) -> None:
        click.echo(f"{time.monotonic() - self._began_s:6.1f} s  {text}")


@click.command(context_settings={"show_default": True})
@click.option("--jobs", type=click.IntRange(min=1), default=100_000, help="The number of jobs.")
@click.option("--workers", type=click.IntRange(min=1), default=20, help="The number of workers.")
@click.option(
    "--kills", type=click.IntRange(min=0), default=9, help="The maximum number of times that a node is killed."
)
def main(jobs: int, workers: int, kills: int) -> None:
    """Run jobs on workers while nodes are killed.

    The exit code is 1 if a job was lost, was applied twice, or ran twice under the same fencing token.
    """
    try:
        with fresh_cluster() as cluster:
            passed = cluster.run(JobQueueRun(cluster, jobs, workers, kills).run())
    except* (ClusterFailed, kvstore.KvstoreError) as failures:
        click.echo(f"The run was aborted: {failures.exceptions[0]}", err=True)
        passed = False
    raise SystemExit(0 if passed else 1)
