"""Tells a forked child which of the client's objects belong to its parent.

A child inherits every object and greenlet, but only the thread that forked. The client therefore follows these rules:

1. An object that owns a thread, task, event loop, lock or socket stores `this_process()` when it creates them, and
   checks `is_current()` before it uses them. Shared state, such as a background thread, is a `PerProcess` value.
2. A child never wakes, cancels, joins or waits for anything that it has inherited, and never reads or writes an
   inherited socket. This includes `close()`, finalizers and exit handlers. The child creates its own on first use.
3. If freeing an inherited object would break rule 2, as with a pending task, the child passes it to `abandon()`.
4. No other module compares process ids, because a child can get the id of an ancestor that has ended.
5. Correctness does not depend on `os.register_at_fork()`, because uWSGI forks without running those hooks. They serve
   only for work that cannot wait until the next use, such as holding a lock across the fork.
6. An idle thread never waits on a Python lock or queue, because that can crash a child that is forked without hooks.
   It takes its work from `new_thread_queue()` in scheduling/threads.py.
7. An inherited lease, stream or call reports that it does not work in the child, and its use raises an error.
"""

import ctypes
import mmap
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from operator import getitem
from typing import cast

_MADV_WIPEONFORK = 18
"""The Linux advice that gives every child a page of zeros in place of a copy. The mmap module lacks the constant."""


class Process:
    """The identity of one process. Get it from this_process()."""

    def __init__(self) -> None:
        self._successors: dict[int, Process] = {}
        self.is_current: Callable[[], bool] = _flag_cleared_by_fork() or partial(self._has_id, os.getpid())
        """Return True in this process, and False in every process that was forked from it."""

    def __reduce__(self) -> tuple[Callable[[], Process], tuple[()]]:
        """A copied or unpickled object has no thread or socket of its original, so it belongs to its new process."""
        return this_process, ()

    def _has_id(self, pid: int, getpid: Callable[[], int] = os.getpid) -> bool:
        return not self._successors and getpid() == pid

    def successor(self) -> Process:
        """Return the identity of the child that has inherited this one. Threads that race get the same object."""
        return self._successors.setdefault(0, Process())


def _flag_cleared_by_fork() -> Callable[[], bool] | None:
    """Return a function that reads a flag which the kernel clears in a child, or None if the kernel cannot do that."""
    if sys.platform == "linux":
        with suppress(OSError):
            page = mmap.mmap(-1, 1, mmap.MAP_PRIVATE)
            with suppress(OSError):
                page.madvise(-1)
                return None  # An emulator such as QEMU accepts any advice, and ignores it.
            page.madvise(_MADV_WIPEONFORK)
            page[0] = 1
            return cast("Callable[[], bool]", partial(getitem, memoryview(page).cast("?"), 0))
    return None


_latest = Process()


def this_process() -> Process:
    """Return the identity of the calling process."""
    global _latest  # noqa: PLW0603 - the identity is global by nature
    process = _latest
    while not process.is_current():
        process = _latest = process.successor()
    return process


class PerProcess[T]:
    """A value that each process creates for itself on first use. A child keeps its parent's value, but never sees it.

    It takes no lock, so threads that race may each call `create`. All of them get the same value.
    """

    def __init__(self, create: Callable[[], T]) -> None:
        self._create = create
        self._values: dict[Process, T] = {}

    def get(self) -> T:
        """Return the value of this process, and create it if necessary."""
        if (process := _latest).is_current() and process in self._values:  # Many calls of the client come here.
            return self._values[process]
        return self._values.setdefault(this_process(), self._create())


def abandon(inherited: object) -> None:
    """Keep an inherited object from ever being finalized in this process, even when the interpreter exits."""
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(inherited))


if hasattr(os, "register_at_fork"):
    # Where only ids tell processes apart, each child must notice its fork before an ancestor's id can return.
    os.register_at_fork(after_in_child=this_process)
