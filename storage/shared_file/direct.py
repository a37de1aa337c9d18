"""Reads one key from the SQLite file in the caller's thread, without waiting for another process or for a commit.

A direct read either returns the committed entry or raises DirectReadDeclined. The caller then uses an ordinary
transaction, which waits for locks, recovers from crashes and reports errors. There are two ways to read directly.

A locked read is one SELECT on a read-only connection with no busy timeout. It is always possible, but SQLite spends
more than ten system calls on taking the shared lock, looking for a hot journal and releasing the lock.

An unlocked read is one SELECT on a connection that treats the file as immutable, followed by one stat(). Its result is
used only if the file's inode, size and change time (ctime) are still those of a snapshot. That is safe because:

1. The snapshot's ctime was already in the past, by the clock that the kernel stamps files with, before a locked read
   succeeded. The locked read proves that the file then held only committed, durable data and that nobody was writing.
2. Every later write therefore sets a different ctime, and the kernel sets it before it changes the data. This holds
   for a commit, for pages that a large transaction writes early, and for a program that overwrites the file.
3. So if stat() shows the same ctime after the SELECT, the file has not changed since the locked read.

Step 2 needs a file system that is known to behave this way, and a wall clock that was not set back. Unlocked reads are
used only while both hold.
"""

import os
import sqlite3
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from kvstore.process.forks import abandon
from kvstore.process.interruptions import raise_if_interruption
from kvstore.process.unpatched import NativeRLock
from kvstore.storage.engine import StorageError
from kvstore.storage.filesystem_check import has_reliable_ctime
from kvstore.storage.io_errors import log_failed_read
from kvstore.storage.record import Record
from kvstore.storage.shared_file import forks, schema
from kvstore.storage.shared_file.rows import decode_entry_row
from kvstore.storage.sqlite.errors import is_corruption
from kvstore.storage.sqlite.pragmas import connect
from kvstore.storage.sqlite.rows import SqlRow

READS_BEFORE_SNAPSHOT = 16
"""The reader starts to bypass SQLite's file locks only after this many reads have found the file unchanged.

Bypassing the locks needs a new connection, which is not worth opening for a file that changes often.
"""

CLOCK_TOLERANCE_NS = 1_000_000
"""Reads that bypass SQLite's file locks remain safe if the wall clock is set back by less than this.

Such reads detect a write by the file's change time (ctime), and start only when that time is at least twice this old.
"""

_CLOCK_REALTIME_COARSE = 5
"""Linux's number for the clock that stamps files. The time module has no name for it."""

_SECOND_NS = 1_000_000_000

Stamp = tuple[int, int, int, int]
"""The device, inode, size and ctime in nanoseconds of a file."""


class DirectReadDeclined(Exception):
    """The key cannot be read from the file without waiting right now. The caller must read it in an ordinary
    transaction.
    """


class _UnlockedSnapshot(NamedTuple):
    """A SQLite connection that takes no file locks, with the data needed to check that the file is unchanged."""

    connection: sqlite3.Connection
    stamp: Stamp
    clock_offset_min_ns: int
    """The lowest allowed value of the wall clock minus the monotonic clock. A lower one means that the clock was set
    back.
    """


class DirectReader:
    """Reads single keys from the SQLite file in the calling thread. Threads take turns, each for one SELECT."""

    def __init__(self, path: str) -> None:
        self._path = path
        self.guard = NativeRLock()
        """The lock held while a connection is in use. It is a native lock even under gevent, as its holder never
        yields.
        """
        self._locked: sqlite3.Connection | None = None
        self._snapshot: _UnlockedSnapshot | None = None
        self._last_stamp: Stamp | None = None
        self._unchanged_reads = 0
        self._has_reliable_ctime = False
        self._is_closed = False
        forks.register(self)

    def entry(self, key: bytes, identity: tuple[int, int] | None, may_queue: bool) -> Record | None:
        """Return a key's verified record, or None if it has no row. Raises DirectReadDeclined.

        `identity` is the device and inode that the path must still have. `may_queue` says whether to wait if another
        thread is using this reader.
        """
        try:
            if not self.guard.acquire(may_queue):  # inside the try block, so that Ctrl-C cannot leave the guard held
                raise DirectReadDeclined
            rows = self._read_unlocked(key)
            if rows is None:
                rows = self._read_locked(key, identity)
            if self._is_closed:  # close() could not wait for this read.
                self._disconnect()
            return decode_entry_row(rows[0]) if rows else None
        except (sqlite3.Error, StorageError, OSError) as error:
            raise_if_interruption(error)
            if getattr(error, "sqlite_errorcode", None) != sqlite3.SQLITE_BUSY:
                self._disconnect()
            if is_corruption(error):
                log_failed_read(self._path, error)
            raise DirectReadDeclined from error
        finally:
            try:  # noqa: SIM105 - a signal handler could run inside suppress(), before the release
                self.guard.release()
            except RuntimeError:  # it was not acquired
                pass

    def close(self, may_wait: bool) -> None:
        """Close the connections, as SharedFile.close() describes. Later reads are declined."""
        self._is_closed = True
        self.guard.call(self._disconnect, may_wait)

    def forget_connection(self) -> None:
        """Abandon the connections that a forked child inherited from its parent, without closing them."""
        if self._locked is not None:
            abandon(self._locked)
        if self._snapshot is not None:
            abandon(self._snapshot.connection)
        self._locked = None
        self._snapshot = None

    def _read_unlocked(self, key: bytes) -> list[SqlRow] | None:
        """Read the key's rows without taking file locks. Return None if that is not set up or the file has changed."""
        if self._snapshot is None:
            return None
        connection, stamp, clock_offset_min_ns = self._snapshot
        try:
            rows = connection.execute(schema.SELECT_ENTRY, (key,)).fetchall()
        except (sqlite3.Error, MemoryError) as error:  # a concurrent write can make the pages look like anything
            if is_corruption(error) and _stamp_of(self._path) == stamp:
                log_failed_read(self._path, error)
            rows = None
        if rows is None or _stamp_of(self._path) != stamp or time.time_ns() - time.monotonic_ns() < clock_offset_min_ns:
            self._drop_snapshot()
            return None
        return rows

    def _read_locked(self, key: bytes, identity: tuple[int, int] | None) -> list[SqlRow]:
        stamp = _stamp_of(self._path)
        if self._is_closed or stamp[:2] != identity:
            self._disconnect()
            raise DirectReadDeclined
        if (locked := self._locked) is None:
            locked = self._locked = self._connect("mode=ro")  # Read-only, so it never has to roll a hot journal back.
            self._has_reliable_ctime = has_reliable_ctime(self._path)
        self._unchanged_reads = self._unchanged_reads + 1 if stamp == self._last_stamp else 0
        self._last_stamp = stamp
        clock_offset_ns = self._clock_offset_if_snapshot_is_due(stamp)
        rows = locked.execute(schema.SELECT_ENTRY, (key,)).fetchall()
        # If another program has switched the file to a write-ahead log, commits no longer change the file itself.
        if clock_offset_ns is not None and locked.execute("PRAGMA journal_mode").fetchall() != [("wal",)]:
            unlocked = self._connect("mode=ro&immutable=1")
            self._snapshot = _UnlockedSnapshot(unlocked, stamp, clock_offset_ns - CLOCK_TOLERANCE_NS)
        return rows

    def _clock_offset_if_snapshot_is_due(self, stamp: Stamp) -> int | None:
        """Check whether reads can safely start to bypass SQLite's file locks.

        They can once every future write is certain to give the file a different change time (ctime) than the one in
        `stamp`. In that case, return the wall clock minus the monotonic clock. Otherwise return None.
        """
        if sys.platform != "linux" or not self._has_reliable_ctime or self._unchanged_reads < READS_BEFORE_SNAPSHOT:
            return None
        monotonic_ns = time.monotonic_ns()  # first, so that a pause here can only make the offset too strict
        offset_ns = time.time_ns() - monotonic_ns
        ctime_ns = stamp[3]
        is_past = ctime_ns + 2 * CLOCK_TOLERANCE_NS < time.clock_gettime_ns(_CLOCK_REALTIME_COARSE)
        has_fractions = ctime_ns % _SECOND_NS != 0  # ext4 with small inodes stores whole seconds
        return offset_ns if is_past and has_fractions else None

    def _connect(self, options: str) -> sqlite3.Connection:
        uri = f"{Path(self._path).as_uri()}?{options}"
        return connect(uri, schema.DIRECT_READ_SETTINGS, uri=True, check_same_thread=False, timeout=0)

    def _drop_snapshot(self) -> None:
        snapshot, self._snapshot = self._snapshot, None
        self._unchanged_reads = 0
        if snapshot is not None:
            with suppress(sqlite3.Error):
                snapshot.connection.close()

    def _disconnect(self) -> None:
        self._drop_snapshot()
        locked, self._locked = self._locked, None
        if locked is not None:
            with suppress(sqlite3.Error):
                locked.close()


def _stamp_of(path: str) -> Stamp:
    status = os.stat(path)
    return status.st_dev, status.st_ino, status.st_size, status.st_ctime_ns
