"""Group commit for a node: all writes that arrive during one transaction share the next transaction and its fsync.

A caller adds its rows and receives a ticket, which is the number of the batch that contains them. It can then wait for
that ticket or register a callback.

Batches grow naturally while the disk is busy. Under load, a transaction also waits for as long as each event loop
iteration adds more rows. Once all clients are waiting for the transaction, an iteration adds nothing and the
transaction starts. There is therefore no delay to configure, unlike PostgreSQL's commit_delay, and a single client is
never delayed.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import Any, Protocol

from kvstore.storage.engine import CommitFailed, RetryableWriteError, StorageBatch, StorageEngine, StorageError
from kvstore.storage.record import Hint, Record, ReplicaState

RETRY_S = 0.25
"""The pause before retrying a transaction that failed on a full disk or on another program's write lock."""
GATHER_S_MAX = 0.016
"""The longest time that a batch waits for more rows while the event loop keeps adding them."""
GATHER_ROWS_MAX = 256
"""A batch with this many rows is committed without waiting for more, because its fsync is already well shared."""
QUIET_ROWS_MAX = 3
"""If recent transactions had at most this many rows, few clients are writing, so the next one starts without waiting.
"""
_EMPTY_BATCH = StorageBatch()


class CommitObserver(Protocol):
    """Measures the latency of commits. A commit that fails is only reported as started."""

    def on_started(self, batch: StorageBatch) -> None: ...

    def on_committed(self) -> None: ...


class GroupCommit:
    """Collects writes into numbered batches and commits them one after another. All calls run on one event loop.

    Methods that add a write return a ticket, the number of the write's batch, to pass to `wait` or `on_durable`. If a
    commit fails, `on_failure` is called once and no waiting write is reported as durable. The batch may or may not be
    on disk, so the process must exit.
    """

    def __init__(
        self,
        engine: StorageEngine,
        on_failure: Callable[[BaseException], None],
        observer: CommitObserver | None = None,
    ) -> None:
        self._engine = engine
        self._on_failure = on_failure
        self.committed = 0
        """The number of the last batch that is durable."""
        self.blocked_by: RetryableWriteError | None = None
        """The error that blocks the current batch (a full disk or another program's lock), or None."""
        self.open_batch = 1
        """The number of the batch that is collecting new writes."""
        self._observer = observer
        self._pending = StorageBatch()
        self._in_flight = _EMPTY_BATCH
        self._callbacks: dict[int, list[Callable[[], None]]] = {}
        self._waiting: set[asyncio.Future[None]] = set()
        self._idle: asyncio.Future[None] | None = None
        self._exclusive_jobs: deque[tuple[Callable[[], Awaitable[Any]], asyncio.Future[Any]]] = deque()
        self._stopping = False
        self._failure: BaseException | None = None
        self._writer: asyncio.Task[None] | None = None

    @property
    def backlog(self) -> int:
        """The number of rows that are queued or being written, and so are not durable yet."""
        return _size(self._pending) + _size(self._in_flight)

    def put(self, key: bytes, state: ReplicaState) -> int:
        """Queue a key's new state, replacing any state already queued for that key. Return the batch number."""
        self._pending.states[key] = state
        if self._pending.drop:
            self._pending.drop.discard(key)
        return self._schedule_commit()

    def put_all(self, states: Mapping[bytes, ReplicaState], leaves: Mapping[int, int]) -> int:
        """Queue the states of many keys and the hash tree leaves that they change. Return the batch number."""
        pending = self._pending
        pending.states.update(states)
        pending.leaves.update(leaves)
        if pending.drop:
            pending.drop.difference_update(states)
        return self._schedule_commit()

    def drop(self, key: bytes) -> int:
        """Queue the complete removal of a key, including its Paxos promise. Return the number of the commit batch."""
        self._pending.states.pop(key, None)
        self._pending.drop.add(key)
        return self._schedule_commit()

    def drop_all(self, keys: Collection[bytes], leaves: Mapping[int, int]) -> int:
        """Queue the removal of many keys and the hash tree leaves that it changes. Return the batch number."""
        for key in self._pending.states.keys() & keys:
            del self._pending.states[key]
        self._pending.drop.update(keys)
        self._pending.leaves.update(leaves)
        return self._schedule_commit()

    def set_leaf(self, leaf: int, total: int) -> None:
        """Queue a hash tree leaf's new checksum for the next commit. The rows that changed it must be in the same
        commit.
        """
        self._pending.leaves[leaf] = total

    def repair_leaf(self, leaf: int, total: int) -> int:
        """Queue a recomputed checksum of a hash tree leaf whose rows have not changed. Return the number of the commit
        batch.
        """
        self.set_leaf(leaf, total)
        return self._schedule_commit()

    def set_all_leaves(self, sums: Mapping[int, int]) -> int:
        """Queue a replacement for all stored hash tree leaves, after they were corrupt. Return the batch number."""
        self._pending.leaves = dict(sums)
        self._pending.replaces_all_leaves = True
        return self._schedule_commit()

    def put_hint(self, number: int, hint: Hint) -> int:
        """Queue a hint (a write kept for an unreachable replica) for storage. Return the number of the commit batch.

        The hint replaces any stored hint with the same number.
        """
        self._pending.drop_hints.discard(number)
        self._pending.hints[number] = hint
        return self._schedule_commit()

    def drop_hint(self, number: int) -> int:
        """Queue the deletion of a hint (a write kept for an unreachable replica), if it exists. Return the batch
        number.
        """
        self._pending.hints.pop(number, None)
        self._pending.drop_hints.add(number)
        return self._schedule_commit()

    @property
    def ticket(self) -> int:
        """The number of the batch to wait for to be sure that all writes queued so far are durable."""
        return self.open_batch if self._pending != _EMPTY_BATCH else self.open_batch - 1

    def _schedule_commit(self) -> int:
        """Wake the commit task in the next event loop iteration, so that all writes of this iteration share a batch."""
        if self._idle is not None:
            if not self._idle.done():
                self._idle.set_result(None)
            self._idle = None
        return self.open_batch

    def put_displaced(self, key: bytes, record: Record) -> int:
        """Queue an overwritten weak write for storage until it is proposed again. Return the batch number."""
        identity = (key, record.version)
        self._pending.drop_displaced.discard(identity)
        self._pending.displaced[identity] = record
        return self._schedule_commit()

    def drop_displaced(self, key: bytes, version: int) -> int:
        """Queue the deletion of an overwritten weak write that was kept for proposing again. Return the batch number.

        The write need not exist.
        """
        identity = (key, version)
        self._pending.displaced.pop(identity, None)
        self._pending.drop_displaced.add(identity)
        return self._schedule_commit()

    def set_metadata(self, name: str, value: bytes) -> int:
        """Queue a write of one node metadata entry. Return the batch number."""
        self._pending.drop_metadata.discard(name)
        self._pending.metadata[name] = value
        self._pending.metadata_writes += 1
        return self._schedule_commit()

    def drop_metadata(self, name: str) -> int:
        """Queue the deletion of a node metadata entry, if it exists. Return the batch number."""
        self._pending.metadata.pop(name, None)
        self._pending.drop_metadata.add(name)
        return self._schedule_commit()

    def change_metadata(self, changes: StorageBatch) -> int:
        """Queue the metadata writes and deletions of `changes`, which commit together. Return the batch number."""
        for name, value in changes.metadata.items():
            self.set_metadata(name, value)
        for name in changes.drop_metadata:
            self.drop_metadata(name)
        return self.ticket

    def on_durable(self, ticket: int, callback: Callable[[], None]) -> None:
        """Call `callback` when batch number `ticket` is durable, or immediately if it already is.

        The callbacks of one batch run in the order in which they were registered.
        """
        if ticket <= self.committed:
            self._run_callback(callback)
        else:
            self._callbacks.setdefault(ticket, []).append(callback)

    async def wait(self, ticket: int) -> None:
        """Wait until batch number `ticket` is durable. If the commit fails, raise its error."""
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

    async def run_exclusive[Result](self, work: Callable[[], Awaitable[Result]]) -> Result:
        """Run `work` between two transactions, for engine calls that must not overlap a write.

        The result or error of `work` is passed on. CommitFailed also stops the commit loop, like any failed commit.
        Raises StorageError if the commit loop is not running.
        """
        if self._writer is None or self._writer.done():
            raise StorageError("Storage is stopped and accepts no more writes.")
        done: asyncio.Future[Result] = asyncio.get_running_loop().create_future()
        self._exclusive_jobs.append((work, done))
        self._schedule_commit()
        return await done

    def start(self) -> None:
        """Start the task that commits batches, beginning with the writes already queued. Needs a running event loop."""
        assert self._writer is None, "start() must be called only once"
        self._writer = asyncio.get_running_loop().create_task(self._commit_batches())

    async def stop(self) -> None:
        """Commit all queued writes and stop. Writes that are queued later are never written. Safe to call twice.

        After a failed commit, nothing more is written. If a batch is blocked, for example by a full disk, this method
        does not wait for it: the writes are discarded and their waiters get RetryableWriteError.
        """
        self._stopping = True
        self._schedule_commit()
        if self._writer is not None:
            await asyncio.wait([self._writer])

    async def _commit_batches(self) -> None:
        loop = asyncio.get_running_loop()
        is_busy = False
        while True:
            if self._exclusive_jobs and not await self._run_exclusive_jobs():
                return
            if self._pending == _EMPTY_BATCH:
                if self._stopping:
                    self._reject_exclusive_jobs()
                    return
                self._idle = loop.create_future()
                await self._idle
                continue
            rows = _writes(self._pending)
            if is_busy or rows > QUIET_ROWS_MAX:
                rows = await self._wait_for_more_rows(loop.time)
            self._in_flight, self._pending = self._pending, StorageBatch()
            ticket = self.open_batch
            self.open_batch = self.open_batch + 1
            if self._observer is not None:
                self._observer.on_started(self._in_flight)
            try:
                await self._write_with_retries()
            except RetryableWriteError as failure:
                self._fail_waiters(failure)
                return
            except Exception as failure:
                self._fail(failure)
                return
            if self._observer is not None:
                self._observer.on_committed()
            is_busy = rows + _writes(self._pending) > QUIET_ROWS_MAX
            self._in_flight = _EMPTY_BATCH
            self.committed = ticket
            for callback in self._callbacks.pop(ticket, ()):
                self._run_callback(callback)

    async def _run_exclusive_jobs(self) -> bool:
        """Run the jobs that were queued by run_exclusive(). Return False if one of them raised CommitFailed."""
        while self._exclusive_jobs:
            work, done = self._exclusive_jobs.popleft()
            if done.done():  # The caller was cancelled.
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
                done.set_exception(StorageError("Storage is stopped and accepts no more writes."))

    async def _write_with_retries(self) -> None:
        """Write the current batch, and retry while the disk is full or the database is locked.

        Raises RetryableWriteError only after stop().

        Waiting is safe, because no write in the batch has been acknowledged and a failed attempt leaves nothing on
        disk.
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

    async def _wait_for_more_rows(self, clock: Callable[[], float]) -> int:
        """Delay the commit while more writes keep arriving, up to a size limit and a time limit. Return their number.

        The delay ends with the first event loop iteration that changes no further key or metadata. Other kinds of
        rows do not extend it, so a batch with only such rows waits for one iteration.
        """
        deadline_s = clock() + GATHER_S_MAX
        before = -1
        while before < (rows := _writes(self._pending)) < GATHER_ROWS_MAX and clock() < deadline_s:
            before = rows
            await asyncio.sleep(0)
        return rows

    def _fail(self, failure: BaseException) -> None:
        self._fail_waiters(failure)
        self._on_failure(failure)

    def _fail_waiters(self, failure: BaseException) -> None:
        """Record the error that stopped the commit loop, and raise it in every task that waits for a batch."""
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
                {"message": "A commit callback raised an exception. The commit itself succeeded.", "exception": error}
            )


def _writes(batch: StorageBatch) -> int:
    return len(batch.states) + batch.metadata_writes


def _size(batch: StorageBatch) -> int:
    rows = len(batch.states) + len(batch.displaced) + len(batch.drop_displaced) + len(batch.metadata)
    rows += len(batch.drop_metadata)
    return rows + len(batch.drop) + len(batch.hints) + len(batch.drop_hints) + batch.replaces_all_leaves
