"""Fork handlers that prevent a SQLite connection from being used in both the parent and the child process.

SQLite keeps a per-process table of the file locks that it holds. A child inherits this table but not the locks. If the
process forked during a transaction, the child would believe that it holds the lock and would read or write without it.
A fork therefore waits until no transaction is in progress. The child then abandons the inherited connections without
closing them, and opens its own.

SharedFile notices a fork that bypasses Python's hooks at its next use. Such a fork cannot be made safe if another
thread was in a transaction at that moment.
"""

import os
import weakref
from _thread import RLock
from typing import Any, Protocol


class Forkable(Protocol):
    """An object that owns a SQLite connection and must be reset in a forked child."""

    guard: Any
    """The lock that a thread holds while it uses the connection. A fork waits for this lock."""

    def forget_connection(self) -> None:
        """Abandon the inherited connection without closing it. This is called in the child after a fork."""


_open: weakref.WeakSet[Any] = weakref.WeakSet()
_registry_lock = RLock()
_held: list[Forkable] = []


def register(holder: Forkable) -> None:
    """Make every future fork wait until `holder` is not using its connection, and reset `holder` in the child."""
    with _registry_lock:
        _open.add(holder)


def _before_fork() -> None:
    _registry_lock.acquire()
    _held[:] = sorted(_open, key=id)
    for holder in _held:
        holder.guard.acquire()


def _release_guards() -> None:
    for holder in reversed(_held):
        holder.guard.release()
    _held.clear()
    _registry_lock.release()


def _after_fork_in_child() -> None:
    for holder in _held:
        holder.forget_connection()
    _release_guards()


if hasattr(os, "register_at_fork"):  # Windows does not fork
    os.register_at_fork(before=_before_fork, after_in_parent=_release_guards, after_in_child=_after_fork_in_child)
