"""GroupCommit: the event loop's side of the writer. Whatever arrives while a transaction is under way shares the next.

One fsync then pays for all the requests that wait. A caller puts its rows, keeps the number of the batch they are in,
and asks to be called when it is durable.

The disk's pace gathers them, and under load the loop's: as long as each of its turns brings more rows, the transaction
waits for another one. Where all who wait wait for this transaction, the next turn brings none, and it begins. So there
is no delay to set, as in databases that wait for company (PostgreSQL's commit_delay), and none for a single client.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import Any, TypeVar

from kvstore.storage.engine import CommitFailed, RetryableWriteError, StorageBatch, StorageEngine, StorageError
from kvstore.storage.record import Hint, Record, ReplicaState

RETRY_S = 0.25
"""Pause before a transaction is tried again that found no room, or that another program held up."""
GATHER_S_MAX = 0.016
"""How long rows wait for more of their kind, on a loop that is busy all that time."""
GATHER_ROWS_MAX = 256
"""What is as large has company enough."""
QUIET_ROWS_MAX = 3
"""While transactions are this small, few clients are writing, and a transaction starts without waiting for more."""
_NO_BATCH = StorageBatch()
Result = TypeVar("Result")


class GroupCommit:
    """Gathers writes into batches 1, 2, 3, ... and commits one after another. Lives on one event loop.

    When a commit fails, on_failure is called once, and nothing that waits is ever told that it is durable: what
    was in flight may or may not be on disk, and the process has to end.
    """

    def __init__(self, engine: StorageEngine, on_failure: Callable[[BaseException], None]) -> None:
        self._engine = engine
        self._on_failure = on_failure
        self.committed = 0
        """The number of the last batch that is durable."""
        self.blocked_by: RetryableWriteError | None = None
        """Why the batch under way waits: for room on the disk, or for another program."""
        self.open_batch = 1
        """The ticket of whatever is put now."""
        self.commit_timer: AbstractContextManager[None] = nullcontext()
        """Entered for as long as each commit takes."""
        self._pending = StorageBatch()
        self._in_flight = _NO_BATCH
        self._callbacks: dict[int, list[Callable[[], None]]] = {}
        self._waiting: set[asyncio.Future[None]] = set()
        self._idle: asyncio.Future[None] | None = None
        self._exclusive_jobs: deque[tuple[Callable[[], Awaitable[Any]], asyncio.Future[Any]]] = deque()
        self._stopping = False
        self._failure: BaseException | None = None
        self._writer: asyncio.Task[None] | None = None

    @property
    def backlog(self) -> int:
        """Rows that are not durable yet: those gathered and those under way."""
        return _size(self._pending) + _size(self._in_flight)

    def put(self, key: bytes, state: ReplicaState) -> int:
        """Writes this state of the key, in place of any it was given before; the ticket of its batch."""
        self._pending.states[key] = state
        if self._pending.drop:
            self._pending.drop.discard(key)
        if self._idle is not None:
            self._wake()
        return self.open_batch

    def put_all(self, states: Mapping[bytes, ReplicaState], leaves: Mapping[int, int]) -> int:
        """put() and set_leaf() for many keys at once; the ticket of their batch."""
        pending = self._pending
        pending.states.update(states)
        pending.leaves.update(leaves)
        if pending.drop:
            pending.drop.difference_update(states)
        return self._schedule_commit()

    def drop(self, key: bytes) -> int:
        """Removes all that is held of the key, the promise too; the ticket of its batch."""
        self._pending.states.pop(key, None)
        self._pending.drop.add(key)
        return self._schedule_commit()

    def set_leaf(self, leaf: int, total: int) -> None:
        """Writes the sum of a leaf with the batch that is gathered now; always beside the rows that changed it."""
        self._pending.leaves[leaf] = total

    def repair_leaf(self, leaf: int, total: int) -> int:
        """Writes the sum of a leaf that was summed up anew, beside no row; the ticket of its batch."""
        self.set_leaf(leaf, total)
        return self._schedule_commit()

    def set_all_leaves(self, sums: Mapping[int, int]) -> int:
        """Writes the sums of all leaves, in place of what was lost; the ticket of the batch."""
        self._pending.leaves = dict(sums)
        self._pending.replaces_all_leaves = True
        return self._schedule_commit()

    def put_hint(self, number: int, hint: Hint) -> int:
        """Keeps a hint, in place of one of the same number; the ticket of its batch."""
        self._pending.drop_hints.discard(number)
        self._pending.hints[number] = hint
        return self._schedule_commit()

    def drop_hint(self, number: int) -> int:
        """Drops a hint, if there is one; the ticket of its batch."""
        self._pending.hints.pop(number, None)
        self._pending.drop_hints.add(number)
        return self._schedule_commit()

    @property
    def ticket(self) -> int:
        """Once this batch is durable, so is all that was put before: the one before, where nothing is gathered."""
        return self.open_batch if not _is_empty(self._pending) else self.open_batch - 1

    def _schedule_commit(self) -> int:
        if self._idle is not None:
            self._wake()
        return self.open_batch

    def put_displaced(self, key: bytes, record: Record) -> int:
        """Keeps the record aside; the ticket of its batch."""
        identity = (key, record.version)
        self._pending.drop_displaced.discard(identity)
        self._pending.displaced[identity] = record
        return self._schedule_commit()

    def drop_displaced(self, key: bytes, version: int) -> int:
        """Drops the record kept aside, if there is one; the ticket of its batch."""
        identity = (key, version)
        self._pending.displaced.pop(identity, None)
        self._pending.drop_displaced.add(identity)
        return self._schedule_commit()

    def set_metadata(self, name: str, value: bytes) -> int:
        """Writes a fact about this node; the ticket of its batch."""
        self._pending.metadata[name] = value
        return self._schedule_commit()

    def on_durable(self, ticket: int, callback: Callable[[], None]) -> None:
        """Calls back once that batch is durable: at once if it is, else after its commit, in order of asking."""
        if ticket <= self.committed:
            self._run_callback(callback)
        else:
            self._callbacks.setdefault(ticket, []).append(callback)

    async def wait(self, ticket: int) -> None:
        """Returns once that batch is durable. Raises what the commit raised."""
        if ticket <= self.committed:
            return
        if self._failure is not None:
            raise self._failure
        durable: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.add(durable)
        self.on_durable(ticket, lambda: None if durable.done() else durable.set_result(None))
        try:
            await durable
        finally:
            self._waiting.discard(durable)

    async def run_exclusive(self, work: Callable[[], Awaitable[Result]]) -> Result:
        """Does this between two transactions, while none is under way: for what an engine can't do beside one.

        Gives or raises what the work does; if that is CommitFailed, it ends the writer as any failed commit does.
        Raises StorageError when the writer has ended.
        """
        if self._writer is None or self._writer.done():
            raise StorageError("nothing is written to this folder any more")
        done: asyncio.Future[Result] = asyncio.get_running_loop().create_future()
        self._exclusive_jobs.append((work, done))
        if self._idle is not None:
            self._wake()
        return await done

    def start(self) -> None:
        """Begins to commit, with what has been put already. Needs a running event loop."""
        assert self._writer is None, "a group commit is started once"
        self._writer = asyncio.get_running_loop().create_task(self._commit_batches())

    async def stop(self) -> None:
        """Commits everything that was put, then ends; what is put after that is never written. Idempotent.

        After a failed commit it just ends; so it does while a batch is held up, for that may last: those who wait are
        told RetryableWriteError, and what they put is not there.
        """
        self._stopping = True
        if self._idle is not None:
            self._wake()
        if self._writer is not None:
            await asyncio.wait([self._writer])

    async def _commit_batches(self) -> None:
        is_busy = False
        while True:
            if self._exclusive_jobs and not await self._run_exclusive_jobs():
                return
            if _is_empty(self._pending):
                if self._stopping:
                    self._reject_exclusive_jobs()
                    return
                await self._wait_for_work()
                continue
            if is_busy or len(self._pending.states) > QUIET_ROWS_MAX:
                await self._wait_for_more_rows()
            self._in_flight, self._pending = self._pending, StorageBatch()
            ticket = self.open_batch
            self.open_batch = self.open_batch + 1
            try:
                with self.commit_timer:
                    await self._write_with_retries()
            except RetryableWriteError as failure:
                self._fail_waiters(failure)
                return
            except Exception as failure:
                self._fail(failure)
                return
            is_busy = len(self._in_flight.states) + len(self._pending.states) > QUIET_ROWS_MAX
            self._in_flight = _NO_BATCH
            self.committed = ticket
            for callback in self._callbacks.pop(ticket, ()):
                self._run_callback(callback)

    async def _run_exclusive_jobs(self) -> bool:
        """Does what waits for a moment without a transaction; False when a commit of it failed."""
        while self._exclusive_jobs:
            work, done = self._exclusive_jobs.popleft()
            if done.done():  # whoever asked has gone
                continue
            try:
                result = await work()
            except Exception as error:
                if not done.done():
                    done.set_exception(error)
                if isinstance(error, CommitFailed):
                    self._fail(error)
                    return False
            else:
                if not done.done():
                    done.set_result(result)
        return True

    def _reject_exclusive_jobs(self) -> None:
        while self._exclusive_jobs:
            _, done = self._exclusive_jobs.popleft()
            if not done.done():
                done.set_exception(StorageError("nothing is written to this folder any more"))

    async def _write_with_retries(self) -> None:
        """Writes the batch under way, however long it is held up; raises RetryableWriteError when that lasts
        until the end.

        Nobody was told of it, so that it waits breaks no promise, and nothing of it is on disk until it is written.
        """
        while True:
            try:
                await self._engine.write(self._in_flight)
            except RetryableWriteError as error:
                self.blocked_by = error
                if self._stopping:
                    raise
                await asyncio.sleep(RETRY_S)
            else:
                self.blocked_by = None
                return

    async def _wait_for_work(self) -> None:
        self._idle = asyncio.get_running_loop().create_future()
        try:
            await self._idle
        finally:
            self._idle = None

    async def _wait_for_more_rows(self) -> None:
        """Returns when a turn of the loop has brought no more states, or it is time. All else goes with them: where no
        state waits, that is one turn."""
        clock = asyncio.get_running_loop().time
        deadline_s = clock() + GATHER_S_MAX
        before = -1
        while before < (rows := len(self._pending.states)) < GATHER_ROWS_MAX and clock() < deadline_s:
            before = rows
            await asyncio.sleep(0)

    def _wake(self) -> None:
        """The writer goes on in the loop's next turn, so that all that arrives in this one joins."""
        idle = self._idle
        self._idle = None
        if idle is not None and not idle.done():
            idle.set_result(None)

    def _fail(self, failure: BaseException) -> None:
        self._fail_waiters(failure)
        self._on_failure(failure)

    def _fail_waiters(self, failure: BaseException) -> None:
        """Nothing is written any more, and whoever waits is told why."""
        self._failure = failure
        self._callbacks.clear()
        for durable in self._waiting:
            if not durable.done():
                durable.set_exception(failure)
        self._reject_exclusive_jobs()

    def _run_callback(self, callback: Callable[[], None]) -> None:
        try:
            callback()
        except Exception as error:
            asyncio.get_running_loop().call_exception_handler(
                {"message": "a callback that waited for a commit failed; the commit stands", "exception": error}
            )


def _size(batch: StorageBatch) -> int:
    rows = len(batch.states) + len(batch.displaced) + len(batch.drop_displaced) + len(batch.metadata)
    return rows + len(batch.drop) + len(batch.hints) + len(batch.drop_hints) + batch.replaces_all_leaves


def _is_empty(batch: StorageBatch) -> bool:
    return not (batch.states or batch.leaves or _size(batch))
