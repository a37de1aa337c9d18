"""Schedules and runs the transactions that copy the state journal to the records table.

During a flush, every transaction copies some rows (state_journal.py chooses them). A busy node therefore completes a
flush as part of its ordinary writes. This module commits empty batches in the two cases where that is not enough: a
query needs the rows now, or no more writes arrive.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable

from kvstore.storage.engine import StorageBatch, StorageError
from kvstore.storage.sqlite.journals.state_journal import StateJournal

FLUSH_AFTER_S = 4.0
"""The journal is flushed after this long without a new entry, so that a restart has little to replay.

A busy node does not flush on a timer, because that would write rows more often than necessary.
"""
BULK_KEYS = 8_192
"""A journal with at least this many keys is treated as the result of a bulk load."""
FLUSH_AFTER_BULK_S = 0.25
"""A journal with at least BULK_KEYS keys is flushed after this long without a new entry.

The work that a bulk load leaves behind then does not slow down the listings and writes that follow it.
"""
IDLE_S = 0.02
"""A background flush commits transactions of its own only if nothing else was committed for this long."""
Commit = Callable[[StorageBatch], Awaitable[None]]


class JournalFlusher:
    """Flushes a state journal on demand, and in the background when no new entries arrive."""

    def __init__(self, journal: StateJournal, commit: Commit, commit_sequence: Callable[[], int]) -> None:
        """Create a flusher that has no flush scheduled yet.

        Args:
            journal: The journal to flush.
            commit: Commits a batch as one transaction.
            commit_sequence: Returns the sequence number of the engine's last commit.
        """
        self.journal = journal
        self._commit = commit
        self._commit_sequence = commit_sequence
        self._turn = asyncio.Lock()
        """Lets only one of the tasks that need a flush queue a transaction at a time."""
        self.timer: asyncio.TimerHandle | None = None
        """The timer of the background flush, or None if the caller must start it for the next journal entry."""
        self.last_entry_s = 0.0
        """The event loop's time of the latest journal entry. Raising it postpones the background flush."""
        self._task: asyncio.Task[None] | None = None
        self._is_stopped = False

    async def flush(self, is_needed: Callable[[], bool] = lambda: True, *, commit: Commit | None = None) -> None:
        """Flush the states that are in the journal now, but stop as soon as `is_needed()` returns False.

        An engine that is closing rejects ordinary commits, so it passes another `commit` function for its last flush.
        """
        journal = self.journal
        last = journal.last
        journal.note_table_read()
        while journal.flushed_up_to < last and is_needed():
            journal.request_flush()
            if not journal.is_flushing:
                return
            async with self._turn:
                if journal.is_flushing and journal.flushed_up_to < last:
                    await (commit or self._commit)(StorageBatch())

    async def flush_gradually(self, within_s: float) -> None:
        """Flush the states that are in the journal now, for a caller that can wait.

        On a busy node, flush() would delay every write until it is done. This method first lets those writes copy the
        rows, a few at a time. After `within_s` it commits transactions of its own at full speed.
        """
        journal = self.journal
        last = journal.last
        now_s = asyncio.get_running_loop().time
        deadline_s = now_s() + within_s
        while journal.flushed_up_to < last and now_s() < deadline_s and not journal.is_write_blocked:
            journal.request_flush()
            await self._flush_while_idle()
        await self.flush(lambda: journal.flushed_up_to < last)

    def start_idle_timer(self) -> None:
        """Start the timer that flushes the journal once `last_entry_s` has not changed for a while."""
        if not self._is_stopped:
            loop = asyncio.get_running_loop()
            self.last_entry_s = loop.time()
            self.timer = loop.call_at(self._due_s, self._flush_if_idle, self._due_s)

    def stop(self) -> None:
        """Start no more background flushes. A flush that is already running ends when its next commit is rejected."""
        self._is_stopped = True
        if self.timer is not None:
            self.timer.cancel()

    @property
    def _due_s(self) -> float:
        after_s = FLUSH_AFTER_BULK_S if len(self.journal) >= BULK_KEYS else FLUSH_AFTER_S
        return self.last_entry_s + after_s * self.journal.jitter

    def _flush_if_idle(self, due_s: float) -> None:
        loop = asyncio.get_running_loop()
        if self._due_s > due_s:
            self.timer = loop.call_at(self._due_s, self._flush_if_idle, self._due_s)
        else:
            self.timer = None
            self._task = loop.create_task(self._flush_in_background())

    async def _flush_in_background(self) -> None:
        """Copy journalled writes to the records table a few rows at a time, as part of ordinary write transactions.

        If no writes arrive, this task commits empty batches to make progress. On a full disk it stops, and the
        remaining states stay in the journal.
        """
        self.journal.request_flush()
        with contextlib.suppress(StorageError):
            while self.journal.is_flushing:
                await self._flush_while_idle()

    async def _flush_while_idle(self) -> None:
        """Wait briefly. If nothing was committed meanwhile, continue the current flush until something else is."""
        idle_at = self._commit_sequence()
        await asyncio.sleep(IDLE_S)
        while self.journal.is_flushing and self._commit_sequence() == idle_at:
            await self._commit(StorageBatch())
            idle_at += 1
