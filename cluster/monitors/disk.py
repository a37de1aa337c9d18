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
from kvstore.cluster.runtime.tasks import Tasks, safely
from kvstore.storage.engine import CommitFailed, OutOfDiskSpace, StorageEngine, StorageError, WriteLocked
from kvstore.storage.group_commit import GroupCommit

INTERVAL_S = 0.25
"""Between two looks."""
NEARLY_FULL = 8
NEARLY_FULL_INTERVAL_S = 0.01
"""With less free than so many times the reserve, it looks as often as that: what is written between two looks has to
fit the reserve."""
RECLAIMED_BYTES = 256 << 10
"""Given back at a time, without a pause between: deletions wait meanwhile."""
RESERVE_BYTES = 64 << 20
"""Unless it is set: the log of the database, and some seconds of a fast disk."""
SHARE_MAX = 0.05
"""Of a small disk the reserve takes no more than this."""
ENOUGH = 1.25
"""Times the reserve must be free before writes are taken again, so that a disk at the edge does not flap."""

STEP_BYTES = 1 << 20
PAUSE_S = 0.25
"""Given back at a time where there is no hurry, 256 pages, which take some milliseconds; and the pause after it."""
LOG_BYTES_LONG = 96 << 20
"""A log as long as this is held open by somebody who reads for a long time: without that it is emptied much earlier."""
LONG_LOOKS = 12
"""The log must be long at so many looks in a row before that is reported: one large commit also makes it long."""

LOCKED = (
    "another program holds a write lock on the database of this node (a transaction in a sqlite3 shell or in DB "
    "Browser, say). It answers reads; once that program lets go, it takes writes by itself"
)
log = structlog.get_logger()


class DiskWatch:
    """Bars and clears this node's writes by the room on its disk."""

    def __init__(
        self, engine: StorageEngine, commits: GroupCommit, fitness: NodeHealth, tasks: Tasks, reserve_bytes: int
    ) -> None:
        self._engine = engine
        self._commits = commits
        self._fitness = fitness
        self._reclaiming = Reclaiming(engine, commits, tasks, NEARLY_FULL_INTERVAL_S, RECLAIMED_BYTES)
        self._is_nearly_full = False
        self.reserve_bytes = reserve_bytes
        """Below so much free room, or a twentieth of the disk if that is less, no writes are taken."""
        self._said = ""
        self._is_log_long = False
        self._long_looks = 0
        self._committed = 0
        self.free_bytes = 0
        """As they were at the last look."""

    @property
    def is_read_only(self) -> bool:
        """Whether there is too little room."""
        return bool(self._fitness.bars & HealthFlag.READ_ONLY)

    async def run(self) -> None:
        """Looks, for ever."""
        while True:
            safely(self.look)
            await asyncio.sleep(NEARLY_FULL_INTERVAL_S if self._is_nearly_full else INTERVAL_S)

    def look(self) -> None:
        """Bars this node's writes, or clears them."""
        self._look_at_commits()
        self._look_at_log()
        self._look_at_room()

    def _look_at_commits(self) -> None:
        held_up_by = self._commits.blocked_by
        was_stuck = bool(self._fitness.bars & HealthFlag.STUCK)
        if held_up_by is None:
            if was_stuck:
                self._fitness.clear(HealthFlag.STUCK)
                log.warning("the database can be written again")
        elif not was_stuck:
            self._fitness.bar(
                HealthFlag.STUCK, LOCKED if isinstance(held_up_by, WriteLocked) else "not even a deletion fits"
            )
            log.error("nothing can be written to the database just now; this node is read-only", error=str(held_up_by))

    def _look_at_log(self) -> None:
        size = self._engine.log_bytes()
        was_long = self._is_log_long
        self._is_log_long = size > (LOG_BYTES_LONG // 2 if was_long else LOG_BYTES_LONG)
        looks = self._long_looks
        self._long_looks = self._long_looks + 1 if self._is_log_long else 0
        if self._long_looks == LONG_LOOKS:
            log.warning(
                "another program reads the database in one long transaction (a backup, a sqlite3 shell, DB Browser); "
                "the write-ahead log grows until that ends",
                log_bytes=size,
            )
        elif looks >= LONG_LOOKS and not self._is_log_long:
            log.info("the write-ahead log has been emptied", log_bytes=size)
        committed = self._committed
        self._committed = self._commits.committed
        if self._is_log_long and committed == self._committed:  # the next write would do it, but nobody writes
            self._reclaiming.begin()

    def _look_at_room(self) -> None:
        try:
            self.free_bytes, total = self._engine.free_bytes()
        except OSError as error:
            self._say(f"the disk does not tell how much room it has: {error}")
            return
        reserve = min(self.reserve_bytes, int(total * SHARE_MAX))
        needed = reserve * ENOUGH if self.is_read_only else reserve
        self._is_nearly_full = self.free_bytes < reserve * NEARLY_FULL
        if self.free_bytes >= needed and not isinstance(self._commits.blocked_by, OutOfDiskSpace):
            if self.is_read_only:
                self._fitness.clear(HealthFlag.READ_ONLY)
                log.warning("there is room on the disk again; this node takes writes", free_bytes=self.free_bytes)
            self._said = ""
            return
        self._reclaiming.begin()
        was_read_only = self.is_read_only
        self._fitness.bar(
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

    def _say(self, fault: str) -> None:
        if fault != self._said:
            self._said = fault
            log.error(fault)


def _mebibytes(count: int) -> str:
    return f"{count / (1 << 20):.1f} MiB"


class Reclaiming:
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
        self._is_wanted = self._is_refused = False

    def begin(self) -> None:
        """Rows have gone."""
        self._is_wanted = True
        self._task = self._tasks.keep_running(self._task, self._run, "reclaim room")

    async def _run(self) -> None:
        """Until nothing is left to give back; a disk that is too full for it is left to the next purge."""
        try:
            while self._is_wanted:
                self._is_wanted = False
                is_any_left = True
                while is_any_left:
                    await asyncio.sleep(self._pause_s)
                    is_any_left = await self._commits.run_exclusive(partial(self._engine.reclaim, self._step_bytes)) > 0
                    self._is_refused = False
        except CommitFailed:
            raise
        except StorageError as error:
            if not self._is_refused:  # whoever watches a full disk asks again and again
                log.warning("room that purged rows left behind can't be given back now", error=str(error))
            self._is_refused = True
            await asyncio.sleep(PAUSE_S)
