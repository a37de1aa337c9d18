"""Group commit for a shared file: writes that are waiting at the same moment share one transaction.

No write is delayed to wait for others, and no thread is needed besides those of the callers. The first caller becomes
the leader and starts a transaction at once. The writes that are in the queue by the time its own has run join that
transaction, each inside its own savepoint. No result is delivered before the commit.

A signal handler may raise an exception in the leader at any point, so no write depends on the leader for its outcome.
A write that was left without one asks its transaction how far the commit got, and runs again if it was rolled back.
"""

import copy
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, cast

from kvstore.process.unpatched import NativeRLock, monotonic, native_lock
from kvstore.storage.engine import CommitFailed, StorageError
from kvstore.storage.io_errors import log
from kvstore.storage.shared_file.errors import EntryCorrupt, FileBusy, FileFailed, busy_in_this_process
from kvstore.storage.shared_file.file import SharedFile
from kvstore.storage.shared_file.transaction import CommitState, WriteTransaction

GROUP_WRITES_MAX = 256
GROUP_S_MAX = 0.05
"""A transaction takes no further writes after this time, because other processes are waiting for the file."""
FOLLOWER_CHECK_S = 0.05
"""How often a waiting write checks whether its leader was interrupted before it could wake anyone."""


class QueuedWrite[T]:
    """One write that waits for a group commit, with the result or error of its latest attempt."""

    def __init__(self, work: Callable[[WriteTransaction], T]) -> None:
        self.work = work
        self.transaction: WriteTransaction | None = None
        """The transaction of the latest attempt."""
        self.result: T | None = None
        self.error: Exception | None = None
        self.has_changes = False
        self.is_done = False
        self._fate: dict[None, bool] = {}
        """Records whether the write was started or withdrawn. setdefault() lets exactly one thread decide that."""
        self.wakeup = native_lock()
        self.wakeup.acquire()

    def claim(self) -> bool:
        """Return True if the write may run, and make sure that it can no longer be withdrawn."""
        return self._fate.setdefault(None, True)

    def withdraw(self) -> bool:
        """Return True if the write has not started, and make sure that it never does."""
        return not self._fate.setdefault(None, False)

    def wake(self) -> None:
        with suppress(RuntimeError):  # It has been woken already.
            self.wakeup.release()

    def fail(self, error: Exception) -> None:
        self.error = error
        self.is_done = True


class WriteQueue:
    """Commits the writes of one process to a shared file in groups. Any number of threads may use it."""

    def __init__(self, file: SharedFile, write_errors: tuple[type[Exception], ...]) -> None:
        """Create the queue. An exception that is not among `write_errors` counts as an interruption of the leader."""
        self._file = file
        self._write_errors: tuple[type[Exception], ...] = (StorageError, *write_errors)
        self._waiting: dict[QueuedWrite[Any], None] = {}
        self._leader = NativeRLock()

    def add[T](self, write: QueuedWrite[T]) -> None:
        """Let a leader take this write. The caller must then call commit() or withdraw()."""
        self._waiting[write] = None

    def withdraw[T](self, write: QueuedWrite[T]) -> bool:
        """Remove a write from the queue. Return True if it has not started, and so will never be applied."""
        self._waiting.pop(write, None)
        return write.withdraw()

    def commit[T](self, write: QueuedWrite[T], deadline_s: float) -> T:
        """Block until a queued write is committed. Return the result or raise the error that it would have alone.

        Raise FileBusy if the write has not started by the deadline, which is a value of monotonic().
        """
        while not write.is_done:
            if not self._try_to_lead(write, deadline_s):
                write.wakeup.acquire(timeout=FOLLOWER_CHECK_S)
                if monotonic() >= deadline_s and self.withdraw(write):
                    raise busy_in_this_process()
        if write.error is not None:
            raise write.error
        return cast("T", write.result)

    def _try_to_lead(self, write: QueuedWrite[Any], deadline_s: float) -> bool:
        """Make one attempt at the write, unless another thread is the leader. Return False in that case."""
        try:
            if not self._leader.acquire(blocking=False):  # inside the try block, so that a signal cannot leave it held
                return False
            self._waiting.pop(write, None)
            if not write.claim():
                raise busy_in_this_process()
            _settle(write)
            if not write.is_done:
                self._commit_group(write, deadline_s - monotonic())
            return True
        finally:
            try:
                self._leader.release()
            except RuntimeError:  # It was not acquired.
                pass
            else:
                for successor in list(self._waiting)[:1]:
                    successor.wake()

    def _commit_group(self, first: QueuedWrite[Any], timeout_s: float) -> None:
        """Run `first` and the writes that join it in one transaction.

        If a group fails, any one write may have filled the disk or hit a corrupt page. Each is then left to run again.
        """
        group = [first]
        try:
            self._file.write(partial(self._run_group, group), timeout_s)
        except self._write_errors as error:
            if len(group) == 1:
                first.fail(error)
            elif isinstance(error, FileFailed | EntryCorrupt):
                log.warning("%s Each write of the transaction is retried alone.", error)
            for write in group:
                is_unknown = isinstance(error, CommitFailed) and write.has_changes
                if not write.is_done and (is_unknown or isinstance(error, FileBusy)):
                    write.fail(copy.copy(error))
        for write in group:
            _settle(write)
            write.wake()

    def _run_group(self, group: list[QueuedWrite[Any]], file: WriteTransaction) -> None:
        """Run the first write of a transaction. Unless it is being retried, also run the other queued writes."""
        deadline_s = monotonic() + GROUP_S_MAX
        first = group[0]
        is_retry = first.transaction is not None
        first.transaction = file
        first.error = None
        first.result = first.work(file)  # it needs no savepoint: if it raises, the whole transaction is rolled back
        first.has_changes = file.is_dirty
        while not is_retry and (waiting := list(self._waiting)):
            for write in waiting:
                if len(group) >= GROUP_WRITES_MAX or monotonic() >= deadline_s:
                    return
                self._waiting.pop(write, None)
                if write.claim():
                    group.append(write)
                    write.transaction = file
                    write.result, write.error, write.has_changes = file.in_savepoint(write.work, self._write_errors)


def _settle(write: QueuedWrite[Any]) -> None:
    """Mark a write as done if its latest transaction was committed, or may have been and contains its changes."""
    state = CommitState.NOT_APPLIED if write.transaction is None or write.is_done else write.transaction.commit_state
    if state is CommitState.COMMITTED:
        write.is_done = True
    elif state is CommitState.UNKNOWN and write.has_changes:
        write.fail(CommitFailed("Commit interrupted: the write may or may not have been applied. Read the data first."))
