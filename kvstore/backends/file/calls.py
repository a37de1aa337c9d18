"""Converts the errors of a shared file to the errors that the client raises for a cluster in the same situation."""

from __future__ import annotations

from kvstore import errors
from kvstore.cluster.model.locks.register import MayBeChanged, RegisterError
from kvstore.errors import KvstoreError
from kvstore.storage.engine import CommitFailed, OutOfDiskSpace, StorageError
from kvstore.storage.shared_file.errors import EntryCorrupt, FileBusy, FileUnusable


def to_client_error(error: StorageError, is_read: bool) -> KvstoreError:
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


def register_client_error(error: RegisterError, is_read: bool) -> KvstoreError:
    """Return the client error for a failure to read or update the row that stores a lock or a vote."""
    cause = getattr(error, "reason", error)
    if isinstance(error, MayBeChanged):
        return errors.OutcomeUnknown(f"{cause}")
    return to_client_error(cause if isinstance(cause, StorageError) else StorageError(str(cause)), is_read)
