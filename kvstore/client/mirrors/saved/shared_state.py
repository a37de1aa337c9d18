"""Shares the newest state of a mirror between the processes that were forked from its creator.

A new worker inherits the state of a parent that may have stopped following the store, as uWSGI's master does. Each
process therefore saves its changes to a log in a file without a name, which disappears with the last of them.
"""

import os
import weakref
from collections.abc import Callable, Iterable
from contextlib import suppress

from kvstore.client.mirrors.contents import MirroredValue
from kvstore.client.mirrors.saved.saved_state import Deletions, SavedState
from kvstore.client.mirrors.saved.state_log import DamagedLog, Stamp, StateLog
from kvstore.process.platforms import IS_POSIX

if IS_POSIX:
    import fcntl


class SharedState:
    """One process's view of the log. Callers hold forks.GUARD, and no method waits for another process."""

    def __init__(self, values: dict[str, MirroredValue], stamp: Stamp, now_s: Callable[[], float]) -> None:
        self._descriptor = _create_unnamed_file()
        self._status = os.fstat(self._descriptor)
        weakref.finalize(self, _close, self._descriptor, self._status).atexit = False
        self._saved = SavedState(StateLog(bytes(32), {}), now_s)
        self._saved.reset(values.copy(), stamp)
        self._saved.log.begin_empty(self._descriptor)

    @property
    def is_open(self) -> bool:
        return _is_open(self._descriptor, self._status)

    def note_changes(self, keys: Iterable[str], deletions: Deletions = ()) -> None:
        self._saved.note_changes(keys, deletions)

    def save(self, values: dict[str, MirroredValue], stamp: Stamp) -> bool:
        """Return False if another process holds the lock. After any other failure, the next save tries again."""
        saved, descriptor = self._saved, self._descriptor
        if not self.is_open:
            saved.discard_changes_except(())
            return True
        with suppress(OSError, DamagedLog):
            saved.read(descriptor)
            if saved.changes_to_save(values, stamp) is None:
                return True
            try:  # Unlike flock(), this lock excludes processes that share the descriptor.
                fcntl.lockf(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
                saved.read(descriptor)
                if (changes := saved.changes_to_save(values, stamp)) is not None:
                    saved.append(descriptor, changes, stamp)
                    if saved.log.needs_compaction:
                        saved.log.rewrite(descriptor, in_place=True)
            except BlockingIOError, PermissionError:
                return False
            finally:
                fcntl.lockf(descriptor, fcntl.LOCK_UN)
        return True

    def newest(self, values: dict[str, MirroredValue], stamp: Stamp) -> tuple[dict[str, MirroredValue], float]:
        """Merge an inherited state with the log. Return the result and the time of its last change."""
        if not self.is_open:
            return values, stamp.changed_at_s
        saved = self._saved
        with suppress(OSError, DamagedLog):
            saved.read(self._descriptor)
        unsaved = saved.changes_to_save(values, stamp) or {}
        merged = {key: value for key, value in (saved.log.values | unsaved).items() if value is not None}
        return merged, max(stamp.changed_at_s, saved.log.stamp.changed_at_s)


def _create_unnamed_file() -> int:
    with suppress(AttributeError, OSError):
        return os.memfd_create("kvstore mirror")
    import tempfile  # noqa: PLC0415 - slow to import, and not needed on Linux

    with tempfile.TemporaryFile() as file:
        return os.dup(file.fileno())


def _is_open(descriptor: int, status: os.stat_result) -> bool:
    """Return False in a daemon that has closed its inherited descriptors, and may have reused their numbers."""
    try:
        return os.path.samestat(os.fstat(descriptor), status)
    except OSError:
        return False


def _close(descriptor: int, status: os.stat_result) -> None:
    if _is_open(descriptor, status):
        os.close(descriptor)
