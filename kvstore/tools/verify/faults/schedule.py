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

from kvstore.tools.local.cluster import ClusterFailed, NodeEnded
from kvstore.tools.verify.faults import members, network, nodes
from kvstore.tools.verify.faults.cluster import FaultyCluster
from kvstore.tools.verify.faults.fault import Fault, NotNow
from kvstore.tools.verify.history import Outcome
from kvstore.tools.verify.workloads.worker import Effort

HURTS: tuple[type[Fault], ...] = (
    nodes.Kill, nodes.Pause, network.Isolate, network.Halves, network.Bridge, network.OneWay,
    nodes.RollingRestart, nodes.LostFolder, nodes.DiskFull, nodes.DiskFails,
)  # fmt: skip
WORSENS: tuple[type[Fault], ...] = (
    network.Slow, network.Lossy, network.Duplicate, network.Reorder, nodes.ClockJump, nodes.ClockDrift,
)  # fmt: skip
CHANGES: tuple[type[Fault], ...] = (members.Join, members.Leave, members.Replace)
KINDS = {kind.name: kind for kind in (*HURTS, *WORSENS, *CHANGES)}
GROUPS = {
    "partition": ("isolate", "halves", "bridge", "one-way"),
    "clock": ("clock-jump", "clock-drift"),
    "disk": ("disk-full", "disk-fails"),
    "members": ("join", "leave", "replace"),
    "all": tuple(KINDS),
    "none": (),
}
SHARE = 0.45
"""Of its part of the time a fault acts for so much; then the cluster heals."""
LONGEST_S = 5.0
GAP_S = 0.7
SPARE_S = 60.0
"""The faults of a lane are spread over all of a run but so much, or a long one would end in peace."""
CHANGES_MAX = 600
"""Three of them use up four slots at most, of the 1,024 that a cluster ever has."""
WELL_WITHIN_S = 60.0
"""Who was hurt is ready again, or the next fault comes all the same."""
LOOK_EVERY_S = 0.25
MORE_LOOKS = 12
"""After its time, for a fault that was not seen yet: some are slow to show."""
SLOW_S = 0.2
SLOW_TIMES = 5
"""A call is slowed that takes longer than this, and than so many times what is usual."""


class Schedule:
    """The faults of one run."""

    def __init__(self, cluster: FaultyCluster, kinds: Collection[str], time_s: float, seed: int) -> None:
        self._cluster = cluster
        self._kinds = kinds
        self.time_s = time_s
        self._lanes = [self._draw(lane, seed) for lane in (HURTS, WORSENS, CHANGES)]
        self.faults = [fault for lane in self._lanes for fault in lane]
        self.acting_now: list[Fault] = []
        self.changes_members = any(type(fault) in CHANGES for fault in self.faults)
        self._losing_a_disk = asyncio.Lock()
        self._failed: list[str] = []

    async def run(self, say: Callable[[str], None]) -> list[str]:
        """All of it. Which nodes did not come back, in words; then its lane has ended early."""
        end_s = time.monotonic() + self.time_s
        async with asyncio.TaskGroup() as group:
            for lane in self._lanes:
                group.create_task(self._run_lane(lane, end_s, say))
        return self._failed

    def missed(self) -> list[str]:
        """Kinds that were wished for and never began, or never were seen to act."""
        acted = {fault.name for fault in self.faults if fault.has_acted}
        return [kind for kind in self._kinds if kind not in acted]

    def count(self, efforts: Sequence[Effort]) -> None:
        """Counts what calls felt of each fault."""
        usual = sorted(effort.end_s - effort.start_s for effort in efforts if effort.outcome is Outcome.OK)
        limit_s = max(SLOW_S, SLOW_TIMES * usual[len(usual) // 2]) if usual else SLOW_S
        for fault in self.faults:
            if fault.begin_s is None or fault.end_s is None:
                continue
            felt = [
                effort
                for effort in efforts
                if effort.start_s < fault.end_s
                and effort.end_s > fault.begin_s
                and (not fault.victims or effort.node in fault.victims)
            ]
            fault.failed = sum(effort.outcome in {Outcome.FAIL, Outcome.UNKNOWN} for effort in felt)
            fault.slowed = sum(effort.end_s - effort.start_s > limit_s for effort in felt)

    def _draw(self, lane: Sequence[type[Fault]], seed: int) -> list[Fault]:
        """Each kind once, in any order, and again while there is time."""
        chosen = [kind for kind in lane if kind.name in self._kinds]
        dice = random.Random(f"{seed}/{','.join(kind.name for kind in chosen)}")
        drawn: list[Fault] = []
        part_s = min(self.time_s / max(len(chosen), 1), LONGEST_S / SHARE)
        while chosen and len(drawn) * part_s < self.time_s:
            drawn += [
                kind(self._cluster, dice, part_s * SHARE * (0.7 + 0.6 * dice.random()))
                for kind in dice.sample(chosen, len(chosen))
            ]
        return drawn[:CHANGES_MAX] if lane is CHANGES else drawn

    async def _run_lane(self, lane: Sequence[Fault], end_s: float, say: Callable[[str], None]) -> None:
        for place, fault in enumerate(lane):
            due_s = end_s - self.time_s + (self.time_s - SPARE_S) * place / len(lane)
            await asyncio.sleep(max(GAP_S, due_s - time.monotonic()))
            has_had = any(other.name == fault.name and other.has_begun for other in lane)
            if has_had and time.monotonic() + fault.for_s > end_s + GAP_S:
                continue
            overtime_s = self.time_s / 2 if self.changes_members else 0
            if time.monotonic() > end_s + overtime_s and type(fault) not in CHANGES:
                fault.why_not = "there was no time left"
                continue
            try:
                async with self._losing_a_disk if fault.loses_a_disk else contextlib.nullcontext():
                    await self._run_one(fault)
                    say(f"{fault.says}: {fault.seen or fault.why_not or 'nothing was seen of it'}")
                    if type(fault) in HURTS and fault.why_not is None:
                        await self._wait_well(fault)
            except ClusterFailed as failed:
                self._failed.append(str(failed))
                return

    async def _run_one(self, fault: Fault) -> None:
        fault.begin_s = time.monotonic()
        self.acting_now.append(fault)
        try:
            await fault.begin()
            end_s = time.monotonic() + fault.for_s
            looks_left = MORE_LOOKS
            while time.monotonic() < end_s or (fault.seen is None and looks_left > 0):
                looks_left -= time.monotonic() >= end_s
                fault.seen = await fault.look() or fault.seen
                await asyncio.sleep(LOOK_EVERY_S)
            await fault.end()
        except NotNow as reason:
            fault.why_not = str(reason)
        finally:
            self.acting_now.remove(fault)
            fault.end_s = time.monotonic()

    async def _wait_well(self, fault: Fault) -> None:
        """Who was hurt is ready before the next is hurt, unless links and clocks keep it from that."""
        try:
            await self._cluster.wait_ready(fault.victims, WELL_WITHIN_S)
        except NodeEnded:
            raise
        except ClusterFailed:
            pass  # the liveness phase is what judges


def chosen_kinds(text: str) -> list[str]:
    """The kinds that `kill,partition,...` names, in the order of KINDS. Raises ValueError."""
    chosen: set[str] = set()
    for word in filter(None, (part.strip() for part in text.split(","))):
        if word not in KINDS and word not in GROUPS:
            raise ValueError(f"{word!r} is no fault; there are {', '.join((*KINDS, *GROUPS))}")
        chosen |= set(GROUPS.get(word, (word,)))
    return [kind for kind in KINDS if kind in chosen]
