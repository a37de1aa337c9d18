"""Monitors the disk. A node that cannot write to its disk rejects writes, and resumes by itself when it can.

A replica that cannot write cannot take part in Paxos, but it can still serve reads. The node therefore becomes
read-only while a reserve of disk space is still free. The reserve is for deletes and lock operations
(protocol/disk_full.py), and for the node's own metadata: the upper bound of its ballots, its known peers and its GC
watermarks. Other writes go through the other replicas in the meantime. The space that deletes free is returned to the
file system at once, so deleting keys is a way out of a full disk.
"""

import asyncio
from functools import partial

import structlog

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.membership.health import READ_BLOCKING_FLAGS, HealthFlag
from kvstore.cluster.membership.sickness import Sickness
from kvstore.cluster.monitors.disk_advice import advise, describe_shortage
from kvstore.cluster.runtime.tasks import call_safely
from kvstore.storage.disk_usage import DiskUsage
from kvstore.storage.engine import CommitFailed, OutOfDiskSpace, StorageError, WriteLocked

INTERVAL_S = 0.25
"""The time between two checks of the disk."""
NEARLY_FULL_FACTOR = 8
"""The disk counts as nearly full when its free space is less than this multiple of the required minimum free space."""
NEARLY_FULL_INTERVAL_S = 0.01
"""The time between two checks of a nearly full disk.

It is short, because everything written between two checks must fit into the disk space that is kept in reserve.
"""
URGENT_STEP_BYTES = 256 << 10
"""How much unused database space is returned to the file system at a time when the disk is full.

The amount is small, because deletes have to wait for it.
"""
RESERVE_BYTES = 64 << 20
"""The default reserve of free disk space. It covers the write-ahead log and some seconds of writes to a fast disk."""
RESERVE_FRACTION_MAX = 0.05
"""The largest fraction of a disk that a node keeps free as a reserve. This limit matters on small disks."""
RESUME_FACTOR = 1.25
"""A node with a full disk accepts writes again when this multiple of its minimum free space is free.

The margin keeps a node at the limit from switching back and forth.
"""
GRACE_PERIOD_S = 2.0
"""For this long after a node has become read-only, its replica still stores the writes that are already running.

A write whose accept is refused can only time out with an unknown outcome. The period covers the heartbeat that tells
the other coordinators, and both Paxos phases of a write that they began just before it.
"""
KEPT_FRACTION = 0.25
"""The fraction of the reserve that running writes must leave free for deletes (replica/space_budget.py)."""
RECLAIM_AFTER_FULL_S = 60.0
"""For this long after a disk was full, freed space is still returned at once, because more is probably being freed."""
USAGE_INTERVAL_S = 1.0
"""The shortest time between two measurements of the data directory, which take several system calls."""

STEP_BYTES = 1 << 20
"""How much unused database space is returned to the file system at a time: 256 pages, which take a few milliseconds."""
PAUSE_S = 0.25
"""The pause between two background steps that return space to the file system, which leaves time for writes."""
DELAYS_MAX = 6
"""The most delays that a SpaceReclaimer waits in a row, so that space is returned even if rows are deleted constantly.
"""
SPARE_SHARE = 0.25
"""While rows are deleted constantly, this share of the database may stay unused.

A queue needs that space again within seconds. Returning it would move the newest pages, and hold up the writes.
"""
LARGE_WAL_BYTES = 96 << 20
"""A write-ahead log of this size means that a long read transaction holds it open. Normally it is emptied much earlier.
"""
LARGE_WAL_CHECKS = 12
"""The number of checks in a row that must find a large write-ahead log before a warning is logged.

A single large commit also makes the log large for a moment.
"""

LOCKED = (
    "Database locked: another program holds a write lock on this node's database, for example a transaction in a "
    "sqlite3 shell or in DB Browser. The node serves reads, and resumes writes as soon as the lock is released"
)
HUNG = (
    "Disk hung: a commit to this node's disk does not finish. The node serves reads, and resumes writes when the disk "
    "responds again. Check the disk and the kernel log"
)
log = structlog.get_logger()


def reserve_for(total_bytes: int, reserve_bytes: int = RESERVE_BYTES) -> int:
    """Return how much space a node keeps free on a disk of the given size."""
    return min(reserve_bytes, int(total_bytes * RESERVE_FRACTION_MAX))


class DiskMonitor:
    """Sets and clears this node's READ_ONLY and STUCK health flags according to the state of its disk."""

    def __init__(self, services: NodeServices, reserve_bytes: int) -> None:
        self._services = services
        self._engine = services.engine
        self._commits = services.commits
        self._health = services.health
        self._space = services.replica.space
        self._peer_health = services.context.peer_health
        self._reclaimer = SpaceReclaimer(services, NEARLY_FULL_INTERVAL_S, URGENT_STEP_BYTES)
        self._is_nearly_full = False
        self._reclaim_until_s = float("-inf")
        self._grace_until_s = float("-inf")
        self.reserve_bytes = reserve_bytes
        """The node becomes read-only below this much free space, or below 5% of the disk if that is less."""
        self._logged_error = ""
        self._large_wal_checks = 0
        self._committed = 0
        self.free_bytes = 0
        """The free disk space at the last check."""
        self._now_s = services.context.clock.monotonic_s
        self._measured_s: float | None = None
        self.usage = DiskUsage()
        """The files in the data directory. This is kept up to date only while the disk is full or files are set aside.
        """

    @property
    def is_read_only(self) -> bool:
        """Return True if this node is read-only because its disk is full."""
        return self._health.reason_for(HealthFlag.READ_ONLY) is not None

    async def run(self) -> None:
        """Check the disk periodically until cancelled."""
        while True:
            call_safely(self.check)
            await asyncio.sleep(NEARLY_FULL_INTERVAL_S if self._is_nearly_full else INTERVAL_S)

    def check(self) -> None:
        """Check for blocked commits, a large write-ahead log and low disk space, and update the health flags."""
        self.check_commits()
        self._check_wal()
        self._check_free_space()
        if self._measured_s is None or self.usage.set_aside:  # Files are set aside only before the node starts.
            self._measure_usage()

    def _measure_usage(self) -> None:
        if self._measured_s is None or self._now_s() >= self._measured_s + USAGE_INTERVAL_S:
            self._measured_s = self._now_s()
            self.usage = self._engine.disk_usage()

    def check_commits(self) -> None:
        held_up_by = self._commits.blocked_by
        was_stuck = self._health.reason_for(HealthFlag.STUCK) is not None
        if held_up_by is None and self._peer_health.own_sickness is Sickness.HUNG_DISK:
            self._health.set_flag(HealthFlag.STUCK, HUNG)
            return
        if held_up_by is None:
            if was_stuck:
                self._health.clear_flag(HealthFlag.STUCK)
                log.warning("the database can be written again")
            return
        # For a full disk, _check_free_space() replaces the reason with one that has the amounts and the advice.
        self._health.set_flag(HealthFlag.STUCK, LOCKED if isinstance(held_up_by, WriteLocked) else str(held_up_by))
        if not was_stuck:
            log.error("cannot write to the database; this node is read-only", error=str(held_up_by))

    def _check_wal(self) -> None:
        size = self._engine.log_bytes()
        checks = self._large_wal_checks
        is_large = size > (LARGE_WAL_BYTES // 2 if checks else LARGE_WAL_BYTES)
        self._large_wal_checks = checks + 1 if is_large else 0
        if self._large_wal_checks == LARGE_WAL_CHECKS:
            log.warning(
                "large write-ahead log: another program reads the database in one long transaction (a backup, a "
                "sqlite3 shell, DB Browser), and the log grows until that transaction ends",
                log_bytes=size,
            )
        elif checks >= LARGE_WAL_CHECKS and not is_large:
            log.info("the write-ahead log has been emptied", log_bytes=size)
        if is_large and self._committed == self._commits.committed:
            # The next commit would empty the log, but the node is idle.
            self._reclaimer.start()
        self._committed = self._commits.committed

    def _check_free_space(self) -> None:
        self._health.finishes_running_writes = False
        try:
            self.free_bytes, total = self._engine.free_bytes()
        except OSError as error:
            self._space.update(float("inf"))
            if (message := f"cannot determine the free disk space: {error}") != self._logged_error:
                self._logged_error = message
                log.error(message)
            return
        reserve = reserve_for(total, self.reserve_bytes)
        self._space.kept_bytes = reserve * KEPT_FRACTION
        self._space.update(self.free_bytes if reserve else float("inf"))  # A reserve of 0 asks to use every byte.
        if self._space.was_exhausted:
            self._space.was_exhausted = False
            self._reclaim_until_s = self._now_s() + RECLAIM_AFTER_FULL_S
        needed = reserve * RESUME_FACTOR if self.is_read_only else reserve
        self._is_nearly_full = self.free_bytes < reserve * NEARLY_FULL_FACTOR
        is_out_of_space = isinstance(self._commits.blocked_by, OutOfDiskSpace)
        if self.free_bytes >= needed and not is_out_of_space:
            if self.is_read_only:
                self._health.clear_flag(HealthFlag.READ_ONLY)
                log.warning("disk space is available again; this node accepts writes", free_bytes=self.free_bytes)
            if self._now_s() < self._reclaim_until_s:
                self._reclaimer.start()
            self._logged_error = ""
            return
        self._reclaim_until_s = self._now_s() + RECLAIM_AFTER_FULL_S
        self._reclaimer.start()
        was_read_only = self.is_read_only
        if not was_read_only:
            self._grace_until_s = self._now_s() + GRACE_PERIOD_S
            self._measured_s = None  # The last measurement is from before the disk filled.
        self._health.finishes_running_writes = self._now_s() < self._grace_until_s
        reason = self._describe_full_disk(total, reserve * RESUME_FACTOR)
        self._health.set_flag(HealthFlag.READ_ONLY, reason)
        if is_out_of_space:
            self._health.set_flag(HealthFlag.STUCK, reason)
        if not was_read_only:
            event = "disk full: this node is read-only until space is freed"
            log.error(event, free_bytes=self.free_bytes, reserve_bytes=reserve, reason=reason)

    def _describe_full_disk(self, total_bytes: int, resume_bytes: float) -> str:
        self._measure_usage()
        can_delete = not self._health.flags & (HealthFlag.RECOVERING | HealthFlag.STUCK)
        advice = advise(
            self.usage,
            used_bytes=total_bytes - self.free_bytes,
            missing_bytes=resume_bytes - self.free_bytes,
            can_delete=can_delete,
            is_log_held=self._large_wal_checks >= LARGE_WAL_CHECKS,
        )
        advice += self._services.absent_members_advice()
        serves = " It serves reads and deletes." if can_delete and not self._health.flags & READ_BLOCKING_FLAGS else ""
        return f"{describe_shortage(self.free_bytes, resume_bytes)}.{serves} {advice}. No restart is needed"


class SpaceReclaimer:
    """Returns the space of deleted rows to the file system in small steps, using at most one background task.

    Each step runs on the database's write connection between two transactions. Writes wait for it, so it must be short.
    """

    def __init__(
        self, services: NodeServices, pause_s: float = PAUSE_S, step_bytes: int = STEP_BYTES, delay_s: float = 0.0
    ) -> None:
        """A pass waits until start() has not been called for `delay_s`, so that new rows can reuse the space first."""
        self._delay_s = delay_s
        self._services = services
        self._pause_s = pause_s
        self._step_bytes = step_bytes
        self._task: asyncio.Task[None] | None = None
        self._is_requested = False
        self._has_failed = False

    def start(self) -> None:
        """Start reclaiming disk space, or schedule another pass if one is running. Call this after deleting rows."""
        self._is_requested = True
        self._task = self._services.tasks.keep_running(self._task, self._run, "reclaim disk space")

    async def _run(self) -> None:
        """Reclaim space until none is left. If the disk is too full even for that, give up until the next start()."""
        try:
            while self._is_requested:
                has_paused = await self._wait_until_deletions_pause()
                step = partial(self._services.engine.reclaim, self._step_bytes, 0.0 if has_paused else SPARE_SHARE)
                is_any_left = True
                while is_any_left:
                    await asyncio.sleep(self._pause_s)
                    is_any_left = await self._services.commits.run_exclusive(step) > 0
                    self._has_failed = False
        except CommitFailed:
            raise
        except StorageError as error:
            if not self._has_failed:  # Log only once, because the monitor keeps retrying while the disk is full.
                log.warning("cannot return the space of purged rows to the file system", error=str(error))
            self._has_failed = True
            await asyncio.sleep(PAUSE_S)

    async def _wait_until_deletions_pause(self) -> bool:
        """Return False if there is no pause within DELAYS_MAX delays. Another pass then stays requested."""
        for _ in range(DELAYS_MAX):
            self._is_requested = False
            if self._delay_s:
                await asyncio.sleep(self._delay_s)
            if not self._is_requested:
                return True
        return False
