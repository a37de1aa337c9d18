"""Runs that make a history: against nodes that run already, or against a cluster of our own while faults act on it.

What a run comes to is the history, the faults with what was seen of them, and what the healed cluster owed and did not
do. Judging is somebody else's work.
"""

from __future__ import annotations

import asyncio
import random
import secrets
import time
from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol

from kvstore.api.addresses import backend_kind, without_user
from kvstore.backends.cluster.nodes import Nodes
from kvstore.backends.cluster.store import HttpStore
from kvstore.backends.credentials import NO_CREDENTIALS, Credentials
from kvstore.client.async_client import AsyncClient
from kvstore.client.stores import store_for_address
from kvstore.errors import KvstoreError
from kvstore.tools.local.cluster import ClusterFailed
from kvstore.tools.verify.faults.cluster import FaultyCluster, SmallDisk
from kvstore.tools.verify.faults.fault import Fault
from kvstore.tools.verify.faults.nodes import DiskFullFault
from kvstore.tools.verify.faults.schedule import KINDS, FaultSchedule
from kvstore.tools.verify.history import History, Recorder
from kvstore.tools.verify.workloads.atomic_operations import IdempotencyWorkload, IncrementWorkload
from kvstore.tools.verify.workloads.bank import BankWorkload
from kvstore.tools.verify.workloads.keys import (
    ConvergenceWorkload,
    CounterWorkload,
    MixedWorkload,
    RegisterWorkload,
    SetWorkload,
)
from kvstore.tools.verify.workloads.locks import LockWorkload, VoteWorkload
from kvstore.tools.verify.workloads.sessions import SessionWorkload
from kvstore.tools.verify.workloads.watches import WatchWorkload
from kvstore.tools.verify.workloads.worker import MemberClients, RunJournal, Workload, WorkloadClient
from kvstore.values import Delete

BASIC_WORKLOADS: tuple[type[Workload], ...] = (
    RegisterWorkload,
    SetWorkload,
    CounterWorkload,
    LockWorkload,
    VoteWorkload,
    ConvergenceWorkload,
    MixedWorkload,
)
TRANSACTION_ERA_WORKLOADS: tuple[type[Workload], ...] = (
    BankWorkload,
    IncrementWorkload,
    IdempotencyWorkload,
    SessionWorkload,
    WatchWorkload,
)
"""Of what came with transactions, and older nodes lack."""
WORKLOADS: Mapping[str, type[Workload]] = {kind.name: kind for kind in BASIC_WORKLOADS + TRANSACTION_ERA_WORKLOADS}
TIMEOUT_S = 2.0
"""Of a call while faults may act: short, so that a worker whose node is away has another try soon."""
FINAL_READ_TIMEOUT_S = 15.0
"""Of a final look, when all is well."""
FINAL_READS_S_MAX = 150.0
"""For all final looks together."""
CLEAN_BATCH = 500
UNDELETABLE = {"vote": "its decided votes", "lock": "the last fences of its locks"}
"""What can't be deleted, by workload."""


@dataclass(frozen=True)
class RunPlan:
    """What to run."""

    directory: Path
    """For what it leaves; it must be there."""
    time_s: float
    run_id: str = field(default_factory=lambda: secrets.token_hex(4))
    """In the names of all that is touched."""
    workloads: Sequence[str] = tuple(WORKLOADS)
    rate: float = 150.0
    """Steps a second, of all workers together."""
    concurrency: int = 3
    """Workers of each workload."""
    seed: int = 0
    keep: bool = False
    """Whether the keys stay, on nodes of others."""
    nodes: int = 3
    """Of a cluster of our own."""
    faults: Sequence[str] = ()
    """Kinds of schedule.py that act on it."""
    credentials: Credentials = NO_CREDENTIALS
    """For nodes of others."""

    @property
    def history_path(self) -> Path:
        """Where the history is written while it happens."""
        return self.directory / "history.jsonl"

    @property
    def prefix(self) -> str:
        """What all names begin with."""
        return f"verify/{self.run_id}/"


class LoadGenerator:
    """The workers, and what they have written down. An async context manager."""

    def __init__(self, plan: RunPlan, nodes: Mapping[str, str], spare_addresses: Sequence[str] = ()) -> None:
        """nodes: name -> address, of a node, of a member of an engine or of a file.

        guests: the addresses of nodes that are members now and then.
        """
        self.plan = plan
        self._addresses = nodes
        self._spare_addresses = spare_addresses
        self._exit_stack = AsyncExitStack()
        self.journal = RunJournal(
            Recorder(time.monotonic, self._exit_stack.enter_context(plan.history_path.open("wb")))
        )
        addresses = list(nodes.values())
        self._members = MemberClients(
            {without_user(address): self._new_client([address], TIMEOUT_S) for address in addresses},
            Nodes(addresses, plan.credentials, retry=False) if backend_kind(addresses) == "cluster" else None,
        )
        self._workers: list[tuple[Workload, WorkloadClient]] = []
        for workload_index, name in enumerate(plan.workloads):
            for number in range(plan.concurrency):
                if number % (WORKLOADS[name].group_size or plan.concurrency) == 0:
                    workload = WORKLOADS[name](f"{plan.prefix}{number}/" if number else plan.prefix, self._members)
                self._workers.append((workload, self._new_worker(name, workload_index, number)))

    async def __aenter__(self) -> LoadGenerator:
        if self._members.nodes is not None:
            await self._exit_stack.enter_async_context(self._members.nodes)
        for client in self._members.clients.values():
            await self._exit_stack.enter_async_context(client)
        for _, worker in self._workers:
            await self._exit_stack.enter_async_context(worker.client)
        if self._members.nodes is None:
            await asyncio.gather(*map(self._warm_up, self._addresses.values()))
        for workload, worker in self._workers:
            for work in workload.background_tasks(worker):
                self._exit_stack.push_async_callback(_cancel, asyncio.ensure_future(work))
        return self

    async def __aexit__(self, *raised: object) -> None:
        await self._exit_stack.aclose()

    def history(self) -> History:
        """All that happened so far."""
        return self.journal.recorder.history()

    async def run(self, time_s: float, progress: RunProgress, schedule: FaultSchedule | None = None) -> list[str]:
        """Steps for so long, and as long as the schedule's faults act. Which nodes did not come back, in words."""
        stop = asyncio.Event()
        end_s = time.monotonic() + time_s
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
        """The final looks. What of them had no answer, in words; nothing when all is well."""
        failed: list[str] = []

        async def finish_worker(workload: Workload, worker: WorkloadClient) -> None:
            worker.store.timeout_s = FINAL_READ_TIMEOUT_S
            if not await workload.finish(worker):
                failed.append(f"{workload.name}: a final read had no answer")

        try:
            async with asyncio.timeout(FINAL_READS_S_MAX), asyncio.TaskGroup() as group:
                for workload, worker in self._workers:
                    group.create_task(finish_worker(workload, worker))
        except TimeoutError:
            failed.append(f"the final reads did not end within {FINAL_READS_S_MAX:.0f} s")
        return failed

    async def clean(self) -> str:
        """Deletes all keys of the run. Says in words what is left."""
        prefix = self.plan.prefix
        deleted = 0
        try:
            async with self._new_client(list(self._addresses.values()), FINAL_READ_TIMEOUT_S) as client:
                keys = [entry.key async for entry in client.list(prefix, consistency="strong")]
                for start in range(0, len(keys), CLEAN_BATCH):
                    batch = keys[start : start + CLEAN_BATCH]
                    results = await client.batch([Delete(key) for key in batch])
                    deleted += sum(not isinstance(result, KvstoreError) for result in results)
        except KvstoreError as error:
            return f"{deleted} keys under {prefix} were deleted, others may be left: {error}"
        if self._members.nodes is None:  # members that are no one cluster have keys that the others don't list
            for member in self._members.clients.values():
                with suppress(KvstoreError):
                    await member.delete_prefix(prefix)
        left = f"; {len(keys) - deleted} could not be" if deleted < len(keys) else ""
        undeletable = " and ".join(
            description for name, description in UNDELETABLE.items() if name in self.plan.workloads
        )
        tail = f"; what stays: {undeletable}" if undeletable else ""
        return f"{deleted} keys under {prefix} were deleted{left}{tail}"

    async def _warm_up(self, address: str) -> None:
        """A first call of that member's clients, in turn: all their logins at once would outlast the deadlines."""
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
            journal = self.journal
            parts = [f"{len(journal.timings):,} operations", f"{journal.unknown:,} unknown"]
            if schedule is not None and schedule.active:
                parts.append(f"acting: {'; '.join(fault.description for fault in schedule.active)}")
            progress.show(", ".join([*parts, f"{left_s:.0f} s left"]), time_s - left_s, time_s)
            await asyncio.sleep(SHOW_EVERY_S)

    async def _run_steps(self, workload: Workload, worker: WorkloadClient, stop: asyncio.Event) -> None:
        now_s = asyncio.get_running_loop().time
        interval_s = sum(other.share for other, _ in self._workers) / workload.share / self.plan.rate
        next_s = now_s() + worker.rng.random() * interval_s
        while not stop.is_set():
            if (wait_s := next_s - now_s()) > 0:
                with suppress(TimeoutError):
                    await asyncio.wait_for(stop.wait(), wait_s)
                    return
            next_s = max(next_s + interval_s, now_s())  # what could not be done in its time is not made up for
            if worker.last_failed and workload.backoff_steps and worker.rng.randrange(workload.backoff_steps):
                continue
            await workload.step(worker)

    def _new_client(self, addresses: Sequence[str], timeout_s: float) -> AsyncClient:
        return AsyncClient(store_for_address(addresses, self.plan.credentials, timeout_s=timeout_s, idempotent=False))

    def _new_worker(self, workload: str, workload_index: int, number: int) -> WorkloadClient:
        """Of three workers two keep to a node; of those that write on both sides of a partition, all."""
        names = list(self._addresses)
        rotation = (workload_index + number) % len(names)
        names = names[rotation:] + names[:rotation]
        is_pinned = workload == "convergence" or (number % 3 != 2 and not WORKLOADS[workload].picks_node)
        copies = WIPED_COPIES if any(KINDS[kind].loses_a_disk for kind in self.plan.faults) else 1
        return WorkloadClient(
            self.journal,
            workload,
            [self._addresses[names[0]]]
            if is_pinned
            else [*self._spare_addresses, *(self._addresses[name] for name in names)],
            names[0] if is_pinned else None,
            random.Random(f"{self.plan.seed}/{workload}/{number}"),
            TIMEOUT_S,
            None if self._members.nodes is None else copies,
            credentials=self.plan.credentials,
            idempotent=self._members.nodes is not None and number % 3 != 1,  # Two of three use the client's defaults.
        )


async def _cancel(task: asyncio.Future[None]) -> None:
    """Raises what it has ended with, if it has."""
    task.cancel()
    await asyncio.wait([task])
    if not task.cancelled():
        task.result()


LIVENESS_TIMEOUT_S = 5.0
"""Once all nodes are ready a request has so much time, and no second try by hand."""
SHOW_EVERY_S = 0.2
WARM_UP_S = 1.0
"""Of load before the first fault: what is usual has to be known before what is slow."""
WIPED_COPIES = 2
"""A weak write that may lose one disk must be on two."""


class RunProgress(Protocol):
    """Who is told how it goes."""

    def print_line(self, text: str) -> None:
        """Something has happened."""
        ...

    def show(self, text: str, done: float, total: float) -> None:
        """How things stand, a few times a second; done and total are seconds."""
        ...


@dataclass
class RunResult:
    """What came of it."""

    history: History
    faults: Sequence[Fault] = ()
    unobserved_faults: Sequence[str] = ()
    """Kinds of faults that were wished for and not seen to act."""
    liveness_failures: Sequence[str] = ()
    """What the healed cluster did not do."""
    notes: Sequence[str] = ()
    skipped: Mapping[str, str] = field(default_factory=dict)
    """Workloads that were wished for and don't apply, and why."""


async def run_on_nodes(plan: RunPlan, nodes: Mapping[str, str], progress: RunProgress) -> RunResult:
    """Loads nodes that run already, an engine or a file. nodes: name -> address."""
    target = f"{len(nodes)} nodes" if len(nodes) > 1 else next(iter(nodes))
    progress.print_line(f"{target}, {plan.time_s:g} s, seed {plan.seed}; all names begin with {plan.prefix}")
    notes: list[str] = []
    async with LoadGenerator(plan, nodes) as load:
        try:
            await load.run(plan.time_s, progress)
            progress.print_line("the final reads")
            notes += await load.finish()
        finally:
            notes.append(f"the keys under {plan.prefix} stay, as --keep wishes" if plan.keep else await load.clean())
        return RunResult(load.history(), notes=notes)


async def run_local(plan: RunPlan, progress: RunProgress) -> RunResult:
    """Starts a cluster in the plan's folder, loads it while faults act, heals it, and sees that it lives.

    Raises ClusterFailed when the cluster does not come about.
    """
    began_s = time.monotonic()
    directory = plan.directory / "nodes"
    directory.mkdir()
    disk, skip_message = await _mount_small_disk(directory, plan) if DiskFullFault.name in plan.faults else (None, "")
    if skip_message:
        progress.print_line(skip_message)
    cluster = FaultyCluster(directory, plan.nodes, rng=random.Random(f"{plan.seed}/links"), small_disk=disk)
    async with cluster.running():
        progress.print_line(f"{plan.nodes} nodes are ready after {time.monotonic() - began_s:.1f} s")
        faults = [kind for kind in plan.faults if not (skip_message and kind == DiskFullFault.name)]
        schedule = FaultSchedule(cluster, faults, plan.time_s, plan.seed)
        for fault in schedule.faults:
            progress.print_line(f"plan: {fault.duration_s:.1f} s of {fault.name}: {fault.description}")
        spare_addresses = [cluster.urls[name] for name in cluster.spares if schedule.changes_members]
        async with LoadGenerator(plan, {name: cluster.urls[name] for name in cluster.names}, spare_addresses) as load:
            failures = await load.run(WARM_UP_S + plan.time_s, progress, schedule)
            await cluster.heal()
            try:
                await cluster.wait_ready(cluster.members)
                failures += await _check_liveness(cluster, plan.prefix)
            except ClusterFailed as failed:
                failures.append(f"after everything was healed: {failed}")
            if not failures:
                progress.print_line("all nodes are ready, and answer; now the final reads")
                failures = await load.finish()
            schedule.count_affected(load.journal.timings)
            notes = [skip_message] if skip_message else []
            return RunResult(load.history(), schedule.faults, schedule.unobserved_kinds(), failures, notes)


async def _mount_small_disk(directory: Path, plan: RunPlan) -> tuple[SmallDisk | None, str]:
    """A disk for the last node; or why there is none."""
    disk = SmallDisk(directory / f"n{plan.nodes}", int(plan.time_s * plan.rate))
    try:
        await disk.mount()
    except OSError as reason:
        await disk.close()
        return None, f"{DiskFullFault.name} is left out: {reason}"
    return disk, ""


async def _check_liveness(cluster: FaultyCluster, prefix: str) -> list[str]:
    """Every new request through every node succeeds; those that do not, in words."""
    failures: list[str] = []
    for name in cluster.members:
        key = f"{prefix}alive-{name}"
        async with AsyncClient(HttpStore(cluster.urls[name], timeout_s=LIVENESS_TIMEOUT_S, idempotent=False)) as client:
            try:
                await client.put(key, name, consistency="strong")
                found = await client.get(key, consistency="strong")
                if found is None or found.text != name:
                    failures.append(f"{name}, all being healed: what was just written strongly was not read")
                await client.put(key, name, consistency="weak", w="all")
                await client.vote(key, name)
                async with client.lock(key, ttl=5.0, wait=LIVENESS_TIMEOUT_S):
                    pass
                await client.delete(key, consistency="strong")
            except KvstoreError as error:
                failures.append(f"{name}, all being healed: {error.code}: {error}")
    return failures
