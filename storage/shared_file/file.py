"""SharedFile: one file on a local disk, with one connection for transactions, which run one at a time.

Any thread may call; they take turns. Each call is one attempt, which lasts as long as a transaction does and at most
BUSY_MS longer, or COMMIT_WAIT_S where others read: whoever is told FileBusy tries again, with a pause, until its own
deadline.

Nothing here opens the file but SQLite: to close any descriptor of a file drops all POSIX locks that the process has on
it.
"""

from __future__ import annotations

import os
import sqlite3
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TypeVar

from kvstore.storage.engine import CommitFailed, DataDirectoryUnusable, OutOfDiskSpace, StorageError
from kvstore.storage.fsync import sync_parent_directories
from kvstore.storage.record import Record
from kvstore.storage.shared_file import forks, schema
from kvstore.storage.shared_file.direct import DirectReadDeclined, DirectReader
from kvstore.storage.shared_file.errors import EntryCorrupt, FileBusy, FileFailed, FileUnusable
from kvstore.storage.shared_file.filesystem_check import network_file_system_of
from kvstore.storage.shared_file.rows import file_checksum
from kvstore.storage.shared_file.transaction import ReadTransaction, WriteTransaction
from kvstore.storage.sqlite.errors import MALFORMED_CODES
from kvstore.storage.sqlite.pragmas import apply_settings, read_pragma
from kvstore.storage.sqlite.rows import decode_text

T = TypeVar("T")

_BUSY = (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED)
IDENTIFY_ATTEMPTS_MAX = 40
IDENTIFY_RETRY_S = 0.05
"""How often, and at which interval, a file is looked into that may be in the making: that takes some milliseconds."""
_UNUSABLE = (sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_CANTOPEN, sqlite3.SQLITE_PERM, sqlite3.SQLITE_READONLY)


class SharedFile:
    """The file at a path, made when it is first used if it is not there."""

    def __init__(self, path: str | os.PathLike[str]) -> None:
        """Touches nothing yet."""
        self.path = os.path.abspath(os.fsdecode(path))
        self.guard = threading.RLock()
        """Held while the connection is in use."""
        self._connection: sqlite3.Connection | None = None
        self._pid = os.getpid()
        self._identity: tuple[int, int] | None = None
        """Device and number of the file that was opened first."""
        self._is_closed = self._was_replaced = False
        self._direct = DirectReader(self.path)
        forks.register(self)

    def read_direct(self, key: bytes, may_queue: bool) -> Record | None:
        """Return the entry without waiting for a transaction or another process. Raises Declined; then use read().

        may_queue: whether to wait for the direct read of another thread, which an event loop must not do.
        """
        if self._connection is None or self._pid != os.getpid():  # a transaction has to check the file first
            raise DirectReadDeclined
        return self._direct.entry(key, self._identity, may_queue)

    def read(self, work: Callable[[ReadTransaction], T]) -> T:
        """What the work makes of the file as it is at one moment.

        Raises FileBusy, FileUnusable, FileFailed, EntryCorrupt.
        """
        with self._locked_connection() as connection:
            connection.execute("BEGIN")
            try:
                return work(ReadTransaction(connection))
            finally:
                _roll_back(connection)

    def write(self, work: Callable[[WriteTransaction], T]) -> T:
        """What the work makes of the file while nobody else can change it; what it changed is on disk on return.

        The work is called once at most. What it raises undoes what it changed. Raises FileBusy, FileUnusable,
        FileFailed, EntryCorrupt and OutOfDiskSpace, after which surely nothing is changed; and CommitFailed.
        """
        with self._locked_connection() as connection:
            connection.execute("BEGIN IMMEDIATE")
            try:
                self._check_journal_mode(connection)
                transaction = WriteTransaction(connection)
                result = work(transaction)
                if transaction.is_dirty:
                    transaction.finish()
                    self._commit(connection)
            finally:
                _roll_back(connection)
            return result

    def close(self) -> None:
        """Closes it, for good, when the transaction under way has ended. Idempotent."""
        self._reset_after_fork()
        self._direct.close()  # not under the guard: a fork takes both guards, in either order
        with self.guard:
            self._is_closed = True
            self._disconnect()

    def forget_connection(self) -> None:
        """See forks.Forkable."""
        self._pid = os.getpid()
        if self._connection is not None:
            forks.keep_unclosed(self._connection)
            self._connection = None

    # ---------------------------------------------------------------------------------------------------------------

    def _reset_after_fork(self) -> None:
        """Start over after a fork that Python did not see. A thread that no longer exists may hold a guard."""
        if self._pid != os.getpid():
            self.guard = threading.RLock()
            self._direct.forget_connection()
            self._direct = DirectReader(self.path)
            self.forget_connection()

    @contextmanager
    def _locked_connection(self) -> Iterator[sqlite3.Connection]:
        """The connection, for this thread alone; what SQLite says becomes what the caller is told."""
        self._reset_after_fork()
        with self.guard:
            try:
                yield self._ensure_connected()
            except sqlite3.Error as error:
                translated = self._translate_error(error)
                if not isinstance(translated, FileBusy | OutOfDiskSpace):
                    self._disconnect()  # whatever state it is in: the next one looks at the file anew
                raise translated from error

    def _ensure_connected(self) -> sqlite3.Connection:
        if self._is_closed:
            raise FileUnusable(f"{self.path} was closed; nothing was read or written")
        if self._identity is not None and _identity_of(self.path) != self._identity:
            self._disconnect()
            self._was_replaced = True  # for good: the number of a file that is gone is soon another's
        if self._was_replaced:
            raise FileUnusable(
                f"{self.path} was removed or replaced while it was in use; nothing was read or written. Close it in "
                "every process, and open it again"
            )
        if self._connection is None:
            self._connection = self._connect()
            self._identity = _identity_of(self.path)
        return self._connection

    def _connect(self) -> sqlite3.Connection:
        directory = os.path.dirname(self.path)
        if not os.path.isdir(directory):
            raise FileUnusable(f"the folder {directory} does not exist; make it, or choose another place for the file")
        if (network := network_file_system_of(self.path)) is not None:
            raise FileUnusable(
                f"{self.path} lies on a network file system ({network}), whose locks can't be relied on; nothing was "
                "touched. Choose a local disk, or run a cluster"
            )
        self._reject_foreign_file()
        connection = sqlite3.connect(self.path, isolation_level=None, check_same_thread=False, timeout=0)
        try:
            connection.text_factory = decode_text
            apply_settings(connection, schema.SETTINGS)
            self._ensure_tables(connection)
        except DataDirectoryUnusable as error:
            connection.close()
            raise FileUnusable(f"{self.path} can't be used: {error}") from None
        except BaseException:
            connection.close()
            raise
        return connection

    def _reject_foreign_file(self) -> None:
        """Looks into the file without a lock and without any effect on it, not even on a write-ahead log beside it."""
        if not os.path.exists(self.path) or os.path.getsize(self.path) == 0:
            return
        for attempt in range(1, IDENTIFY_ATTEMPTS_MAX + 1):
            try:
                self._identify_without_lock()
            except FileUnusable:
                # Without its lock, a file that is just being made looks like anything; but its journal is there.
                if attempt == IDENTIFY_ATTEMPTS_MAX or not os.path.exists(f"{self.path}-journal"):
                    raise
                time.sleep(IDENTIFY_RETRY_S)
            else:
                return

    def _identify_without_lock(self) -> None:
        """Raises FileUnusable for what is not ours."""
        try:
            uri = f"{Path(self.path).as_uri()}?mode=ro&immutable=1"
            connection = sqlite3.connect(uri, uri=True, isolation_level=None)
            try:
                if not self._check_format(
                    connection
                ):  # what it says may stand in a log; ours says it from its first page on
                    raise self._foreign_file_error()
            finally:
                connection.close()
        except sqlite3.Error as error:
            raise FileUnusable(
                f"{self.path} can't be used: {error}. It is no database of this program's, or damaged, or not to be "
                "read by this user; nothing was touched"
            ) from error

    def _check_format(self, connection: sqlite3.Connection) -> bool:
        """Whether there is anything in the file. Raises FileUnusable where that is not ours."""
        version, application = (read_pragma(connection, name) for name in ("user_version", "application_id"))
        tables = connection.execute("SELECT count(*) FROM sqlite_master").fetchone()[0]
        if not version and not application and not tables:
            return False
        if application != schema.APPLICATION_ID:
            raise self._foreign_file_error()
        if version > schema.SCHEMA_VERSION:
            raise FileUnusable(
                f"{self.path} has schema version {version}, this program knows up to {schema.SCHEMA_VERSION}; nothing "
                "was touched. Use the newer program that wrote it"
            )
        return True

    def _foreign_file_error(self) -> FileUnusable:
        return FileUnusable(
            f"{self.path} is another program's database, or a node's; nothing was touched. Choose another file"
        )

    def _ensure_tables(self, connection: sqlite3.Connection) -> None:
        """Makes the tables where there are none, in one transaction: a crash leaves all of it or an empty file."""
        if self._check_format(connection):
            return
        connection.execute("BEGIN IMMEDIATE")
        try:
            if self._check_format(connection):  # another process was quicker
                return
            for table in schema.TABLES:
                connection.execute(table)
            connection.execute(schema.INSERT_FILE, (0, file_checksum(0)))
            connection.execute(f"PRAGMA application_id = {schema.APPLICATION_ID}")
            connection.execute(f"PRAGMA user_version = {schema.SCHEMA_VERSION}")
            connection.execute("COMMIT")
        finally:
            _roll_back(connection)
        sync_parent_directories(Path(self.path))

    def _check_journal_mode(self, connection: sqlite3.Connection) -> None:
        """Somebody may have set the file to a write-ahead log since it was opened, which lasts."""
        mode = connection.execute("PRAGMA journal_mode").fetchone()[0]
        if mode != schema.JOURNAL_MODE:
            raise FileUnusable(
                f"{self.path} was set to journal mode {mode} by another program, which is not safe for several "
                "processes; nothing was written. Close it everywhere and open it again, which sets it back"
            )

    def _commit(self, connection: sqlite3.Connection) -> None:
        """Nobody begins to read while a commit waits for readers, so those who read for moments don't hold it up."""
        deadline_s = time.monotonic() + schema.COMMIT_WAIT_S
        while True:
            try:
                connection.execute("COMMIT")
                return
            except sqlite3.Error as error:
                # Busy: readers would not go; full: no room. Both are said before the journal ends, so it is undone.
                code = _primary_code(error)
                if code == sqlite3.SQLITE_FULL:
                    raise
                if code not in _BUSY:
                    self._disconnect()
                    raise CommitFailed(
                        f"writing to {self.path} failed: {error}. What was being written may or may not be there, now "
                        "or after a crash; read before you write it again, and look after the disk"
                    ) from error
                if time.monotonic() > deadline_s:
                    raise FileBusy(
                        f"others read {self.path}, and nothing can be written to it until they are done: most likely "
                        "another program in one long transaction (a sqlite3 shell, DB Browser); nothing was written"
                    ) from error

    def _translate_error(self, error: sqlite3.Error) -> StorageError:
        code = _primary_code(error)
        if code in _BUSY:
            return FileBusy(f"other processes hold {self.path}; nothing was read or written")
        if code == sqlite3.SQLITE_FULL:
            return OutOfDiskSpace(f"there is no room on the disk of {self.path}; nothing was written")
        if code in _UNUSABLE:
            return FileUnusable(
                f"{self.path} can't be used: {error}; nothing was written. Check that it is a file of this program's, "
                "and that this user may write it and its folder"
            )
        if code in MALFORMED_CODES:
            return EntryCorrupt(
                f"{self.path} has changed on disk so that SQLite can't make sense of it: {error}; nothing was written. "
                "Restore it from a backup"
            )
        return FileFailed(f"{self.path} could not be read or written: {error}; nothing was written")

    def _disconnect(self) -> None:
        connection = self._connection
        self._connection = None
        if connection is not None:
            with suppress(sqlite3.Error):
                connection.close()


def _identity_of(path: str) -> tuple[int, int] | None:
    try:
        status = os.stat(path)
    except OSError:
        return None
    return status.st_dev, status.st_ino


def _roll_back(connection: sqlite3.Connection) -> None:
    """Ends the transaction, if there is one. Where that fails, whoever opens the file next plays the journal back."""
    with suppress(sqlite3.Error):
        if connection.in_transaction:
            connection.execute("ROLLBACK")


def _primary_code(error: sqlite3.Error) -> int:
    """SQLite's primary result code; 0 where it was Python's module that complained."""
    code: int = getattr(error, "sqlite_errorcode", 0)
    return code & 0xFF
