"""Faults of single nodes: processes that are killed, paused or started anew, disks that fail, clocks that are off."""

from __future__ import annotations

import asyncio
import signal

from kvstore.api.platforms import IS_POSIX
from kvstore.tools.local.cluster import ClusterFailed
from kvstore.tools.verify.faults.fault import Fault, FaultUnavailable

if IS_POSIX:  # `verify --endpoints` imports this module on Windows too, but injects no faults
    import resource

READY_TIMEOUT_S = 20.0
"""Before a folder is lost: as long as a clock may be wrong that another fault has set."""
FILE_BYTES_MAX = 16 << 10
"""Below what a database and its log have from the start: the next write fails."""
JUMPS_MS = (2_000, -2_000, 4_000, 30_000, -30_000, 3_600_000, -3_600_000)
"""Within the allowed offset (5 s by default), where the node goes on, and far beyond it, where it must not."""
DRIFT_MS_MAX = 4_000
DRIFT_STEP_MS = 50
DRIFT_STEP_S = 0.1
"""Half a second a second: a hundred thousand times what quartz does."""
DETECTABLE_OFFSET_S = 0.3
"""Heartbeats tell offsets more finely than that."""


class KillFault(Fault):
    """kill -9, and a start on what is on the disk."""

    name = "kill"

    def plan(self) -> str:
        return f"kill -9 {self._pick_victim()}"

    async def begin(self) -> None:
        await self._cluster.kill(self._victim)

    async def end(self) -> None:
        await self._cluster.start(self._victim)


class PauseFault(Fault):
    """SIGSTOP and SIGCONT: the process holds its connections, says nothing, and goes on as if no time had passed."""

    name = "pause"
    min_duration_s = 2.5  # a heartbeat that is late once proves nothing to the others

    def plan(self) -> str:
        return f"SIGSTOP {self._pick_victim()}"

    async def begin(self) -> None:
        self._cluster.processes[self._victim].send_signal(signal.SIGSTOP)

    async def end(self) -> None:
        self._cluster.processes[self._victim].send_signal(signal.SIGCONT)


class RollingRestartFault(Fault):
    """SIGTERM to one node after another, each once the one before is ready again, as an operator would."""

    name = "restart"

    def plan(self) -> str:
        self.victims = tuple(self._rng.sample(self._cluster.names, len(self._cluster.names)))
        self._drained: list[str] = []
        return f"SIGTERM and start again {', '.join(self.victims)}"

    async def begin(self) -> None:
        for name in self.victims:
            await self._cluster.terminate(name)
            if self._cluster.processes[name].exit_code == 0:
                self._drained.append(name)
            await self._cluster.start(name)
            await self._cluster.wait_ready([name])

    async def observe(self) -> str | None:
        all_drained = len(self._drained) == len(self.victims)
        return f"{', '.join(self._drained)} drained and ended" if all_drained else None

    async def end(self) -> None:
        """All of it is done already."""


class WipeFault(Fault):
    """A node is killed and its folder wiped: it comes back as one that has forgotten all it promised."""

    name = "wipe"
    loses_a_disk = True

    def plan(self) -> str:
        if self._cluster.is_on_small_disk(self._pick_victim()):  # a mount can't be removed, and others do as well
            self._set_victim(self._cluster.names[0])
        return f"kill -9 {self._victim} and lose its folder"

    async def begin(self) -> None:
        """Only while all are well: two nodes that have forgotten are more than a majority of three can do without."""
        try:
            await self._cluster.wait_ready(within_s=READY_TIMEOUT_S)
        except ClusterFailed as failed:
            raise FaultUnavailable(str(failed)) from failed
        self._before = await self._incarnation()
        await self._cluster.kill(self._victim)
        self._cluster.wipe_data_directory(self._victim)
        await self._cluster.start(self._victim)

    async def observe(self) -> str | None:
        now = await self._incarnation()
        return f"{self._victim} came back as a new incarnation" if now not in {None, self._before} else None

    async def end(self) -> None:
        """It learns anew by itself."""

    async def _incarnation(self) -> str | None:
        return (await self._cluster.member(self._victim, self._victim)).get("incarnation")


class DiskFullFault(Fault):
    """The small disk of the last node is filled up. See SmallDisk for how it comes to have one."""

    name = "disk-full"
    min_duration_s = 1.5

    def plan(self) -> str:
        return f"the disk of {self._set_victim(self._cluster.names[-1])} is full"

    async def begin(self) -> None:
        if (disk := self._cluster.small_disk) is None:
            raise FaultUnavailable("no node has a disk of its own")
        self._disk = disk
        self._disk.fill()

    async def observe(self) -> str | None:
        self._disk.fill()  # anew: a node whose disk is full makes room
        is_full = await self._cluster.metric(self._victim, "kvstore_disk_full")
        return f"{self._victim} was read-only" if is_full else None

    async def end(self) -> None:
        self._disk.empty()


class DiskErrorFault(Fault):
    """Writes to the disk fail (a limit on the size of files is set from outside): the node must end, not go on."""

    name = "disk-fails"
    min_duration_s = 1.0

    def plan(self) -> str:
        return f"writes to the disk of {self._pick_victim()} fail"

    async def begin(self) -> None:
        if not hasattr(resource, "prlimit"):
            raise FaultUnavailable("limits of other processes can't be set on this system")
        if self._cluster.processes[self._victim].pid is None:
            raise FaultUnavailable(f"{self._victim} does not run")
        self._limit_files(FILE_BYTES_MAX)

    async def observe(self) -> str | None:
        process = self._cluster.processes[self._victim]
        return None if process.pid is not None else f"{self._victim} ended: {await process.wait_for_exit()}"

    async def end(self) -> None:
        """It is started again, on a disk that works; if it did not end, its limit goes."""
        self._limit_files(None)
        await self._cluster.start(self._victim)

    def _limit_files(self, size: int | None) -> None:
        """None: to what the system allows."""
        if (pid := self._cluster.processes[self._victim].pid) is not None:
            _, hard = resource.prlimit(pid, resource.RLIMIT_FSIZE)
            resource.prlimit(pid, resource.RLIMIT_FSIZE, (hard if size is None else size, hard))


class ClockJumpFault(Fault):
    """A wall clock is suddenly off, and later right again."""

    name = "clock-jump"
    min_duration_s = 2.5

    def plan(self) -> str:
        victim = self._pick_victim()
        self._jump_ms = self._rng.choice(JUMPS_MS)
        return f"clock of {victim} jumps by {self._jump_ms / 1000:+g} s"

    async def begin(self) -> None:
        self._cluster.set_clock_offset(self._victim, self._jump_ms)

    async def observe(self) -> str | None:
        """A peer has measured that the clock is off."""
        for observer in self._cluster.others(self._victim):
            offset_s = await self._cluster.metric(observer, f'kvstore_clock_offset_seconds{{peer="{self._victim}"}}')
            if offset_s is not None and abs(offset_s) > DETECTABLE_OFFSET_S:
                refused = await self._cluster.metric(self._victim, "kvstore_clock_refused")
                return f"{observer} measured {offset_s:+.1f} s" + (f"; {self._victim} stood back" if refused else "")
        return None

    async def end(self) -> None:
        self._cluster.set_clock_offset(self._victim, 0)


class ClockDriftFault(ClockJumpFault):
    """A wall clock runs too fast or too slow, until it is set right."""

    name = "clock-drift"
    _drifting: asyncio.Task[None] | None = None

    def plan(self) -> str:
        victim = self._pick_victim()
        self._sign = self._rng.choice((1, -1))
        return f"clock of {victim} runs {'fast' if self._sign > 0 else 'slow'} by half"

    async def begin(self) -> None:
        self._drifting = asyncio.ensure_future(self._drift())

    async def _drift(self) -> None:
        for offset_ms in range(DRIFT_STEP_MS, DRIFT_MS_MAX, DRIFT_STEP_MS):
            self._cluster.set_clock_offset(self._victim, self._sign * offset_ms)
            await asyncio.sleep(DRIFT_STEP_S)

    async def end(self) -> None:
        if self._drifting is not None:
            self._drifting.cancel()
        await super().end()
