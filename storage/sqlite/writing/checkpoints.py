"""Checkpoints that bound the size of the write-ahead log and free disk space when the disk is full."""

import sqlite3
from contextlib import suppress

from kvstore.storage.disk_faults import wait_for_disk
from kvstore.storage.disk_usage import RESERVE_FILE_BYTES
from kvstore.storage.engine import OutOfDiskSpace, RetryableWriteError
from kvstore.storage.sqlite import schema
from kvstore.storage.sqlite.data_directory import DataDirectory
from kvstore.storage.sqlite.errors import is_disk_full, rollback_on_error
from kvstore.storage.sqlite.writing.reserve import DiskReserve


class Checkpointer:
    """Decides when to copy the write-ahead log into the database, and when to release the reserved disk space.

    All methods run in the writer thread and use the writer's connection, the only connection that may checkpoint.
    """

    def __init__(self, directory: DataDirectory, reserve: DiskReserve) -> None:
        self._directory = directory
        self._reserve = reserve
        self._freed_at_sequence = -1
        """The commit count when a full disk last caused a checkpoint. Another checkpoint frees nothing until the next
        commit.
        """
        self._commits_since_checkpoint = 0
        self._pages_at_last_check = 0
        self._pages_when_blocked = 0
        """The log's size in pages when readers last blocked a checkpoint, or 0 if no checkpoint is blocked."""
        self.may_have_emptied_log = True
        """Set by every checkpoint that copies the whole log. The writer resets it after the next commit."""

    def refill_reserve(self) -> bool:
        """Reserve enough disk space for the next checkpoint. Return False if the disk has too little space."""
        return self._reserve.refill(self._directory.bytes_to_grow(schema.PAGE_BYTES))

    def free_space(self, connection: sqlite3.Connection, commit_sequence: int) -> bool:
        """Free disk space for a transaction that failed on a full disk. Return False if nothing is left to free.

        A checkpoint is tried first, because SQLite can then overwrite the write-ahead log. After that, the file that
        reserves disk space is shrunk piece by piece.
        """
        if self._freed_at_sequence != commit_sequence:
            self._freed_at_sequence = commit_sequence
            if self._directory.pages_in_log() and self.checkpoint(connection):
                return True
        return self._reserve.release()

    def checkpoint_if_due(self, connection: sqlite3.Connection) -> None:
        """Count a commit, and run a checkpoint if the log is long or if the disk may soon be too full for one.

        If a long read blocks the checkpoint, the log keeps growing. The next attempt comes when the log has grown by
        another WAL_CHECKPOINT_PAGES.
        """
        self._commits_since_checkpoint += 1
        pages = self._directory.pages_in_log()
        if abs(pages - self._pages_at_last_check) < schema.WAL_CHECK_INTERVAL_PAGES:
            return
        self._pages_at_last_check = pages
        if pages < self._pages_when_blocked:
            self._pages_when_blocked = 0
        size = pages * schema.PAGE_BYTES
        free, _ = self._directory.free_bytes()
        is_reserve_full = self.refill_reserve()
        is_due = size > schema.WAL_BYTES_MAX or size > free // 2 or not is_reserve_full
        may_retry = not self._pages_when_blocked or pages >= self._pages_when_blocked + schema.WAL_CHECKPOINT_PAGES
        if is_due and may_retry:
            self._pages_when_blocked = 0 if self.checkpoint(connection) else pages
        elif pages >= schema.WAL_CHECKPOINT_PAGES or self._commits_since_checkpoint >= schema.WAL_CHECKPOINT_COMMITS:
            with suppress(OutOfDiskSpace):
                self._run(connection, "PASSIVE")
                self.refill_reserve()  # This returns the space that was held for the checkpoint.

    def _run(self, connection: sqlite3.Connection, mode: str) -> bool:
        """Run one checkpoint, and return False if it was blocked. Raises OutOfDiskSpace or sqlite3.Error."""
        self._commits_since_checkpoint = 0
        try:
            is_blocked, pages, copied = connection.execute(f"PRAGMA wal_checkpoint({mode})").fetchone()
        except sqlite3.Error as error:
            if is_disk_full(error, self._directory.path):
                raise OutOfDiskSpace from error
            self._directory.forget_copied_pages()
            raise
        self.may_have_emptied_log |= copied == pages
        return not is_blocked

    def checkpoint(self, connection: sqlite3.Connection) -> bool:
        """Copy the write-ahead log into the database and empty it. Return False if readers or a full disk prevent that.

        The log's contents are durable either way. Writes are blocked during a checkpoint, so it waits only long enough
        for the node's own queries, and not for another program's transaction. On a full disk, a short log file keeps
        its size, because another program could otherwise take the freed space.
        """
        keeps_file_size = (
            self._directory.free_bytes()[0] < RESERVE_FILE_BYTES
            and self._directory.log.exists()
            and self._directory.log.stat().st_size <= RESERVE_FILE_BYTES
        )
        wait_for_disk()
        mode = "RESTART" if keeps_file_size else "TRUNCATE"
        connection.execute(f"PRAGMA busy_timeout = {schema.READERS_WAIT_MS}").fetchall()
        try:
            while True:
                try:
                    return self._run(connection, mode)
                except OutOfDiskSpace:
                    if not self._reserve.release():  # The log stays as it is until disk space is available.
                        return False
        finally:
            self.refill_reserve()
            connection.execute(f"PRAGMA busy_timeout = {schema.BUSY_TIMEOUT_MS}").fetchall()

    def trim_log_file(self, connection: sqlite3.Connection) -> None:
        """Remove the bytes after the last commit from the log file, unless another program holds the write lock.

        If another program holds the lock, those bytes are its transaction in progress.
        """
        with suppress(RetryableWriteError), rollback_on_error(connection, self._directory.path):
            connection.execute("BEGIN IMMEDIATE")
            self._directory.trim_log_file()
            connection.execute("ROLLBACK")
