"""Runs the transactions of one client call on a shared file, and raises the errors that a cluster would raise."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial

from msgspec import Struct

from kvstore import errors
from kvstore.backends.file.transaction_runner import TransactionRunner
from kvstore.cluster.model.locks.register import RegisterError
from kvstore.cluster.runtime.clock import Clock
from kvstore.storage.engine import CommitFailed, OutOfDiskSpace, StorageError
from kvstore.storage.shared_file.errors import EntryCorrupt, FileBusy, FileUnusable
from kvstore.storage.shared_file.transaction import ReadTransaction, WriteTransaction


class NeedsWriteTransaction(Exception):
    """Raised inside a read transaction that has to change the file, usually to delete an expired value."""


def writable(file: ReadTransaction) -> WriteTransaction:
    """Return the transaction if it can write, and otherwise raise NeedsWriteTransaction."""
    if not isinstance(file, WriteTransaction):
        raise NeedsWriteTransaction
    return file


class FileCall(Struct, frozen=True):
    """One client call on a file. Each of its transactions has the whole timeout, and raises KvstoreError."""

    runner: TransactionRunner
    clock: Clock
    timeout_s: float
    precondition: Callable[[ReadTransaction], None] | None = None
    """Runs first in each write transaction, and can abort it by raising KvstoreError."""

    def timed[Transaction: ReadTransaction, T](
        self, work: Callable[[Transaction, int], T]
    ) -> Callable[[Transaction], T]:
        """Give `work` the time within its transaction. An earlier time could expire a value from after a clock step."""
        return lambda file: work(file, self.clock.wall_ms())

    async def read[T](self, work: Callable[[ReadTransaction], T]) -> T:
        """Run `work` in a read transaction, and again in a write transaction if it raises NeedsWriteTransaction."""
        with client_errors(is_read=True), suppress(NeedsWriteTransaction):
            return await self.runner.read(work, self.timeout_s)
        return await self.write(work, is_read=True)

    async def write[T](self, work: Callable[[WriteTransaction], T], *, is_read: bool = False) -> T:
        """Run `work` in a write transaction. With `is_read`, a failure is reported as a failed read."""
        with client_errors(is_read=is_read):
            checked = work if self.precondition is None else partial(_after, self.precondition, work)
            return await self.runner.write(checked, self.timeout_s)


def _after[T](
    check: Callable[[ReadTransaction], None], work: Callable[[WriteTransaction], T], file: WriteTransaction
) -> T:
    check(file)
    return work(file)


@contextmanager
def client_errors(*, is_read: bool) -> Iterator[None]:
    """Convert a storage error with to_client_error(), also if a lock or a vote has wrapped it in a RegisterError."""
    try:
        yield
    except (StorageError, RegisterError) as error:
        cause = error.reason if isinstance(error, RegisterError) else error
        assert isinstance(cause, StorageError)
        raise to_client_error(cause, is_read) from error


def to_client_error(error: StorageError, is_read: bool) -> errors.KvstoreError:
    """Return the client error for a storage error. `is_read` is True if the application's call was a read."""
    detail = f"{str(error)[:1].upper()}{str(error)[1:]}".removesuffix(".") + "."
    match error:
        case FileUnusable():
            return errors.BadRequest(detail, code="bad-file")
        case CommitFailed() if not is_read:
            return errors.OutcomeUnknown(detail)
        case FileBusy():
            detail = f"{detail} Retry, with a longer timeout if necessary."
            return errors.ReadTimedOut(detail) if is_read else errors.Overloaded(detail)
        case _ if is_read:
            return errors.ReadFailed(detail, code="damaged" if isinstance(error, EntryCorrupt) else None)
        case EntryCorrupt():
            return errors.NotApplied(detail, code="damaged")
        case OutOfDiskSpace():
            return errors.DiskFull(detail)
        case _:
            return errors.Unavailable(detail)
