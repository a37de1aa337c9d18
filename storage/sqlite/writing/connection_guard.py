"""Stops all writes to a database after an error that may have left a partial change."""

import sqlite3
from pathlib import Path

from kvstore.storage.engine import CommitFailed, CommitHitCorruption, RepairFailed, RetryableWriteError
from kvstore.storage.sqlite.errors import is_malformed


class ConnectionGuard:
    """A reusable context manager that turns such an error into CommitFailed, and cannot be entered afterwards."""

    def __init__(self, database: Path) -> None:
        self._database = database
        self.connection: sqlite3.Connection | None = None
        """The write connection, or None if the database is not open."""
        self._failure: BaseException | None = None

    def usable_connection(self) -> sqlite3.Connection:
        if self.connection is None or self._failure is not None:
            raise CommitFailed(f"Write rejected because an earlier commit failed: {self._failure}")
        return self.connection

    __enter__ = usable_connection

    def __exit__(self, _type: object, failure: BaseException | None, _traceback: object) -> None:
        if failure is None or isinstance(failure, RetryableWriteError | RepairFailed):
            return
        self._failure = failure
        error_type = CommitHitCorruption if is_malformed(failure) else CommitFailed
        raise error_type(
            f"Commit failed in {self._database}: {failure}. The write may or may not be on disk, and it was not "
            "acknowledged. Check the disk. The node must restart and reload its state from disk."
        ) from failure
