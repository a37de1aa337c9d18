"""The fault schedule, which is derived from a seed before the run starts and decides when each fault is injected.

Three sequences of faults, called lanes, run concurrently:

1. Outages of nodes and network partitions. The cluster recovers from each before the next begins, because three nodes
   tolerate only one failure.
2. Degraded links, clocks and disks.
3. Membership changes.

Within a lane, every fault runs once before any fault runs again, as far as time allows. Each kind of membership change
runs at least once, even after the time is up. Membership changes delay other faults, so in a run that has them the
other lanes get 50 % more time.
"""

import asyncio
import contextlib
import random
import time
from collections.abc import Callable, Collection, Sequence

from kvstore.tools.local.cluster import ClusterFailed, NodeExited
from kvstore.tools.verify.faults import members, network, nodes
from kvstore.tools.verify.faults.cluster import FaultyCluster
from kvstore.tools.verify.faults.fault import Fault, FaultUnavailable
from kvstore.tools.verify.history import Outcome
from kvstore.tools.verify.workloads.worker import OperationTiming

OUTAGES: tuple[type[Fault], ...] = (
    nodes.KillFault,
    nodes.PauseFault,
    network.IsolateFault,
    network.HalvesFault,
    network.BridgeFault,
    network.OneWayFault,
    nodes.RollingRestartFault,
    nodes.WipeFault,
    nodes.DiskFullFault,
    nodes.DiskErrorFault,
    nodes.HungDiskFault,
)
DEGRADATIONS: tuple[type[Fault], ...] = (
    network.SlowLinksFault,
    network.LossyLinksFault,
    network.DuplicateFault,
    network.ReorderFault,
    nodes.ClockJumpFault,
    nodes.ClockDriftFault,
    nodes.SlowDiskFault,
)
MEMBERSHIP_CHANGES: tuple[type[Fault], ...] = (members.JoinFault, members.LeaveFault, members.ReplaceFault)
KINDS = {kind.name: kind for kind in (*OUTAGES, *DEGRADATIONS, *MEMBERSHIP_CHANGES)}
"""All fault classes, by the name used in `--faults`."""
GROUPS = {
    "partition": ("isolate", "halves", "bridge", "one-way"),
    "clock": ("clock-jump", "clock-drift"),
    "disk": ("disk-full", "disk-fails", "hung-disk", "slow-disk"),
    "members": ("join", "leave", "replace"),
    "all": tuple(KINDS),
    "none": (),
}
"""Names in `--faults` that stand for several faults."""
ACTIVE_SHARE = 0.45
"""The average fraction of the time reserved for an injected fault during which the fault is active.

The cluster recovers in the remaining time.
"""
LONGEST_S = 5.0
"""The upper limit on the average duration of a fault, so that a long run has many faults instead of long ones."""
GAP_S = 0.7
"""The minimum pause between two consecutive injected faults of the same category."""
SPARE_S = 60.0
"""The time reserved at the end of a verification run for injected faults that start late.

The faults are spread evenly over the time before that, so that a long run does not use them all up early.
"""
MEMBERSHIP_CHANGES_MAX = 600
"""The most membership changes in one verification run.

The limit keeps the cluster from running out of node ids: it can assign only 1,024 in its lifetime, and every three
changes use up to four.
"""
RECOVERY_TIMEOUT_S = 60.0
"""How long to wait for nodes to become ready after an injected outage. The next fault then starts anyway."""
OBSERVE_EVERY_S = 0.25
"""The interval at which an active fault is polled for evidence of its effect."""
EXTRA_OBSERVATIONS = 12
"""How many more times to look for an injected fault's effect if none was seen during its planned duration.

Some effects show up late.
"""
SLOW_S = 0.2
"""The minimum latency, in seconds, at which an operation is reported as slowed down by an injected fault."""
SLOW_FACTOR = 5
"""An operation is reported as slowed down by a fault only if its latency exceeds this multiple of the median."""


class FaultSchedule:
    """Plans the faults of one verification run and injects them at the right times."""

    def __init__(self, cluster: FaultyCluster, kinds: Collection[str], time_s: float, seed: int) -> None:
        self._cluster = cluster
        self._kinds = kinds
        self.time_s = time_s
        self._lanes = [self._plan_lane(lane, seed) for lane in (OUTAGES, DEGRADATIONS, MEMBERSHIP_CHANGES)]
        self.faults = [fault for lane in self._lanes for fault in lane]
        self.active: list[Fault] = []
        self.changes_members = any(type(fault) in MEMBERSHIP_CHANGES for fault in self.faults)
        self._disk_loss_lock = asyncio.Lock()
        self._failures: list[str] = []

    async def run(self, print_line: Callable[[str], None]) -> list[str]:
        """Inject all planned faults. Return a message for each time that the cluster failed to recover."""
        end_s = time.monotonic() + self.time_s
        async with asyncio.TaskGroup() as group:
            for lane in self._lanes:
                group.create_task(self._run_lane(lane, end_s, print_line))
        return self._failures

    def unobserved_kinds(self) -> list[str]:
        """Return the names of the requested faults that never ran or never had an observed effect."""
        acted = {fault.name for fault in self.faults if fault.had_effect}
        return [kind for kind in self._kinds if kind not in acted]

    def count_affected(self, timings: Sequence[OperationTiming]) -> None:
        """Store in each fault how many operations failed or were slow while it was active."""
        latencies = sorted(timing.end_s - timing.start_s for timing in timings if timing.outcome is Outcome.OK)
        limit_s = max(SLOW_S, SLOW_FACTOR * latencies[len(latencies) // 2]) if latencies else SLOW_S
        for fault in self.faults:
            if fault.begin_s is None or fault.end_s is None:
                continue
            overlapping = [
                timing
                for timing in timings
                if timing.start_s < fault.end_s
                and timing.end_s > fault.begin_s
                and (fault.counts_all_clients or not fault.victims or timing.node in fault.victims)
            ]
            fault.failed_operations = sum(timing.outcome in {Outcome.FAIL, Outcome.UNKNOWN} for timing in overlapping)
            fault.slow_operations = sum(timing.end_s - timing.start_s > limit_s for timing in overlapping)

    def _plan_lane(self, lane: Sequence[type[Fault]], seed: int) -> list[Fault]:
        """Plan the sequence of faults for one category, such as outages or membership changes.

        Each requested fault occurs once in random order, and this repeats until the test's duration is filled.
        """
        chosen = [kind for kind in lane if kind.name in self._kinds]
        rng = random.Random(f"{seed}/{','.join(kind.name for kind in chosen)}")
        planned: list[Fault] = []
        part_s = min(self.time_s / max(len(chosen), 1), LONGEST_S / ACTIVE_SHARE)
        while chosen and len(planned) * part_s < self.time_s:
            planned += [
                kind(self._cluster, rng, part_s * ACTIVE_SHARE * (0.7 + 0.6 * rng.random()))
                for kind in rng.sample(chosen, len(chosen))
            ]
        return planned[:MEMBERSHIP_CHANGES_MAX] if lane is MEMBERSHIP_CHANGES else planned

    async def _run_lane(self, lane: Sequence[Fault], end_s: float, print_line: Callable[[str], None]) -> None:
        for index, fault in enumerate(lane):
            due_s = end_s - self.time_s + (self.time_s - SPARE_S) * index / len(lane)
            await asyncio.sleep(max(GAP_S, due_s - time.monotonic()))
            has_run_before = any(other.name == fault.name and other.has_begun for other in lane)
            if has_run_before and time.monotonic() + fault.duration_s > end_s + GAP_S:
                continue
            overtime_s = self.time_s / 2 if self.changes_members else 0
            if time.monotonic() > end_s + overtime_s and type(fault) not in MEMBERSHIP_CHANGES:
                fault.skip_reason = "skipped because there was no time left"
                continue
            try:
                async with self._disk_loss_lock if fault.loses_a_disk else contextlib.nullcontext():
                    await self._run_one(fault)
                    effect = fault.evidence or fault.skip_reason or "no effect was observed"
                    print_line(f"{fault.description}: {effect}")
                    if type(fault) in OUTAGES and fault.skip_reason is None:
                        await self._wait_for_recovery(fault)
            except ClusterFailed as failed:
                self._failures.append(str(failed))
                return

    async def _run_one(self, fault: Fault) -> None:
        fault.begin_s = time.monotonic()
        self.active.append(fault)
        try:
            await fault.begin()
            end_s = time.monotonic() + fault.duration_s
            observations_left = EXTRA_OBSERVATIONS
            while time.monotonic() < end_s or (fault.evidence is None and observations_left > 0):
                observations_left -= time.monotonic() >= end_s
                fault.evidence = await fault.observe() or fault.evidence
                await asyncio.sleep(OBSERVE_EVERY_S)
            await fault.end()
        except FaultUnavailable as reason:
            fault.skip_reason = str(reason)
        finally:
            self.active.remove(fault)
            fault.end_s = time.monotonic()

    async def _wait_for_recovery(self, fault: Fault) -> None:
        """Wait until the nodes that a fault targeted are ready again.

        Give up after a timeout, because other faults may keep those nodes unready.
        """
        try:
            await self._cluster.wait_ready(fault.victims, RECOVERY_TIMEOUT_S)
        except NodeExited:
            raise
        except ClusterFailed:
            pass  # The liveness check at the end of the run reports nodes that stay unready.


def parse_fault_kinds(text: str) -> list[str]:
    """Return the fault names that a list such as "kill,partition" selects. Raise ValueError for an unknown name."""
    chosen: set[str] = set()
    for word in filter(None, (part.strip() for part in text.split(","))):
        if word not in KINDS and word not in GROUPS:
            raise ValueError(f"Unknown fault {word!r}. Choose from: {', '.join((*KINDS, *GROUPS))}")
        chosen |= set(GROUPS.get(word, (word,)))
    return [kind for kind in KINDS if kind in chosen]
