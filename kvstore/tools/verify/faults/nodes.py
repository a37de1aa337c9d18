"""Faults that affect individual nodes: killed, paused and restarted processes, failing disks and wrong clocks."""

import asyncio
import signal

from kvstore.process.platforms import IS_POSIX
from kvstore.tools.local.cluster import ClusterFailed
from kvstore.tools.verify.faults.fault import Fault, FaultUnavailable

if IS_POSIX:  # `verify --endpoints` imports this module on Windows too, but injects no faults
    import resource

READY_TIMEOUT_S = 20.0
"""How long to wait for all nodes to be ready before one node's data directory is erased as a fault.

The wait must outlast a simultaneous clock fault, which can keep a node unready.
"""
FILE_BYTES_MAX = 16 << 10
"""The file size limit that is imposed on a node to simulate a failing disk.

The node's database and log are larger than this from the start, so its next write fails.
"""
SYNC_DELAYS_MS = (50, 100, 250)
"""The delays that a slow disk may add to each sync. They are typical of a throttled network volume."""
JUMPS_MS = (2_000, -2_000, 4_000, 30_000, -30_000, 3_600_000, -3_600_000)
"""The amounts by which an injected fault may make a node's clock jump.

Some are within the allowed clock offset (5 s by default), so the node keeps serving. The others are far beyond it, so
the node must reject requests.
"""
DRIFT_MS_MAX = 4_000
"""A drifting clock stops drifting at this offset, which is below the default allowed offset of 5 s."""
DRIFT_STEP_MS = 50
"""The amount by which a drifting clock's offset grows in each step."""
DRIFT_STEP_S = 0.1
"""How often a node's clock is shifted further to simulate drift.

The resulting drift is 0.5 s per second, about 100,000 times that of a quartz clock.
"""
DETECTABLE_OFFSET_S = 0.3
"""An injected clock fault counts as observed once a peer measures a clock offset above this.

The error of the measurement, which uses heartbeats, is smaller.
"""


class KillFault(Fault):
    """Kills a node with SIGKILL, and later restarts it with its existing data directory."""

    name = "kill"

    def plan(self) -> str:
        return f"kill -9 {self._pick_victim()}"

    async def begin(self) -> None:
        await self._cluster.kill(self._victim)

    async def end(self) -> None:
        await self._cluster.start(self._victim)


class PauseFault(Fault):
    """Freezes a node with SIGSTOP and later resumes it. The node's connections stay open, but it does not respond."""

    name = "pause"
    min_duration_s = 2.5  # Peers do not suspect a node after just one late heartbeat.

    def plan(self) -> str:
        return f"SIGSTOP {self._pick_victim()}"

    async def begin(self) -> None:
        self._cluster.processes[self._victim].send_signal(signal.SIGSTOP)

    async def end(self) -> None:
        self._cluster.processes[self._victim].send_signal(signal.SIGCONT)


class RollingRestartFault(Fault):
    """Restarts all nodes gracefully with SIGTERM, one at a time, and waits for each to be ready before the next."""

    name = "restart"

    def plan(self) -> str:
        self.victims = tuple(self._rng.sample(self._cluster.names, len(self._cluster.names)))
        self._drained: list[str] = []
        return f"rolling restart of {', '.join(self.victims)}"

    async def begin(self) -> None:
        for name in self.victims:
            await self._cluster.terminate(name)
            if self._cluster.processes[name].exit_code == 0:
                self._drained.append(name)
            await self._cluster.start(name)
            await self._cluster.wait_ready([name])

    async def observe(self) -> str | None:
        all_drained = len(self._drained) == len(self.victims)
        return f"{', '.join(self._drained)} shut down cleanly" if all_drained else None


class WipeFault(Fault):
    """Kills a node, erases its data directory and restarts it, so that the node must recover from total state loss."""

    name = "wipe"
    loses_a_disk = True

    def plan(self) -> str:
        if self._cluster.is_on_small_disk(self._pick_victim()):  # Avoid the mounted disk; any other node will do.
            self._set_victim(self._cluster.names[0])
        return f"kill -9 {self._victim} and wipe its data directory"

    async def begin(self) -> None:
        """Wait until all nodes are ready, and then kill the chosen node, erase its data and restart it.

        The wait is needed because a three-node cluster cannot survive data loss on two nodes at once.
        """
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

    async def _incarnation(self) -> str | None:
        return (await self._cluster.member(self._victim, self._victim)).get("incarnation")


class DiskFullFault(Fault):
    """Fills the disk of the cluster's last node, whose data directory is on a small temporary file system."""

    name = "disk-full"
    min_duration_s = 1.5

    def plan(self) -> str:
        return f"the disk of {self._set_victim(self._cluster.names[-1])} is full"

    async def begin(self) -> None:
        if (disk := self._cluster.small_disk) is None:
            raise FaultUnavailable("skipped because no node has a small disk that can be filled")
        self._disk = disk
        self._disk.fill()

    async def observe(self) -> str | None:
        self._disk.fill()  # Fill the disk again, because a node frees space when its disk is full.
        is_full = await self._cluster.metric(self._victim, "kvstore_disk_full")
        return f"{self._victim} was read-only" if is_full else None

    async def end(self) -> None:
        self._disk.empty()


class DiskErrorFault(Fault):
    """Makes a node's disk writes fail by lowering its file size limit. The node is expected to exit."""

    name = "disk-fails"
    min_duration_s = 1.0

    def plan(self) -> str:
        return f"writes to the disk of {self._pick_victim()} fail"

    async def begin(self) -> None:
        if not hasattr(resource, "prlimit"):
            raise FaultUnavailable("skipped because this system cannot set another process's file size limit")
        if self._cluster.processes[self._victim].pid is None:
            raise FaultUnavailable(f"skipped because {self._victim} is not running")
        self._limit_files(FILE_BYTES_MAX)

    async def observe(self) -> str | None:
        process = self._cluster.processes[self._victim]
        return None if process.pid is not None else f"{self._victim} stopped: {await process.wait_for_exit()}"

    async def end(self) -> None:
        """Restart the node if it has exited, or lift its file size limit if it is still running."""
        self._limit_files(None)
        await self._cluster.start(self._victim)

    def _limit_files(self, size: int | None) -> None:
        """Set the targeted node's file size limit to `size` bytes, or to the system's hard limit if `size` is None."""
        if (pid := self._cluster.processes[self._victim].pid) is not None:
            _, hard = resource.prlimit(pid, resource.RLIMIT_FSIZE)
            resource.prlimit(pid, resource.RLIMIT_FSIZE, (hard if size is None else size, hard))


class HungDiskFault(Fault):
    """Blocks a node's disk syncs, as a detached network volume does. The node keeps running and replies to peers."""

    name = "hung-disk"
    min_duration_s = 2.5
    counts_all_clients = True  # The other nodes may keep forwarding writes to this one.

    def plan(self) -> str:
        return f"the disk of {self._pick_victim()} hangs"

    async def begin(self) -> None:
        self._disk = self._cluster.disks[self._victim]
        self._syncs_before = self._disk.hung_syncs
        self._disk.hang()

    async def observe(self) -> str | None:
        return f"{self._victim} was stuck in a disk sync" if self._disk.hung_syncs > self._syncs_before else None

    async def end(self) -> None:
        self._disk.resume()


class SlowDiskFault(Fault):
    """Delays each of a node's disk syncs."""

    name = "slow-disk"
    min_duration_s = 1.5
    counts_all_clients = True

    def plan(self) -> str:
        victim = self._pick_victim()
        self._delay_ms = self._rng.choice(SYNC_DELAYS_MS)
        return f"the disk of {victim} takes {self._delay_ms} ms longer to sync"

    async def begin(self) -> None:
        self._disk = self._cluster.disks[self._victim]
        self._syncs_before = self._disk.slow_syncs
        self._disk.slow(self._delay_ms / 1000)

    async def observe(self) -> str | None:
        count = self._disk.slow_syncs - self._syncs_before
        return f"{count} of the disk syncs of {self._victim} had to wait" if count else None

    async def end(self) -> None:
        self._disk.slow(0)


class ClockJumpFault(Fault):
    """Makes a node's wall clock jump forward or backward, and later corrects it."""

    name = "clock-jump"
    min_duration_s = 2.5

    def plan(self) -> str:
        victim = self._pick_victim()
        self._jump_ms = self._rng.choice(JUMPS_MS)
        return f"clock of {victim} jumps by {self._jump_ms / 1000:+g} s"

    async def begin(self) -> None:
        self._cluster.set_clock_offset(self._victim, self._jump_ms)

    async def observe(self) -> str | None:
        """Describe the clock offset that a peer has measured for the targeted node, or return None if there is none."""
        for observer in self._cluster.others(self._victim):
            offset_s = await self._cluster.metric(observer, f'kvstore_clock_offset_seconds{{peer="{self._victim}"}}')
            if offset_s is not None and abs(offset_s) > DETECTABLE_OFFSET_S:
                refused = await self._cluster.metric(self._victim, "kvstore_clock_refused")
                reaction = f"; {self._victim} marked itself unhealthy" if refused else ""
                return f"{observer} measured a clock offset of {offset_s:+.1f} s{reaction}"
        return None

    async def end(self) -> None:
        self._cluster.set_clock_offset(self._victim, 0)


class ClockDriftFault(ClockJumpFault):
    """Makes a node's wall clock run too fast or too slow, and later corrects it."""

    name = "clock-drift"

    def plan(self) -> str:
        victim = self._pick_victim()
        self._sign = self._rng.choice((1, -1))
        return f"clock of {victim} runs 50 % too {'fast' if self._sign > 0 else 'slow'}"

    async def begin(self) -> None:
        self._drifting = asyncio.ensure_future(self._drift())

    async def _drift(self) -> None:
        for offset_ms in range(DRIFT_STEP_MS, DRIFT_MS_MAX, DRIFT_STEP_MS):
            self._cluster.set_clock_offset(self._victim, self._sign * offset_ms)
            await asyncio.sleep(DRIFT_STEP_S)

    async def end(self) -> None:
        self._drifting.cancel()
        await super().end()
