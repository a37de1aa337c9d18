"""Which fault acts when: drawn from a seed before anything begins, and told.

Three lanes run side by side. In the first, nodes are hurt, one fault at a time and each healed before the next, for
three nodes can do without one. In the second, links and clocks are made worse. In the third, members change. Each fault
comes once before any comes again, as far as there is time. Each change of members comes in any case; they hold other
faults up, which then have half as much time again.
"""

from __future__ import annotations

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
)
DEGRADATIONS: tuple[type[Fault], ...] = (
    network.SlowLinksFault,
    network.LossyLinksFault,
    network.DuplicateFault,
    network.ReorderFault,
    nodes.ClockJumpFault,
    nodes.ClockDriftFault,
)
MEMBERSHIP_CHANGES: tuple[type[Fault], ...] = (members.JoinFault, members.LeaveFault, members.ReplaceFault)
KINDS = {kind.name: kind for kind in (*OUTAGES, *DEGRADATIONS, *MEMBERSHIP_CHANGES)}
GROUPS = {
    "partition": ("isolate", "halves", "bridge", "one-way"),
    "clock": ("clock-jump", "clock-drift"),
    "disk": ("disk-full", "disk-fails"),
    "members": ("join", "leave", "replace"),
    "all": tuple(KINDS),
    "none": (),
}
ACTIVE_SHARE = 0.45
"""Of its part of the time a fault acts for so much; then the cluster heals."""
LONGEST_S = 5.0
GAP_S = 0.7
SPARE_S = 60.0
"""The faults of a lane are spread over all of a run but so much, or a long one would end in peace."""
MEMBERSHIP_CHANGES_MAX = 600
"""Three of them use up four slots at most, of the 1,024 that a cluster ever has."""
RECOVERY_TIMEOUT_S = 60.0
"""Who was hurt is ready again, or the next fault comes all the same."""
OBSERVE_EVERY_S = 0.25
EXTRA_OBSERVATIONS = 12
"""After its time, for a fault that was not seen yet: some are slow to show."""
SLOW_S = 0.2
SLOW_FACTOR = 5
"""A call is slowed that takes longer than this, and than so many times what is usual."""


class FaultSchedule:
    """The faults of one run."""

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
        """All of it. Which nodes did not come back, in words; then its lane has ended early."""
        end_s = time.monotonic() + self.time_s
        async with asyncio.TaskGroup() as group:
            for lane in self._lanes:
                group.create_task(self._run_lane(lane, end_s, print_line))
        return self._failures

    def unobserved_kinds(self) -> list[str]:
        """Kinds that were wished for and never began, or never were seen to act."""
        acted = {fault.name for fault in self.faults if fault.had_effect}
        return [kind for kind in self._kinds if kind not in acted]

    def count_affected(self, timings: Sequence[OperationTiming]) -> None:
        """Counts what calls felt of each fault."""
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
                and (not fault.victims or timing.node in fault.victims)
            ]
            fault.failed_operations = sum(timing.outcome in {Outcome.FAIL, Outcome.UNKNOWN} for timing in overlapping)
            fault.slow_operations = sum(timing.end_s - timing.start_s > limit_s for timing in overlapping)

    def _plan_lane(self, lane: Sequence[type[Fault]], seed: int) -> list[Fault]:
        """Each kind once, in any order, and again while there is time."""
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
                fault.skip_reason = "there was no time left"
                continue
            try:
                async with self._disk_loss_lock if fault.loses_a_disk else contextlib.nullcontext():
                    await self._run_one(fault)
                    print_line(
                        f"{fault.description}: {fault.evidence or fault.skip_reason or 'nothing was seen of it'}"
                    )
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
        """Who was hurt is ready before the next is hurt, unless links and clocks keep it from that."""
        try:
            await self._cluster.wait_ready(fault.victims, RECOVERY_TIMEOUT_S)
        except NodeExited:
            raise
        except ClusterFailed:
            pass  # the liveness phase is what judges


def parse_fault_kinds(text: str) -> list[str]:
    """The kinds that `kill,partition,...` names, in the order of KINDS. Raises ValueError."""
    chosen: set[str] = set()
    for word in filter(None, (part.strip() for part in text.split(","))):
        if word not in KINDS and word not in GROUPS:
            raise ValueError(f"{word!r} is no fault; there are {', '.join((*KINDS, *GROUPS))}")
        chosen |= set(GROUPS.get(word, (word,)))
    return [kind for kind in KINDS if kind in chosen]
