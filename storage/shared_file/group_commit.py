"""Group commit for a shared file: writes that are waiting at the same moment share one transaction.

No write is delayed to wait for others. The first write starts a transaction at once, and the writes that are in the
queue by the time it has run join that transaction, each inside its own savepoint. No result is delivered before the
commit.
"""

from __future__ import annotations

import copy
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any, TypeVar

from kvstore.storage.engine import CommitFailed
from kvstore.storage.shared_file.errors import FileBusy
from kvstore.storage.shared_file.file import SharedFile
from kvstore.storage.shared_file.transaction import WriteTransaction

T = TypeVar("T")

GROUP_WRITES_MAX = 256
GROUP_S_MAX = 0.05
"""A transaction takes no further writes after this time, because other processes are waiting for the file."""


class _QueuedWrite:
    """One write that is queued for a group commit, with the result or error of its latest attempt."""

    def __init__(self, work: Callable[[WriteTransaction], Any]) -> None:
        self.work = work
        self.future: Future[Any] = Future()
        self.result: Any = None
        self.error: Exception | None = None
        self.has_changes = False

    def deliver(self) -> None:
        if self.error is None:
            self.future.set_result(self.result)
        else:
            self.future.set_exception(self.error)


class WriteQueue:
    """Queues the writes to the file backend's SQLite file, and commits them in groups on the file's worker thread."""

    def __init__(self, file: SharedFile, schedule: Callable[[Callable[[], None]], object]) -> None:
        """Create the queue. `schedule` must run the functions that it receives on one thread, in order."""
        self._file = file
        self._schedule = schedule
        self._waiting: deque[_QueuedWrite] = deque()

    def submit(self, work: Callable[[WriteTransaction], T]) -> Future[T]:
        """Queue a write for the next group commit. The future gets the result or error that the write would have had
        alone.

        The future can be cancelled until the work starts. The work runs again if its transaction was rolled back
        because of another write.
        """
        write = _QueuedWrite(work)
        self._waiting.append(write)
        try:
            self._schedule(lambda: self._lead(write))
        except BaseException:
            write.future.cancel()
            raise
        return write.future

    def _lead(self, write: _QueuedWrite) -> None:
        """Commit queued writes until `write` is done. This usually takes one transaction, or none if it is already
        committed.
        """
        while self._waiting and (not write.future.done() or self._waiting[0].future.cancelled()):
            if (first := self._take()) is not None:
                self._commit_group([first])

    def _take(self) -> _QueuedWrite | None:
        """Remove the oldest write from the queue, and return it unless it was cancelled."""
        write = self._waiting.popleft()
        return write if write.future.set_running_or_notify_cancel() else None

    def _commit_group(self, group: list[_QueuedWrite]) -> None:
        try:
            self._file.write(lambda file: self._run_group(file, group))
        except BaseException as error:
            self._recover(group, error)
        else:
            for write in group:
                write.deliver()

    def _run_group(self, file: WriteTransaction, group: list[_QueuedWrite]) -> None:
        """Run the first write of a transaction, and then run the other queued writes in the same transaction."""
        deadline_s = time.monotonic() + GROUP_S_MAX
        first = group[0]
        first.result = first.work(file)  # it needs no savepoint: if it raises, the whole transaction is rolled back
        first.has_changes = file.is_dirty
        while self._waiting and len(group) < GROUP_WRITES_MAX and time.monotonic() < deadline_s:
            if (write := self._take()) is not None:
                group.append(write)
                write.result, write.error, write.has_changes = file.in_savepoint(write.work)

    def _recover(self, group: list[_QueuedWrite], error: BaseException) -> None:
        """Decide the outcome of each write after the transaction that the writes shared has failed.

        Any one write may have filled the disk or hit a corrupt page, so each is retried alone. After a failed commit, a
        write that changed something may be on disk and must not be retried.
        """
        if len(group) == 1:
            group[0].future.set_exception(error)
            return
        for write in group:
            if isinstance(error, CommitFailed) and write.has_changes:
                write.future.set_exception(copy.copy(error))
        busy = error if isinstance(error, FileBusy) else None
        for write in group:
            if write.future.done():
                continue
            if busy is not None:  # its caller retries until its own deadline
                write.future.set_exception(copy.copy(busy))
                continue
            try:
                write.future.set_result(self._file.write(write.work))
            except BaseException as write_error:
                write.future.set_exception(write_error)
                busy = write_error if isinstance(write_error, FileBusy) else None
