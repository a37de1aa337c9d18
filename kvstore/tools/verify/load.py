"""The load generator, which runs the workloads of a verification run at a fixed rate and records their history."""

import asyncio
import random
import time
from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack, suppress
from typing import Protocol

from kvstore.api.parsers.addresses import backend_kind, without_user
from kvstore.backends.cluster.nodes import Nodes
from kvstore.client.async_client import AsyncClient
from kvstore.errors import KvstoreError
from kvstore.storage.file_modes import private_opener
from kvstore.tools.verify.faults.schedule import KINDS, FaultSchedule
from kvstore.tools.verify.history import History, OperationKind, Recorder
from kvstore.tools.verify.plan import WORKLOADS, RunPlan
from kvstore.tools.verify.workloads.patches import PatchWorkload
from kvstore.tools.verify.workloads.quorums import QuorumWorkload
from kvstore.tools.verify.workloads.weak_changes import WeakChangeWorkload
from kvstore.tools.verify.workloads.worker import MemberClients, RunJournal, Workload, WorkloadClient
from kvstore.values import Delete

TIMEOUT_S = 2.0
"""The request timeout while faults may be active.

It is short, so that a test client whose node is down soon tries again.
"""
FINAL_READ_TIMEOUT_S = 15.0
"""The timeout of each request that reads the final state or cleans up after a verification run.

It is generous, because no fault is active by then.
"""
FINAL_READS_S_MAX = 150.0
"""The total time limit for reading the final state of all keys at the end of a verification run."""
CLEAN_BATCH = 500
"""The number of keys deleted per batch request when a verification run removes its test data."""
UNDELETABLE = {"vote": "decided votes", "lock": "the last fencing token of each lock"}
"""For each workload that leaves state which cannot be deleted, a description of that state."""
SHOW_EVERY_S = 0.2
"""The interval between updates of the progress display."""
WARM_UP_S = 1.0
"""How long the load runs before the first fault. Normal latency must be known in order to recognize slow operations."""
WIPED_COPIES = 2
"""How many replicas must acknowledge a weak write if an injected fault may erase a node's disk.

A write needs two copies to survive that fault.
"""


class RunProgress(Protocol):
    """Receives the progress reports of a verification run, for example to show them in a terminal."""

    def print_line(self, text: str) -> None:
        """Print a permanent line about something that happened in the run."""

    def show(self, text: str, done: float, total: float) -> None:
        """Update the status line. This is called several times per second; `done` and `total` are in seconds."""


class LoadGenerator:
    """Runs the workers of all workloads and records their operations. Use it as an async context manager."""

    def __init__(
        self,
        plan: RunPlan,
        nodes: Mapping[str, str],
        spare_addresses: Mapping[str, str] | None = None,
        *,
        clocks_agree: bool = False,
        clocks_jump: bool = False,
    ) -> None:
        """Create the clients that run the test workloads, and open the history file.

        Args:
            plan: The settings of the verification run.
            nodes: Maps a name to the address of each kvstore node, engine member or file.
            spare_addresses: The same for the nodes that join and leave the cluster during the run.
            clocks_agree: Whether the nodes' clocks are known to agree for the whole run.
            clocks_jump: Whether the run makes the nodes' clocks jump.
        """
        self.plan = plan
        self._addresses = nodes
        self._spare_addresses = spare_addresses or {}
        self._clocks_agree = clocks_agree
        self._clocks_jump = clocks_jump
        self._exit_stack = AsyncExitStack()
        self._background_tasks = AsyncExitStack()
        history_file = self._exit_stack.enter_context(open(plan.history_path, "wb", opener=private_opener))  # noqa: SIM115
        self.journal = RunJournal(Recorder(time.monotonic, history_file))
        addresses = list(nodes.values())
        self._members = MemberClients(
            {without_user(address): self._new_client([address], TIMEOUT_S) for address in addresses},
            Nodes(addresses, plan.credentials, retry=False) if backend_kind(addresses) == "cluster" else None,
            {**nodes, **self._spare_addresses},
        )
        self._workers: list[tuple[Workload, WorkloadClient]] = []
        for workload_index, name in enumerate(plan.workloads):
            for number in range(plan.concurrency):
                if number % (WORKLOADS[name].group_size or plan.concurrency) == 0:
                    workload = WORKLOADS[name](f"{plan.prefix}{number}/" if number else plan.prefix, self._members)
                self._workers.append((workload, self._new_worker(name, workload_index, number)))
        self._first_workers = dict(reversed(self._workers))
        self.skipped: dict[str, str] = {}
        """The workloads that the store cannot run, each with the reason."""

    async def __aenter__(self) -> LoadGenerator:
        if self._members.nodes is not None:
            await self._exit_stack.enter_async_context(self._members.nodes)
        for client in (*self._members.clients.values(), *(worker.client for _, worker in self._workers)):
            await self._exit_stack.enter_async_context(client)
        if self._members.nodes is None:
            await asyncio.gather(*map(self._warm_up, self._addresses.values()))
        await self._exit_stack.enter_async_context(self._background_tasks)
        for workload, worker in self._workers:
            for work in workload.background_tasks(worker):
                self._background_tasks.push_async_callback(_cancel, asyncio.ensure_future(work))
        return self

    async def __aexit__(self, *raised: object) -> None:
        await self._exit_stack.aclose()

    async def set_up(self, progress: RunProgress) -> None:
        """Prepare the store for the workloads, and drop those that cannot run."""
        for workload, worker in self._first_workers.items():
            worker.store.timeout_s = FINAL_READ_TIMEOUT_S
            if (reason := await workload.set_up(worker)) is not None:
                self.skipped[workload.name] = reason
                progress.print_line(f"skipped {workload.name}: {reason}")
            worker.store.timeout_s = TIMEOUT_S
        self._workers = [(workload, worker) for workload, worker in self._workers if workload.name not in self.skipped]

    def record_disk_loss(self, node: str) -> None:
        recorder = self.journal.recorder
        for name in sorted(
            {WeakChangeWorkload.name, PatchWorkload.name, QuorumWorkload.name}.intersection(self.plan.workloads)
        ):
            recorder.ok(recorder.begin(next(self.journal.numbers), OperationKind.DISK_LOSS, node, workload=name))

    def history(self) -> History:
        """Return the history recorded so far, without the failed set-up of skipped workloads."""
        return History(op for op in self.journal.recorder.history() if op.extra.get("workload") not in self.skipped)

    async def run(self, time_s: float, progress: RunProgress, schedule: FaultSchedule | None = None) -> list[str]:
        """Run the workloads for `time_s` seconds, or until the fault schedule ends if that takes longer.

        Return a message for each time that the cluster failed to recover from a fault.
        """
        stop = asyncio.Event()
        end_s = time.monotonic() + (time_s if self._workers else 0)
        failed = []
        async with asyncio.TaskGroup() as group:
            for workload, worker in self._workers:
                group.create_task(self._run_steps(workload, worker, stop))
            group.create_task(self._show_progress(time_s, progress, schedule, stop))
            try:
                if schedule is not None:
                    await asyncio.sleep(WARM_UP_S)
                    failed = await schedule.run(progress.print_line)
                await asyncio.sleep(max(0.0, end_s - time.monotonic()))
            finally:
                stop.set()
        return failed

    async def finish(self) -> list[str]:
        """Read the final state of every workload's keys. Return a message for each failure, or an empty list."""
        failed: list[str] = []

        async def finish_worker(workload: Workload, worker: WorkloadClient) -> None:
            worker.store.timeout_s = FINAL_READ_TIMEOUT_S
            if not await workload.finish(worker):
                failed.append(f"a final read of the {workload.name} workload failed")

        try:
            async with asyncio.timeout(FINAL_READS_S_MAX), asyncio.TaskGroup() as group:
                for workload, worker in self._workers:
                    group.create_task(finish_worker(workload, worker))
        except TimeoutError:
            failed.append(f"timeout: the final reads did not finish within {FINAL_READS_S_MAX:.0f} s")
        return failed

    async def tear_down(self) -> list[str]:
        """Remove what the workloads have stored besides their keys. Return a message for each failure."""
        async with self._new_client(list(self._addresses.values()), FINAL_READ_TIMEOUT_S) as client:
            messages = [await workload.tear_down(client, keep=self.plan.keep) for workload in self._first_workers]
        return [message for message in messages if message is not None]

    async def clean(self) -> str:
        """Delete the test keys of the verification run.

        Return a message that says what was deleted and what remains.
        """
        await self._background_tasks.aclose()  # Mirrors must not see these deletes, which the history lacks.
        prefix = self.plan.prefix
        deleted = 0
        try:
            async with self._new_client(list(self._addresses.values()), FINAL_READ_TIMEOUT_S) as client:
                keys = [entry.key async for entry in client.list(prefix, consistency="strong")]
                for start in range(0, len(keys), CLEAN_BATCH):
                    results = await client.batch([Delete(key) for key in keys[start : start + CLEAN_BATCH]])
                    deleted += sum(not isinstance(result, KvstoreError) for result in results)
        except KvstoreError as error:
            return f"clean-up failed after deleting {deleted} keys under {prefix}, so some keys may remain: {error}"
        if self._members.nodes is None:  # If the members are not really one cluster, each has its own keys.
            for member in self._members.clients.values():
                with suppress(KvstoreError):
                    await member.delete_prefix(prefix)
        left = f"; {len(keys) - deleted} keys could not be deleted" if deleted < len(keys) else ""
        undeletable = " and ".join(state for name, state in UNDELETABLE.items() if name in self.plan.workloads)
        tail = f"; {undeletable} cannot be deleted and remain" if undeletable else ""
        return f"deleted {deleted} keys under {prefix}{left}{tail}"

    async def _warm_up(self, address: str) -> None:
        """Log in each test client of one server of an engine such as etcd, one client at a time, by sending a request.

        If all clients logged in at once when the load starts, their requests would time out.
        """
        clients = [worker.client for _, worker in self._workers if worker.endpoints[0] == address]
        with suppress(KvstoreError):
            for client in (self._members.clients[without_user(address)], *clients):
                await client.exists(self.plan.prefix)

    async def _show_progress(
        self, time_s: float, progress: RunProgress, schedule: FaultSchedule | None, stop: asyncio.Event
    ) -> None:
        end_s = time.monotonic() + time_s
        while not stop.is_set():
            left_s = max(0.0, end_s - time.monotonic())
            parts = [f"{len(self.journal.timings):,} operations", f"{self.journal.unknown:,} unknown"]
            if schedule is not None and schedule.active:
                parts.append(f"active faults: {'; '.join(fault.description for fault in schedule.active)}")
            progress.show(", ".join([*parts, f"{left_s:.0f} s left"]), time_s - left_s, time_s)
            await asyncio.sleep(SHOW_EVERY_S)

    async def _run_steps(self, workload: Workload, worker: WorkloadClient, stop: asyncio.Event) -> None:
        """Make one test client send operations, at its share of the total request rate, until `stop` is set."""
        now_s = asyncio.get_running_loop().time
        interval_s = sum(other.share for other, _ in self._workers) / workload.share / self.plan.rate
        next_s = now_s() + worker.rng.random() * interval_s
        while not stop.is_set():
            if (wait_s := next_s - now_s()) > 0:
                with suppress(TimeoutError):
                    await asyncio.wait_for(stop.wait(), wait_s)
                    return
            next_s = max(next_s + interval_s, now_s())  # A worker that falls behind does not catch up.
            if worker.last_failed and workload.backoff_steps and worker.rng.randrange(workload.backoff_steps):
                continue
            await workload.step(worker)

    def _new_client(self, addresses: Sequence[str], timeout_s: float) -> AsyncClient:
        return AsyncClient(self.plan.open_store(addresses, timeout_s), consistency="strong")

    def _new_worker(self, workload: str, workload_index: int, number: int) -> WorkloadClient:
        """Create a test client, and choose the nodes that it sends requests to.

        Two of every three clients use only one node, and the third fails over between nodes. There are two exceptions.
        In the workload that tests replica convergence, every client uses only one node, so that both sides of a network
        partition get writes. In a workload that picks a node for each request, no client is tied to a node.
        """
        names = list(self._addresses)
        rotation = (workload_index + number) % len(names)
        names = names[rotation:] + names[:rotation]
        is_pinned = workload == "convergence" or (number % 3 != 2 and not WORKLOADS[workload].picks_node)
        copies = WIPED_COPIES if any(KINDS[kind].loses_a_disk for kind in self.plan.faults) else 1
        node = names[0] if is_pinned else None
        failover = [*self._spare_addresses.values(), *(self._addresses[name] for name in names)]
        endpoints = failover if node is None else [self._addresses[node]]
        is_cluster = self._members.nodes is not None
        idempotent = is_cluster and number % 3 != 1  # Two of three use the client's defaults.
        store = self.plan.open_store(endpoints, TIMEOUT_S, idempotent=idempotent)
        rng = random.Random(f"{self.plan.seed}/{workload}/{number}")
        weak_copies = copies if is_cluster else None
        clocks_agree = self._clocks_agree and workload in ("mixed", "bounded")
        return WorkloadClient(
            self.journal,
            workload,
            store,
            endpoints,
            node,
            rng,
            weak_copies,
            clocks_agree,
            clocks_jump=self._clocks_jump,
        )


async def _cancel(task: asyncio.Future[None]) -> None:
    """Cancel a task and wait for it. If the task ended with an exception, raise that exception."""
    task.cancel()
    await asyncio.wait([task])
    if not task.cancelled():
        task.result()
