"""Gives access to real threads and sockets, even if gevent or eventlet has monkey-patched the standard library."""

from __future__ import annotations

import _socket
import _thread
import importlib
import sys
from collections.abc import Callable
from typing import Any


class NativeSocket(_socket.socket):
    """A socket that belongs to no greenlet or thread. It closes silently when its last reference is dropped."""

    # Python code in a finalizer would swallow an exception that a signal handler raises.
    __del__ = _socket.socket.close


class NativeRLock:
    """A reentrant lock between real threads. Waiting for it blocks all greenlets of the waiting thread.

    The class keeps only the lock's methods, because eventlet replaces every RLock that it finds with a green one.
    """

    def __init__(self) -> None:
        lock = _thread.RLock()
        self.acquire = lock.acquire
        self.release = lock.release

    def __enter__(self) -> None:
        self.acquire()

    def __exit__(self, *_: object) -> None:
        self.release()

    def call(self, function: Callable[[], None], may_wait: bool) -> None:
        """Call a function with the lock held. Without `may_wait`, skip the call if another thread holds the lock."""
        if self.acquire(may_wait):
            try:
                function()
            finally:
                self.release()


def unpatched(module: str, name: str) -> Any:
    """Return an attribute of a standard library module, as it was before any monkey-patching."""
    if _is_patched_by_eventlet():
        return getattr(sys.modules["eventlet.patcher"].original(module), name)
    if is_patched_by_gevent():
        return sys.modules["gevent.monkey"].get_original(module, name)
    return getattr(sys.modules.get(module) or importlib.import_module(module), name)


def is_patched() -> bool:
    """Return True if gevent or eventlet has monkey-patched the standard library. Importing them alone does not."""
    is_imported = "gevent.monkey" in sys.modules or "eventlet.patcher" in sys.modules  # Every call checks this.
    return is_imported and (is_patched_by_gevent() or _is_patched_by_eventlet())


def native_lock() -> _thread.LockType:
    """Return a lock that works between real threads. Waiting for it blocks all greenlets of the waiting thread."""
    lock: _thread.LockType = unpatched("_thread", "allocate_lock")()
    return lock


def is_patched_by_gevent() -> bool:
    return "gevent.monkey" in sys.modules and bool(sys.modules["gevent.monkey"].is_anything_patched())


def _is_patched_by_eventlet() -> bool:
    return "eventlet.patcher" in sys.modules and bool(sys.modules["eventlet.patcher"].already_patched)
