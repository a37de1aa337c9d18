"""Runs a file's transactions on a worker thread, and retries each until the file is free or its deadline has passed.

SQLite does not grant its locks in order of arrival. The pauses between retries are therefore random, and they get
shorter the longer a caller has waited, so that no caller starves.
"""

from __future__ import annotations

import asyncio
import os
import random
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import TypeVar

from kvstore.storage.shared_file.errors import FileBusy
from kvstore.storage.shared_file.file import SharedFile
from kvstore.storage.shared_file.group_commit import WriteQueue
from kvstore.storage.shared_file.transaction import ReadTransaction, WriteTransaction

T = TypeVar("T")

LONGEST_PAUSE_S = 0.01
"""The initial limit of the pause before retrying a locked file. Other processes can commit a few times in it."""
SHORTEST_PAUSE_S = 0.0005
"""The limit of the pause before retrying a locked file, once the caller has waited PAUSE_DECAY_S or more."""
PAUSE_DECAY_S = 0.2
"""The waiting time over which the pauses between retries shrink from LONGEST_PAUSE_S to SHORTEST_PAUSE_S."""


class _Worker:
    """The thread that runs a file's transactions in one process, and the writes that wait for it."""

    def __init__(self, file: SharedFile) -> None:
        self.pid = os.getpid()
        self.thread = ThreadPoolExecutor(1, thread_name_prefix="kvstore-file")
        self.writes = WriteQueue(file, self.thread.submit)


class TransactionRunner:
    """Runs the transactions of one file on a single worker thread, so that they never block the event loop."""

    def __init__(self, file: SharedFile, randomness: random.Random | None = None) -> None:
        self._file = file
        self._random = randomness or random.Random()
        self._worker: _Worker | None = None

    async def read(self, work: Callable[[ReadTransaction], T], timeout_s: float) -> T:
        """Run `work` in a read transaction. Raise FileBusy if the file is still locked after `timeout_s` seconds."""
        return await self._run_with_retries(lambda worker: worker.thread.submit(self._file.read, work), timeout_s)

    async def write(self, work: Callable[[WriteTransaction], T], timeout_s: float) -> T:
        """Run `work` in a write transaction. Raise FileBusy if the file is still locked after `timeout_s` seconds.

        Concurrent writes share one commit. Cancelling the call does not stop or undo a transaction that has started.
        """
        return await self._run_with_retries(lambda worker: worker.writes.submit(work), timeout_s)

    async def close(self) -> None:
        """Close the file after the transactions that are running or queued have finished."""
        thread = self._worker.thread if self._worker is not None and self._worker.pid == os.getpid() else None
        try:
            closing = None if thread is None else asyncio.wrap_future(thread.submit(self._file.close))
        except RuntimeError:  # The interpreter is shutting down, and its worker threads have already stopped.
            closing = None
        if thread is None or closing is None:
            self._file.close()
            return
        await asyncio.shield(closing)
        thread.shutdown(wait=False)

    async def _run_with_retries(self, submit: Callable[[_Worker], Future[T]], timeout_s: float) -> T:
        now_s = asyncio.get_running_loop().time
        started_s = now_s()
        first_error: FileBusy | None = None
        while True:
            try:
                return await self._run_once(submit, started_s + timeout_s - now_s())
            except FileBusy as busy:
                first_error = first_error or busy  # The last attempt may time out before it reaches the file.
                remaining_s = started_s + timeout_s - now_s()
                if remaining_s <= 0:
                    raise first_error from None
                await asyncio.sleep(min(self._pause_s(now_s() - started_s), remaining_s))

    def _pause_s(self, waited_s: float) -> float:
        longest_s = max(LONGEST_PAUSE_S * (1 - waited_s / PAUSE_DECAY_S), SHORTEST_PAUSE_S)
        return self._random.uniform(SHORTEST_PAUSE_S / 2, longest_s)

    async def _run_once(self, submit: Callable[[_Worker], Future[T]], timeout_s: float) -> T:
        if self._worker is None or self._worker.pid != os.getpid():  # Threads do not survive a fork.
            self._worker = _Worker(self._file)
        future = submit(self._worker)
        finished = asyncio.wrap_future(future)
        try:
            await asyncio.wait([finished], timeout=max(timeout_s, 0))
        except asyncio.CancelledError:
            future.cancel()  # This has no effect on a transaction that has started.
            finished.cancel()  # Otherwise asyncio would log an exception that was never retrieved.
            raise
        if not finished.done() and future.cancel():
            raise FileBusy("timeout: other calls in this process kept the file busy. Nothing was read or written")
        return await finished  # The transaction has started and will finish soon.
