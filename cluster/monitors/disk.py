"""The watch over the disk: a node that can't write to it takes no writes, and takes them again once it can.

A replica that can't write can't promise either, but it can still say what it holds. So it goes read-only while there
is some room left: deletions and the steps of locks (protocol/room.py), and the node's own small writes (its clock's
ceiling, what it remembers of its peers, what is forgotten) go on out of that reserve. Other writes go through the other
replicas meanwhile. What deletions leave behind is given back to the file system at once, so that they are the way out.
"""

from __future__ import annotations

import asyncio
from functools import partial

import structlog

from kvstore.cluster.membership.health import HealthFlag, NodeHealth
from kvstore.cluster.runtime.tasks import Tasks, call_safely
from kvstore.storage.engine import CommitFailed, OutOfDiskSpace, StorageEngine, StorageError, WriteLocked
from kvstore.storage.group_commit import GroupCommit

INTERVAL_S = 0.25
"""Between two looks."""
NEARLY_FULL_FACTOR = 8
NEARLY_FULL_INTERVAL_S = 0.01
"""With less free than so many times the reserve, it looks as often as that: what is written between two looks has to
fit the reserve."""
URGENT_STEP_BYTES = 256 << 10
"""Given back at a time, without a pause between: deletions wait meanwhile."""
RESERVE_BYTES = 64 << 20
"""Unless it is set: the log of the database, and some seconds of a fast disk."""
RESERVE_FRACTION_MAX = 0.05
"""Of a small disk the reserve takes no more than this."""
RESUME_FACTOR = 1.25
"""Times the reserve must be free before writes are taken again, so that a disk at the edge does not flap."""

STEP_BYTES = 1 << 20
PAUSE_S = 0.25
"""Given back at a time where there is no hurry, 256 pages, which take some milliseconds; and the pause after it."""
LARGE_WAL_BYTES = 96 << 20
"""A log as long as this is held open by somebody who reads for a long time: without that it is emptied much earlier."""
LARGE_WAL_CHECKS = 12
"""The log must be long at so many looks in a row before that is reported: one large commit also makes it long."""

LOCKED = (
    "another program holds a write lock on the database of this node (a transaction in a sqlite3 shell or in DB "
    "Browser, say). It answers reads; once that program lets go, it takes writes by itself"
)
log = structlog.get_logger()


class DiskMonitor:
    """Bars and clears this node's writes by the room on its disk."""

    def __init__(
        self, engine: StorageEngine, commits: GroupCommit, health: NodeHealth, tasks: Tasks, reserve_bytes: int
    ) -> None:
        self._engine = engine
        self._commits = commits
        self._health = health
        self._reclaimer = SpaceReclaimer(engine, commits, tasks, NEARLY_FULL_INTERVAL_S, URGENT_STEP_BYTES)
        self._is_nearly_full = False
        self.reserve_bytes = reserve_bytes
        """Below so much free room, or a twentieth of the disk if that is less, no writes are taken."""
        self._logged_error = ""
        self._is_wal_large = False
        self._large_wal_checks = 0
        self._committed = 0
        self.free_bytes = 0
        """As they were at the last look."""

    @property
    def is_read_only(self) -> bool:
        """Whether there is too little room."""
        return bool(self._health.flags & HealthFlag.READ_ONLY)

    async def run(self) -> None:
        """Looks, for ever."""
        while True:
            call_safely(self.check)
            await asyncio.sleep(NEARLY_FULL_INTERVAL_S if self._is_nearly_full else INTERVAL_S)

    def check(self) -> None:
        """Bars this node's writes, or clears them."""
        self._check_commits()
        self._check_wal()
        self._check_free_space()

    def _check_commits(self) -> None:
        held_up_by = self._commits.blocked_by
        was_stuck = bool(self._health.flags & HealthFlag.STUCK)
        if held_up_by is None:
            if was_stuck:
                self._health.clear_flag(HealthFlag.STUCK)
                log.warning("the database can be written again")
        elif not was_stuck:
            self._health.set_flag(
                HealthFlag.STUCK, LOCKED if isinstance(held_up_by, WriteLocked) else "not even a deletion fits"
            )
            log.error("nothing can be written to the database just now; this node is read-only", error=str(held_up_by))

    def _check_wal(self) -> None:
        size = self._engine.log_bytes()
        was_large = self._is_wal_large
        self._is_wal_large = size > (LARGE_WAL_BYTES // 2 if was_large else LARGE_WAL_BYTES)
        checks = self._large_wal_checks
        self._large_wal_checks = self._large_wal_checks + 1 if self._is_wal_large else 0
        if self._large_wal_checks == LARGE_WAL_CHECKS:
            log.warning(
                "another program reads the database in one long transaction (a backup, a sqlite3 shell, DB Browser); "
                "the write-ahead log grows until that ends",
                log_bytes=size,
            )
        elif checks >= LARGE_WAL_CHECKS and not self._is_wal_large:
            log.info("the write-ahead log has been emptied", log_bytes=size)
        committed = self._committed
        self._committed = self._commits.committed
        if self._is_wal_large and committed == self._committed:  # the next write would do it, but nobody writes
            self._reclaimer.start()

    def _check_free_space(self) -> None:
        try:
            self.free_bytes, total = self._engine.free_bytes()
        except OSError as error:
            self._log_once(f"the disk does not tell how much room it has: {error}")
            return
        reserve = min(self.reserve_bytes, int(total * RESERVE_FRACTION_MAX))
        needed = reserve * RESUME_FACTOR if self.is_read_only else reserve
        self._is_nearly_full = self.free_bytes < reserve * NEARLY_FULL_FACTOR
        if self.free_bytes >= needed and not isinstance(self._commits.blocked_by, OutOfDiskSpace):
            if self.is_read_only:
                self._health.clear_flag(HealthFlag.READ_ONLY)
                log.warning("there is room on the disk again; this node takes writes", free_bytes=self.free_bytes)
            self._logged_error = ""
            return
        self._reclaimer.start()
        was_read_only = self.is_read_only
        self._health.set_flag(
            HealthFlag.READ_ONLY,
            f"the disk of this node is full: {_mebibytes(self.free_bytes)} are free, and it keeps "
            f"{_mebibytes(reserve)} for itself. It answers reads and takes deletions, and no other writes; delete "
            "something or make room, and it goes on by itself",
        )
        if not was_read_only:
            log.error(
                "the disk is full: this node is read-only until there is room",
                free_bytes=self.free_bytes,
                reserve_bytes=reserve,
            )

    def _log_once(self, message: str) -> None:
        if message != self._logged_error:
            self._logged_error = message
            log.error(message)


def _mebibytes(count: int) -> str:
    return f"{count / (1 << 20):.1f} MiB"


class SpaceReclaimer:
    """Gives the room that deleted rows leave behind back to the file system, a little at a time; at most one task.

    It goes through the writer, between two transactions, so a step must be short: a write that comes meanwhile waits.
    """

    def __init__(
        self,
        engine: StorageEngine,
        commits: GroupCommit,
        tasks: Tasks,
        pause_s: float = PAUSE_S,
        step_bytes: int = STEP_BYTES,
    ) -> None:
        self._engine = engine
        self._commits = commits
        self._tasks = tasks
        self._pause_s = pause_s
        self._step_bytes = step_bytes
        self._task: asyncio.Task[None] | None = None
        self._is_requested = self._has_failed = False

    def start(self) -> None:
        """Rows have gone."""
        self._is_requested = True
        self._task = self._tasks.keep_running(self._task, self._run, "reclaim room")

    async def _run(self) -> None:
        """Until nothing is left to give back; a disk that is too full for it is left to the next purge."""
        try:
            while self._is_requested:
                self._is_requested = False
                is_any_left = True
                while is_any_left:
                    await asyncio.sleep(self._pause_s)
                    is_any_left = await self._commits.run_exclusive(partial(self._engine.reclaim, self._step_bytes)) > 0
                    self._has_failed = False
        except CommitFailed:
            raise
        except StorageError as error:
            if not self._has_failed:  # whoever watches a full disk asks again and again
                log.warning("room that purged rows left behind can't be given back now", error=str(error))
            self._has_failed = True
            await asyncio.sleep(PAUSE_S)
