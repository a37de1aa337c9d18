"""The SharedFile class, which runs transactions one at a time on a SQLite file that other processes also use.

Any thread may call its methods. Each call makes one attempt: it waits at most BUSY_MS for a lock, and a commit waits at
most COMMIT_WAIT_S for readers. After FileBusy, the caller should pause and retry until its own deadline.

Only SQLite may open the file, because closing any descriptor of a file releases all of the process's POSIX locks on it.
"""

import math
import os
import sqlite3
import threading
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from pathlib import Path

from kvstore.process.forks import abandon, this_process
from kvstore.process.interruptions import raise_if_interruption
from kvstore.process.unpatched import NativeRLock, monotonic, unpatched
from kvstore.storage.engine import CommitFailed, DataDirectoryUnusable, OutOfDiskSpace, StorageError
from kvstore.storage.filesystem_check import network_file_system_of
from kvstore.storage.fsync import sync_parent_directories
from kvstore.storage.io_errors import log_failed_read
from kvstore.storage.record import Record
from kvstore.storage.shared_file import errors, forks, permissions, schema
from kvstore.storage.shared_file.direct import DirectReadDeclined, DirectReader
from kvstore.storage.shared_file.errors import EntryCorrupt, FileBusy, FileFailed, FileReplaced, FileUnusable
from kvstore.storage.shared_file.rows import file_checksum
from kvstore.storage.shared_file.transaction import CommitState, ReadTransaction, WriteTransaction
from kvstore.storage.sqlite.errors import is_disk_full, is_malformed, primary_code
from kvstore.storage.sqlite.pragmas import apply_settings, connect, require_supported_sqlite

_BUSY = (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED)
QUOTA_PROBE_BYTES = 48 << 20
"""The space that a large transaction needs with its journal. The rollback has freed it when the quota is probed."""
IDENTIFY_ATTEMPTS_MAX = 40
"""How many times to re-read the header of an unrecognised file that another process may still be creating."""
IDENTIFY_RETRY_S = 0.05
"""The pause between two attempts to recognise a file. Creating the file takes only a few milliseconds."""
_JOURNAL_MAGIC = bytes.fromhex("d9d505f920a163d7")
_JOURNAL_PAGE_COUNT = slice(16, 20)
"""See https://sqlite.org/fileformat2.html#the_rollback_journal"""
_UNUSABLE = (sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_CANTOPEN, sqlite3.SQLITE_PERM, sqlite3.SQLITE_READONLY)


class SharedFile:
    """A SQLite database file that several processes can read and write. It is created on first use if necessary."""

    def __init__(self, path: str | os.PathLike[str]) -> None:
        """Remember the path. The file is not opened until the first read or write."""
        self.path = os.path.abspath(os.fsdecode(path))
        self.guard = NativeRLock()
        """The lock held while the connection is in use. It is a native lock even under gevent, as its holder never
        yields.
        """
        self._connection: sqlite3.Connection | None = None
        self._process = this_process()
        self._identity: tuple[int, int] | None = None
        """The device and inode of the file when it was first opened, used to detect that the file was replaced."""
        self._is_closed = False
        self._was_replaced = False
        self._direct = DirectReader(self.path)
        forks.register(self)

    def read_direct(self, key: bytes, may_queue: bool) -> Record | None:
        """Read one key in the calling thread, without waiting for a transaction or another process.

        If this raises DirectReadDeclined, use read() instead. `may_queue` says whether to wait for another thread's
        direct read, which an event loop must not do.
        """
        if self._connection is None or not self._process.is_current():  # a transaction has to check the file first
            raise DirectReadDeclined
        return self._direct.entry(key, self._identity, may_queue)

    def read[T](self, work: Callable[[ReadTransaction], T], timeout_s: float = math.inf) -> T:
        """Call `work` in a read transaction, which sees a consistent snapshot of the file, and return its result.

        `timeout_s` limits the wait for other threads. Raises FileBusy, FileUnusable, FileFailed or EntryCorrupt.
        """
        return self._in_transaction(ReadTransaction, lambda _, transaction: work(transaction), timeout_s)

    def write[T](self, work: Callable[[WriteTransaction], T], timeout_s: float = math.inf) -> T:
        """Call `work` in an exclusive write transaction, commit its changes durably, and return its result.

        `work` is called at most once. If it raises, its changes are rolled back. After FileBusy, FileUnusable,
        FileFailed, EntryCorrupt or OutOfDiskSpace, nothing was changed. After CommitFailed, the outcome is unknown.
        After any other exception, the transaction's `commit_state` tells.
        """
        return self._in_transaction(WriteTransaction, partial(self._write, work), timeout_s)

    def _write[T](
        self, work: Callable[[WriteTransaction], T], connection: sqlite3.Connection, transaction: WriteTransaction
    ) -> T:
        self._check_journal_mode(connection)
        result = work(transaction)
        if transaction.is_dirty:
            transaction.finish()
            if transaction.clears_journal:
                self._commit_and_clear_journal(connection, transaction)
            else:
                self._commit(connection, transaction)
        transaction.commit_state = CommitState.COMMITTED
        return result

    def close(self, *, may_wait: bool = True) -> None:
        """Wait for the current transaction, then close the file permanently. Safe to call twice.

        Without `may_wait`, or if the caller has interrupted it, that transaction closes the connection when it ends.
        """
        self._reset_after_fork()
        self._is_closed = True
        self._direct.close(may_wait)  # Outside the guard, to avoid a deadlock: a fork takes both guards in any order.
        self.guard.call(self._disconnect, may_wait)

    def forget_connection(self) -> None:
        """Abandon the connection that a forked child inherited from its parent, without closing it."""
        self._process = this_process()
        if self._connection is not None:
            abandon(self._connection)
            self._connection = None

    def _reset_after_fork(self) -> None:
        """Reset the connections and locks if the process was forked without running Python's fork hooks.

        A thread that does not exist in the child may still hold one of the locks.
        """
        if not self._process.is_current():
            self.guard = NativeRLock()
            self._direct.forget_connection()
            self._direct = DirectReader(self.path)
            self.forget_connection()

    def _in_transaction[Transaction: ReadTransaction, T](
        self, kind: type[Transaction], use: Callable[[sqlite3.Connection, Transaction], T], timeout_s: float
    ) -> T:
        """Call `use` in a transaction, with the connection reserved for this thread, and translate SQLite's errors."""
        self._reset_after_fork()
        guard = self.guard
        try:  # The guard is acquired inside the try block, so that a signal handler's exception cannot leave it held.
            if not guard.acquire(timeout=min(max(timeout_s, 0), threading.TIMEOUT_MAX)):
                raise errors.busy_in_this_process()
            connection = transaction = None
            try:
                connection = self._ensure_connected()
                transaction = kind(connection)
                connection.execute("BEGIN IMMEDIATE" if kind is WriteTransaction else "BEGIN")
                result = use(connection, transaction)
                _roll_back(connection)  # This is not in a `finally` clause, where an exception would skip it.
            except BaseException as error:
                if connection is not None and transaction is not None:
                    transaction.close_scans()
                    _roll_back(connection)
                if isinstance(error, sqlite3.Error):
                    raise self._handle_sqlite_error(error, connection) from error
                raise
            if self._is_closed:
                self._disconnect()
            return result
        finally:
            try:  # noqa: SIM105 - a signal handler could run inside suppress(), before the release
                guard.release()
            except RuntimeError:  # It was not acquired.
                pass

    def _handle_sqlite_error(self, error: sqlite3.Error, connection: sqlite3.Connection | None) -> StorageError:
        if connection is not None and connection is not self._connection:  # See _ensure_connected().
            return errors.busy_in_this_process()
        translated = self._translate_error(error)
        if not isinstance(translated, FileBusy | OutOfDiskSpace):
            self._disconnect()  # The connection's state is unknown, so the next call opens a new one.
        return translated

    def _ensure_connected(self) -> sqlite3.Connection:
        if self._is_closed:
            raise FileUnusable(f"The file {self.path} was closed. Nothing was read or written.")
        if self._connection is not None and self._connection.in_transaction:
            # A signal handler or a finalizer has interrupted a transaction on this thread, which is retried later.
            _roll_back(self._connection)
            self._disconnect()
        if self._identity is not None and _identity_of(self.path) != self._identity:
            self._disconnect()
            self._was_replaced = True  # This is permanent, because a new file may soon reuse the old inode.
        if self._was_replaced:
            raise FileReplaced(
                f"The file {self.path} was removed or replaced while it was in use. Nothing was read or written. "
                "Close the file in every process and open it again."
            )
        if self._connection is None:
            self._connection = self._connect()
            self._identity = _identity_of(self.path)
        return self._connection

    def _connect(self) -> sqlite3.Connection:
        try:
            require_supported_sqlite()
        except DataDirectoryUnusable as error:
            raise FileUnusable(f"Cannot use {self.path}. {error}") from None
        directory = os.path.dirname(self.path)
        if not os.path.isdir(directory):
            raise FileUnusable(f"The directory {directory} does not exist. Create it, or choose another path.")
        if (network := network_file_system_of(self.path)) is not None:
            raise FileUnusable(
                f"Unsupported file system: {self.path} is on a network file system ({network}), where file locks are "
                "unreliable. Nothing was changed. Use a local disk, or run a cluster."
            )
        self._reject_foreign_file()
        permissions.create_if_missing(self.path)
        permissions.align_journal(self.path)
        connection = connect(self.path, check_same_thread=False, timeout=0)
        try:
            apply_settings(connection, schema.SETTINGS)
            self._ensure_tables(connection)
        except DataDirectoryUnusable as error:
            connection.close()
            raise FileUnusable(f"Cannot use {self.path}. {error}") from None
        except BaseException as error:
            connection.close()
            if isinstance(error, sqlite3.Error) and is_malformed(error):
                raise self._unreadable_file_error(error) from error
            raise
        return connection

    def _reject_foreign_file(self) -> None:
        """Raise FileUnusable if an existing file is not a kvstore file.

        The check takes no lock and changes neither the file nor its write-ahead log, if it has one.
        """
        if _is_missing_or_empty(self.path):
            return
        failure: BaseException | None = None
        failed_at = None
        for attempt in range(1, IDENTIFY_ATTEMPTS_MAX + 1):
            modification = _last_modification(self.path)
            try:
                self._identify_without_lock()
                if failure is not None and failed_at == _last_modification(self.path):  # No writer explains it.
                    log_failed_read(self.path, failure)
                return
            except FileUnusable as error:
                failure, failed_at = error.__cause__, modification
                if _is_missing_or_empty(self.path):  # Another process has rolled back an interrupted creation.
                    return
                # A file that another process is still creating can look invalid, but it then has a journal file.
                if attempt == IDENTIFY_ATTEMPTS_MAX or not os.path.exists(f"{self.path}-journal"):
                    if _has_interrupted_creation(self.path):  # The connection that takes locks rolls it back.
                        return
                    raise
                unpatched("time", "sleep")(IDENTIFY_RETRY_S)

    def _identify_without_lock(self) -> None:
        """Read the file's header once, without a lock, and raise FileUnusable if it is not a kvstore file."""
        uri = f"{Path(self.path).as_uri()}?mode=ro&immutable=1"
        try:
            with closing(sqlite3.connect(uri, uri=True, isolation_level=None)) as connection:
                # During a commit, and after a crash in one, the header can count pages that the file lacks. This
                # setting tolerates that. The connection that takes locks then waits for the commit or rolls it back.
                connection.execute("PRAGMA writable_schema = 1")
                # A kvstore file has its id from the first commit on. A non-empty file that looks empty is another
                # program's database whose contents are still in its write-ahead log.
                if not self._check_format(connection):
                    raise self._foreign_file_error()
        except sqlite3.Error as error:
            raise self._unreadable_file_error(error) from error

    def _check_format(self, connection: sqlite3.Connection) -> bool:
        """Return False for an empty database and True for a supported kvstore file. Otherwise raise FileUnusable."""
        # One statement reads all three, because another process may be creating the tables at this moment.
        version, application, tables = connection.execute(
            "SELECT user_version, application_id, (SELECT count(*) FROM sqlite_master) "
            "FROM pragma_user_version, pragma_application_id"
        ).fetchone()
        if not version and not application and not tables:
            return False
        if application != schema.APPLICATION_ID:
            raise self._foreign_file_error()
        if version > schema.SCHEMA_VERSION:
            raise FileUnusable(
                f"Unsupported schema: {self.path} has schema version {version}, but this release supports versions up "
                f"to {schema.SCHEMA_VERSION}. Nothing was changed. Use the newer release that wrote the file."
            )
        return True

    def _unreadable_file_error(self, error: sqlite3.Error) -> FileUnusable:
        return FileUnusable(
            f"Cannot use {self.path}: {error}. The file is not a kvstore database, is corrupt, or is not readable "
            "by this user. Nothing was changed."
        )

    def _foreign_file_error(self) -> FileUnusable:
        return FileUnusable(
            f"Invalid file: {self.path} is another program's database or a cluster node's database. "
            "Nothing was changed. Choose another file."
        )

    def _ensure_tables(self, connection: sqlite3.Connection) -> None:
        """Create the tables if the file is empty. This is one transaction, so a crash leaves all tables or none."""
        if self._check_format(connection):
            return
        try:
            connection.execute("BEGIN IMMEDIATE")
            if self._check_format(connection):  # Another process has created the tables in the meantime.
                return
            for table in schema.TABLES:
                connection.execute(table)
            connection.execute(schema.INSERT_FILE, (0, file_checksum(0)))
            connection.execute(f"PRAGMA application_id = {schema.APPLICATION_ID}")
            connection.execute(f"PRAGMA user_version = {schema.SCHEMA_VERSION}")
            sync_parent_directories(Path(self.path))  # After the commit, nothing would repeat a failed sync.
            connection.execute("COMMIT")
        except OSError as error:
            raise_if_interruption(error)
            raise FileFailed(
                f"I/O error: cannot sync the directory of {self.path}: {error}. Nothing was written. Check the disk."
            ) from error
        finally:
            _roll_back(connection)

    def _check_journal_mode(self, connection: sqlite3.Connection) -> None:
        """Raise FileUnusable if another program has switched the file to WAL mode, which persists in the file."""
        mode = connection.execute("PRAGMA journal_mode").fetchone()[0]
        if mode != schema.JOURNAL_MODE:
            raise FileUnusable(
                f"Another program has switched {self.path} to journal mode {mode}, which is unsafe with several "
                "processes. Nothing was written. Close and reopen the file in every process to reset the mode."
            )

    def _commit(self, connection: sqlite3.Connection, transaction: WriteTransaction) -> None:
        """Commit the transaction, waiting up to COMMIT_WAIT_S for readers to finish.

        SQLite admits no new readers while a commit waits, so a stream of short reads cannot starve the commit.
        """
        deadline_s = monotonic() + schema.COMMIT_WAIT_S
        while True:
            try:
                transaction.commit_state = CommitState.UNKNOWN
                connection.execute("COMMIT")
                transaction.commit_state = CommitState.COMMITTED
                return
            except sqlite3.Error as error:
                # SQLite reports remaining readers and a full disk before the commit point, so both can be rolled back.
                code = primary_code(error)
                if connection is not self._connection or self._is_disk_full(error):
                    transaction.commit_state = CommitState.NOT_APPLIED
                    raise
                if code not in _BUSY:
                    self._disconnect()
                    raise CommitFailed(
                        f"Commit failed in {self.path}: {error}. The write may or may not have been applied, and may "
                        "not survive a crash. Read the data before you retry, and check the disk."
                    ) from error
                transaction.commit_state = CommitState.NOT_APPLIED
                if monotonic() > deadline_s:
                    raise FileBusy(
                        f"File locked: another process is reading {self.path} and blocks all writes. It is probably a "
                        "tool with an open transaction, such as the sqlite3 shell or DB Browser. Nothing was written."
                    ) from error
            except BaseException:  # A signal that arrives during the COMMIT is handled just after it has returned.
                is_committed = connection is self._connection and not connection.in_transaction
                transaction.commit_state = CommitState.COMMITTED if is_committed else CommitState.UNKNOWN
                raise

    def _is_disk_full(self, error: sqlite3.Error) -> bool:
        return is_disk_full(error, Path(self.path).parent, QUOTA_PROBE_BYTES)

    def _commit_and_clear_journal(self, connection: sqlite3.Connection, transaction: WriteTransaction) -> None:
        """With a limit of 0, SQLite commits by truncating the journal, while it still holds the file's lock."""
        try:
            connection.execute("PRAGMA journal_size_limit = 0")
            self._commit(connection, transaction)
        finally:
            with suppress(sqlite3.Error):  # A failed commit closes the connection.
                connection.execute(f"PRAGMA journal_size_limit = {schema.JOURNAL_BYTES_MAX}")

    def _translate_error(self, error: sqlite3.Error) -> StorageError:
        code = primary_code(error)
        if code in _BUSY:
            return FileBusy(f"File locked: another process is using {self.path}. Nothing was read or written.")
        if self._is_disk_full(error):
            return OutOfDiskSpace(
                f"Disk full: there is no space left for {self.path} on its disk or in its disk quota. "
                "Nothing was written."
            )
        if code in _UNUSABLE:
            return FileUnusable(
                f"Cannot use {self.path}: {error}. Nothing was written. Check that it is a kvstore file, "
                "and that this user has write permission for the file and its directory."
            )
        if is_malformed(error):
            return EntryCorrupt(
                f"Corrupt file: SQLite cannot read {self.path}: {error}. Nothing was written. "
                "Restore the file from a backup."
            )
        return FileFailed(f"I/O error: cannot read or write {self.path}: {error}. Nothing was written.")

    def _disconnect(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            with suppress(sqlite3.Error):
                connection.close()


def _is_missing_or_empty(path: str) -> bool:
    return not os.path.exists(path) or os.path.getsize(path) == 0


def _last_modification(path: str) -> tuple[int, int] | None:
    try:
        status = os.stat(path)
    except OSError as error:
        raise_if_interruption(error)
        return None
    return status.st_mtime_ns, status.st_size


def _has_interrupted_creation(path: str) -> bool:
    """Return True if the file has a hot journal that says that it had no pages before the transaction."""
    try:
        with open(f"{path}-journal", "rb") as journal:
            header = journal.read(_JOURNAL_PAGE_COUNT.stop)
    except OSError as error:
        raise_if_interruption(error)
        return False
    return header.startswith(_JOURNAL_MAGIC) and header[_JOURNAL_PAGE_COUNT] == bytes(4)


def _identity_of(path: str) -> tuple[int, int] | None:
    try:
        status = os.stat(path)
    except OSError as error:
        raise_if_interruption(error)
        return None
    return status.st_dev, status.st_ino


def _roll_back(connection: sqlite3.Connection) -> None:
    """Roll back the open transaction, if any. If that fails, SQLite rolls it back when the file is next opened."""
    with suppress(sqlite3.Error):
        if connection.in_transaction:
            connection.execute("ROLLBACK")
