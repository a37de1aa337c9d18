"""Verification runs, which record client operations against a running store or a local cluster with injected faults.

A run returns the recorded history, the observed effect of each fault, and any failures of the cluster to recover after
the faults. The caller passes the history to the consistency checkers (judge.py).
"""

import random
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from kvstore.backends.credentials import NO_CREDENTIALS
from kvstore.client.async_client import AsyncClient
from kvstore.errors import KvstoreError
from kvstore.storage.file_modes import PRIVATE_DIRECTORY
from kvstore.tools.local.cluster import ClusterFailed
from kvstore.tools.local.tokens import create_offline_token, write_root_token
from kvstore.tools.verify.faults.cluster import FaultyCluster
from kvstore.tools.verify.faults.fault import Fault
from kvstore.tools.verify.faults.nodes import DiskFullFault
from kvstore.tools.verify.faults.schedule import GROUPS, FaultSchedule
from kvstore.tools.verify.faults.small_disk import SmallDisk
from kvstore.tools.verify.history import History
from kvstore.tools.verify.load import WARM_UP_S, LoadGenerator, RunProgress
from kvstore.tools.verify.plan import RunPlan

LIVENESS_TIMEOUT_S = 5.0
"""The timeout of each request that checks that the cluster works again after all injected faults have ended.

These requests start once all nodes are ready, and are not retried.
"""


@dataclass
class RunResult:
    """The history and the other results of one verification run."""

    history: History
    faults: Sequence[Fault] = ()
    unobserved_faults: Sequence[str] = ()
    """The names of requested faults for which no effect was observed."""
    liveness_failures: Sequence[str] = ()
    """A message for each time that the cluster did not recover, or failed a request after all faults were healed."""
    notes: Sequence[str] = ()
    skipped: Mapping[str, str] = field(default_factory=dict)
    """The requested workloads that the store cannot run, each with the reason."""


async def run_on_nodes(plan: RunPlan, nodes: Mapping[str, str], progress: RunProgress) -> RunResult:
    """Run the workloads against running nodes, an engine or a file. `nodes` maps names to addresses."""
    target = f"{len(nodes)} nodes" if len(nodes) > 1 else next(iter(nodes))
    progress.print_line(f"testing {target} for {plan.time_s:g} s with seed {plan.seed} and key prefix {plan.prefix}")
    notes: list[str] = []
    async with LoadGenerator(plan, nodes) as load:
        try:
            await load.set_up(progress)
            await load.run(plan.time_s, progress)
            progress.print_line("running the final reads")
            notes += await load.finish()
        finally:
            notes += await load.tear_down()
            notes.append(f"kept the keys under {plan.prefix} (--keep)" if plan.keep else await load.clean())
        return RunResult(load.history(), notes=notes, skipped=load.skipped)


async def run_local(plan: RunPlan, progress: RunProgress) -> RunResult:
    """Start a local cluster, run the workloads while injecting faults, then heal the cluster and check its liveness.

    Raise ClusterFailed if the cluster does not start.
    """
    began_s = time.monotonic()
    directory = plan.directory / "nodes"
    directory.mkdir(PRIVATE_DIRECTORY)
    disk, skip_message = await _mount_small_disk(directory, plan) if DiskFullFault.name in plan.faults else (None, "")
    if skip_message:
        progress.print_line(skip_message)
    root = write_root_token(directory) if plan.tokens else NO_CREDENTIALS
    rng = random.Random(f"{plan.seed}/links")
    cluster = FaultyCluster(directory, plan.nodes, rng=rng, small_disk=disk, root=root, sites=plan.sites)
    async with cluster.running():
        progress.print_line(f"{plan.nodes} nodes are ready after {time.monotonic() - began_s:.1f} s")
        urls = {name: cluster.urls[name] for name in cluster.names}
        if plan.tokens:
            credentials = await create_offline_token(list(urls.values()), root, plan.prefix, admin=True)
            plan = replace(plan, credentials=credentials)
            progress.print_line("the nodes require access tokens, and the workloads use an offline token")
        faults = [kind for kind in plan.faults if not (skip_message and kind == DiskFullFault.name)]
        schedule = FaultSchedule(cluster, faults, plan.time_s, plan.seed)
        for fault in schedule.faults:
            progress.print_line(f"planned fault {fault.name} for {fault.duration_s:.1f} s: {fault.description}")
        spare_addresses = {name: cluster.urls[name] for name in cluster.spares if schedule.changes_members}
        # A clock fault can affect versions after it has ended, because a node's timestamps never go back.
        clocks = {"clocks_agree": set(faults).isdisjoint(GROUPS["clock"]), "clocks_jump": "clock-jump" in faults}
        async with LoadGenerator(plan, urls, spare_addresses, **clocks) as load:
            cluster.on_disk_loss = load.record_disk_loss
            await load.set_up(progress)
            failures = await load.run(WARM_UP_S + plan.time_s, progress, schedule)
            await cluster.heal()
            try:
                await cluster.wait_ready(cluster.members)
                failures += await _check_liveness(cluster, plan)
            except ClusterFailed as failed:
                failures.append(f"the cluster did not become ready after all faults were healed: {failed}")
            if not failures:
                progress.print_line("all nodes are ready and responding; running the final reads")
                failures = await load.finish()
            schedule.count_affected(load.journal.timings)
            notes = [skip_message] if skip_message else []
            history = load.history()
            return RunResult(history, schedule.faults, schedule.unobserved_kinds(), failures, notes, load.skipped)


async def _mount_small_disk(directory: Path, plan: RunPlan) -> tuple[SmallDisk | None, str]:
    """Mount a small file system for the last node's data directory, so that the disk-full fault can fill it.

    Return the disk and "", or None and a message if it cannot be mounted.
    """
    disk = SmallDisk(directory / f"n{plan.nodes}", int(plan.time_s * plan.rate))
    try:
        await disk.mount()
    except OSError as reason:
        await disk.close()
        return None, f"skipped the {DiskFullFault.name} fault: {reason}"
    return disk, ""


async def _check_liveness(cluster: FaultyCluster, plan: RunPlan) -> list[str]:
    """Send writes, a read, a vote and a lock request through every member. Return a message for each failure."""
    failures: list[str] = []
    for name in cluster.members:
        key = f"{plan.prefix}alive-{name}"
        store = plan.open_store([cluster.urls[name]], LIVENESS_TIMEOUT_S)
        async with AsyncClient(store, consistency="strong") as client:
            try:
                await client.put(key, name, consistency="strong")
                found = await client.get(key, consistency="strong")
                if found is None or found.text != name:
                    failures.append(f"after all faults were healed, a strong read on {name} missed the preceding write")
                await client.put(key, name, consistency="weak", w="all")
                await client.vote(key, name)
                async with client.lock(key, ttl=5.0, wait=LIVENESS_TIMEOUT_S):
                    pass
                await client.delete(key, consistency="strong")
            except KvstoreError as error:
                failures.append(f"after all faults were healed, a request to {name} failed: {error.code}: {error}")
    return failures
