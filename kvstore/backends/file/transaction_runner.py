"""Runs a file's transactions, and retries each until the file is free or its deadline has passed.

A blocking call runs its transaction on its own thread. An event loop hands its transactions to one worker thread.

SQLite does not grant its locks in order of arrival. The pauses between retries are therefore random, and they get
shorter the longer a caller has waited, so that no caller starves.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable
from functools import partial

from kvstore.errors import KvstoreError
from kvstore.process.forks import PerProcess, this_process
from kvstore.process.unpatched import is_patched, monotonic
from kvstore.scheduling import timers, waits
from kvstore.scheduling.blocking_call import forked_during_call
from kvstore.scheduling.threads import WorkerThread
from kvstore.storage.engine import OutOfDiskSpace
from kvstore.storage.io_errors import log_failed_read
from kvstore.storage.shared_file.errors import EntryCorrupt, FileBusy, busy_in_this_process
from kvstore.storage.shared_file.file import SharedFile
from kvstore.storage.shared_file.group_commit import QueuedWrite, WriteQueue
from kvstore.storage.shared_file.transaction import ReadTransaction, WriteTransaction

LONGEST_PAUSE_S = 0.01
"""The initial limit of the pause before retrying a locked file. Other processes can commit a few times in it."""
SHORTEST_PAUSE_S = 0.0005
"""The limit of the pause before retrying a locked file, once the caller has waited PAUSE_DECAY_S or more."""
PAUSE_DECAY_S = 0.2
"""The waiting time over which the pauses between retries shrink from LONGEST_PAUSE_S to SHORTEST_PAUSE_S."""


class _ProcessState:
    """The queued writes and the worker thread of one process. A forked child must use neither."""

    def __init__(self, file: SharedFile) -> None:
        self.writes = WriteQueue(file, (KvstoreError,))
        self.worker: WorkerThread | None = None
        self._process = this_process()

    def refuse_if_inherited(self) -> None:
        """End a call that has resumed in a forked child, because that child runs its parent's event loop."""
        if not self._process.is_current():
            raise forked_during_call()


class TransactionRunner:
    """Runs the transactions of one file for blocking calls and for an event loop, which they never block."""

    def __init__(self, file: SharedFile, sweep: Callable[[WriteTransaction, int], None] = lambda *_: None) -> None:
        """`sweep` runs at the end of each write that changes the file, and gets the number of changed rows."""
        self._file = file
        self._sweep = sweep
        self._random = random.Random()
        self._state = PerProcess(partial(_ProcessState, file))

    async def read[T](self, work: Callable[[ReadTransaction], T], timeout_s: float) -> T:
        """Run `work` in a read transaction. Raise FileBusy if the file is still locked after `timeout_s` seconds."""
        return await self._run_with_retries(partial(self._read_once, work), timeout_s)

    async def write[T](self, work: Callable[[WriteTransaction], T], timeout_s: float) -> T:
        """Run `work` in a write transaction. Raise FileBusy if the file is still locked after `timeout_s` seconds.

        Concurrent writes share one commit. Cancelling the call does not stop or undo a transaction that has started.
        """
        try:
            try:
                attempt = partial(self._write_once, partial(self._work_and_sweep, work))
                return await self._run_with_retries(attempt, timeout_s)
            except EntryCorrupt as error:  # The write must not fail because of a page that only the sweep reads.
                result = await self._run_with_retries(partial(self._write_once, work), timeout_s)
                log_failed_read(self._file.path, error.__cause__ or error)
                return result
        except OutOfDiskSpace:  # Deleting is the way out of a full disk, so it must need as little space as possible.
            attempt = partial(self._write_once, lambda file: file.without_secure_delete(work))
            return await self._run_with_retries(attempt, timeout_s)

    def _work_and_sweep[T](self, work: Callable[[WriteTransaction], T], file: WriteTransaction) -> T:
        rows_before = file.changed_rows
        result = work(file)
        if file.is_dirty:
            self._sweep(file, file.changed_rows - rows_before)
        return result

    async def close(self) -> None:
        """Close the file after the worker's transactions have finished.

        This does not wait for blocking calls, because a signal handler that closes the client may have interrupted one.
        """
        state = self._state.get()
        close = partial(self._file.close, may_wait=False)
        if state.worker is None:
            close()
        else:
            closing = state.worker.submit(close)
            state.worker = None
            await asyncio.shield(closing)

    async def _run_with_retries[T](self, attempt: Callable[[float], Awaitable[T]], timeout_s: float) -> T:
        started_s = waits.now_s()
        first_error: FileBusy | None = None
        while True:
            try:
                return await attempt(started_s + timeout_s - waits.now_s())
            except FileBusy as busy:
                first_error = first_error or busy  # The last attempt may time out before it reaches the file.
                waited_s = waits.now_s() - started_s
                if waited_s >= timeout_s:
                    raise first_error from None
                state = self._state.get()
                await waits.sleep(min(self._pause_s(waited_s), timeout_s - waited_s))
                state.refuse_if_inherited()

    def _pause_s(self, waited_s: float) -> float:
        longest_s = max(LONGEST_PAUSE_S * (1 - waited_s / PAUSE_DECAY_S), SHORTEST_PAUSE_S)
        return self._random.uniform(SHORTEST_PAUSE_S / 2, longest_s)

    async def _read_once[T](self, work: Callable[[ReadTransaction], T], timeout_s: float) -> T:
        if not waits.is_blocking():
            has_started = False

            def read() -> T:
                nonlocal has_started
                has_started = True
                return self._file.read(work, timeout_s)

            return await self._on_worker(read, timeout_s, lambda: not has_started)
        if is_patched():  # SQLite never lets other greenlets run.
            await waits.sleep(0)
        return self._file.read(work, timeout_s)

    async def _write_once[T](self, work: Callable[[WriteTransaction], T], timeout_s: float) -> T:
        queue = self._state.get().writes
        write = QueuedWrite(work)
        commit = partial(queue.commit, write, monotonic() + timeout_s)
        try:
            queue.add(write)
            if not waits.is_blocking():
                return await self._on_worker(commit, timeout_s, partial(queue.withdraw, write))
            if is_patched():  # Other greenlets can run now, and add their writes to the same commit.
                await waits.sleep(0)
            return commit()
        except BaseException:
            queue.withdraw(write)
            raise

    async def _on_worker[T](self, function: Callable[[], T], timeout_s: float, may_give_up: Callable[[], bool]) -> T:
        state = self._state.get()
        state.worker = state.worker or WorkerThread("kvstore file")
        finished = state.worker.submit(function)
        try:
            await timers.wait([finished], max(timeout_s, 0))
            state.refuse_if_inherited()
            if not finished.done() and may_give_up():
                raise busy_in_this_process()
            return await finished  # The transaction has started and will finish soon.
        finally:
            finished.cancel()
