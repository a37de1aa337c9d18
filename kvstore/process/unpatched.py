"""Gives access to real threads, sockets and time, even if another library has monkey-patched the standard library."""

import _socket
import _thread
import importlib
import sys
import time
from collections.abc import Callable
from functools import partial
from importlib.machinery import BuiltinImporter, ModuleSpec
from importlib.util import module_from_spec
from typing import Any


def _real_monotonic() -> Callable[[], float]:
    """Return a built-in function that reads the same clock as time.monotonic(), but that is never mocked.

    freezegun replaces every reference to the functions of `time`, so this one comes from a second instance of that
    module. Some versions of time-machine patch the C function behind monotonic(), but not the one behind
    perf_counter(). Both read the same clock.
    """
    private_time = module_from_spec(ModuleSpec("time", BuiltinImporter))  # type: ignore[arg-type]
    BuiltinImporter.exec_module(private_time)
    clock: Callable[[], float] = private_time.perf_counter
    return clock


monotonic = _real_monotonic()
"""The client's clock for timeouts and leases, in seconds. freezegun and time-machine cannot stop or move it."""


def _real_boot_time() -> Callable[[], float]:
    clock_name = "CLOCK_MONOTONIC" if sys.platform == "darwin" else "CLOCK_BOOTTIME"
    if not hasattr(time, clock_name):  # On Windows, the monotonic clock keeps running.
        return monotonic
    return partial(time.clock_gettime, getattr(time, clock_name))


boot_time = _real_boot_time()
"""A monotonic clock, in seconds, that also counts the time for which the machine was suspended."""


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
        self.is_held_by_this_thread: Callable[[], bool] = lock._is_owned  # type: ignore[attr-defined]  # noqa: SLF001

    def __enter__(self) -> None:
        self.acquire()

    def __exit__(self, *_: object) -> None:
        self.release()

    def call(self, function: Callable[[], None], may_wait: bool) -> None:
        """Call a function with the lock held.

        Skip the call if the caller has interrupted the lock's holder, or if it would have to wait without `may_wait`.
        """
        if not self.is_held_by_this_thread() and self.acquire(may_wait):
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
