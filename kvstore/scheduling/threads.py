"""Real threads that work inside any program: under gevent or eventlet, after any kind of fork, and with signals.

`concurrent.futures` does not. Its threads become greenlets under monkey-patching, and it joins them at exit even in a
forked child that lacks them. An exception from a signal handler can also leave the lock of one of its futures held.
"""

import _queue
import _socket
import asyncio
import inspect
import math
import os
import sys
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any, Protocol, cast

from kvstore.process.forks import Process, this_process
from kvstore.process.unpatched import NativeSocket, is_patched, is_patched_by_gevent, monotonic, native_lock, unpatched
from kvstore.scheduling.blocking_call import WAIT_SLICE_S

POLL_S = 0.0005
"""The first pause of a greenlet that polls an Event under eventlet. The pauses grow by a tenth of the time waited."""
POLL_S_MAX = 0.02
"""The longest such pause, which bounds the delay of a watch's event or a granted lock."""
SLEEP_WAIT_S_MAX = 1.0
"""The longest wait for other threads to fall asleep. A thread of the application may never do so."""

_BLOCKING_CODE = ("kvstore.storage.shared_file.", "logging.handle", "gevent.hub.run", "eventlet.hubs.")
"""The modules and functions that hold a lock that the client's threads need, or that run all greenlets of a thread."""


def start_thread(name: str, function: Callable[[], object]) -> None:
    """Run a function on a new real thread, which does not keep the program from exiting."""
    if is_patched():
        unpatched("_thread", "start_new_thread")(_run_as_own_thread, (function,))
    else:
        _OwnThread(target=function, name=name, daemon=True).start()


def may_wait_for_threads() -> bool:
    """Return False if waiting for the client's threads could deadlock the caller.

    A destructor or a signal handler runs on top of whatever code it interrupts. The call stack shows that code, so
    ordinary calls need no bookkeeping.
    """
    if sys.is_finalizing():
        return False
    frame = inspect.currentframe()
    while frame is not None:
        name = f"{frame.f_globals.get('__name__')}.{frame.f_code.co_name}"
        if frame.f_code is _run_as_own_thread.__code__ or name.startswith(_BLOCKING_CODE):
            return False
        frame = frame.f_back
    return True


def _run_as_own_thread(function: Callable[[], object]) -> None:
    """Mark the call stack of a thread for may_wait_for_threads()."""
    function()


class _OwnThread(threading.Thread):
    def _bootstrap(self) -> None:
        """Mark the stack even before run(), because the garbage collector can run while start() is still waiting."""
        _run_as_own_thread(super()._bootstrap)  # type: ignore[misc]


def is_uwsgi_master() -> bool:
    uwsgi: Any = sys.modules.get("uwsgi")
    return hasattr(uwsgi, "masterpid") and uwsgi.worker_id() == 0 and uwsgi.masterpid() in (0, os.getpid())


def prepare_for_uwsgi_fork() -> None:
    """Call this after waiting for a thread. uWSGI's master process may fork next, without Python's hooks."""
    if is_uwsgi_master():
        let_threads_fall_asleep()


def let_threads_fall_asleep() -> None:
    """Wait until no other thread is running, so that a fork without Python's hooks is safe.

    If a thread is waiting for the interpreter lock during such a fork, the child hangs once it starts a thread.
    """
    others = [task for task in Path("/proc/self/task").glob("*") if task.name != str(threading.get_native_id())]
    deadline_s = monotonic() + SLEEP_WAIT_S_MAX
    quiet_checks = 0
    while quiet_checks < 2 and monotonic() < deadline_s:  # One check can miss a thread that wakes another.
        time.sleep(POLL_S)
        quiet_checks = quiet_checks + 1 if all(map(_is_asleep, others)) else 0


def _is_asleep(task: Path) -> bool:
    try:
        return (task / "stat").read_bytes().rpartition(b")")[2].startswith(b" S")
    except FileNotFoundError, ProcessLookupError:
        return True


class Event:
    """Like threading.Event, but a real thread can wake a greenlet with it, and an interrupted wait does no harm."""

    def __init__(self) -> None:
        self.is_set = False
        self.process = this_process()
        """The only process in which the event can be set."""
        self._wakers: list[Callable[[], object]] = []

    def set(self) -> None:
        """Wake all waiters. Call this only once."""
        self.is_set = True
        for wake in self._wakers.copy():
            wake()

    def wait(self, timeout_s: float = math.inf, unless: Event | None = None) -> None:
        """Block this thread or greenlet until the event is set, the timeout has passed, or `unless` is set.

        In a forked child, the wait of an inherited greenlet ends too.
        """
        began_s = monotonic()
        block = self._blocking_function(began_s)
        while not self.is_set and (left_s := began_s + timeout_s - monotonic()) > 0:
            if (unless is not None and unless.is_set) or not self.process.is_current():
                break
            block(min(left_s, WAIT_SLICE_S))
        prepare_for_uwsgi_fork()

    def _blocking_function(self, began_s: float) -> Callable[[float], object]:
        """Return a function that blocks for up to some seconds, and returns sooner once the event is set."""
        if is_patched_by_gevent():
            event = import_module("gevent.event").Event()
            self._wakers.append(partial(_HubCalls.of_this_thread().add, event.set))
            return cast("Callable[[float], object]", event.wait)
        if is_patched():  # eventlet has no way for another thread to wake a greenlet.
            return lambda seconds: time.sleep(min(seconds, POLL_S + (monotonic() - began_s) / 10, POLL_S_MAX))
        lock = native_lock()
        lock.acquire()
        self._wakers.append(lock.release)
        return partial(lock.acquire, True)


class _HubCalls:
    """Lets any thread run a function in a gevent hub.

    gevent's `run_callback_threadsafe` changes the loop's count of active watchers while the hub's thread may be doing
    the same. After one lost update, every wait in the program can raise LoopExit. An async watcher is safe.
    """

    def __init__(self, loop: Any) -> None:
        self._functions: deque[Callable[[], object]] = deque()
        self._watcher = loop.async_(ref=False)
        self._watcher.start(self._run)

    @classmethod
    def of_this_thread(cls) -> _HubCalls:
        """Return the instance for the calling thread's hub, which keeps it for as long as it exists."""
        hub = import_module("gevent").get_hub()
        if not hasattr(hub, "kvstore_calls"):
            hub.kvstore_calls = cls(hub.loop)
        return cast("_HubCalls", hub.kvstore_calls)

    def add(self, function: Callable[[], object]) -> None:
        self._functions.append(function)
        self._watcher.send()

    def _run(self) -> None:
        while self._functions:
            self._functions.popleft()()


class ThreadQueue[T](Protocol):
    """The queue on which one of the client's threads waits for work."""

    def put(self, item: T) -> None: ...

    def get(self, *, timeout: float | None = None) -> T: ...


def new_thread_queue() -> ThreadQueue[Any]:
    return _SocketQueue() if hasattr(os, "fork") else _queue.SimpleQueue()


class _SocketQueue[T]:
    """A queue whose one reader waits on a socket, so that the process can fork without Python's hooks.

    A thread that waits on a queue or lock is linked into a global table of waiters, with an entry on
    its own stack. Only the hooks clear that table. Without them, the child's first thread overwrites the stack, and the
    child crashes when it next uses that part of the table, even for an unrelated lock.
    """

    def __init__(self) -> None:
        self._items: _queue.SimpleQueue[T] = _queue.SimpleQueue()
        self._reader, self._writer = (NativeSocket(fileno=end.detach()) for end in _socket.socketpair())
        self._writer.setblocking(False)

    def put(self, item: T) -> None:
        self._items.put(item)
        with suppress(BlockingIOError):  # The reader has enough unread bytes to wake it.
            self._writer.send(b"\0")

    def get(self, *, timeout: float | None = None) -> T:
        """Return the next item. Raise queue.Empty after the timeout."""
        if timeout != self._reader.gettimeout():  # Setting it costs a system call.
            self._reader.settimeout(timeout)
        with suppress(TimeoutError, BlockingIOError):
            while self._items.empty():
                self._reader.recv(1024)
        return self._items.get_nowait()


class WorkerThread:
    """Runs blocking functions for an event loop, one at a time and in order. The thread ends with this object.

    A forked child may drop the object, but must create its own to run anything.
    """

    def __init__(self, name: str) -> None:
        self._jobs: ThreadQueue[Callable[[], None] | None] = new_thread_queue()
        start_thread(name, partial(_run_jobs, self._jobs))
        weakref.finalize(self, _end_thread, self._jobs, this_process()).atexit = False

    def submit[T](self, function: Callable[[], T]) -> asyncio.Future[T]:
        """Queue a function, and return a future of the running event loop. Cancelling it may skip the function."""
        future: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self._jobs.put(partial(_run_job, function, future))
        return future


def _end_thread(jobs: ThreadQueue[Callable[[], None] | None], process: Process) -> None:
    if process.is_current():
        jobs.put(None)


def _run_jobs(jobs: ThreadQueue[Callable[[], None] | None]) -> None:
    while (job := jobs.get()) is not None:
        job()
        del job  # It may refer to the owner of the WorkerThread, which must be free to end.


def _run_job(function: Callable[[], Any], future: asyncio.Future[Any]) -> None:
    if future.cancelled():
        return
    try:
        deliver = partial(future.set_result, function())
    except BaseException as error:
        deliver = partial(future.set_exception, error)
    with suppress(RuntimeError):  # The event loop has been closed.
        future.get_loop().call_soon_threadsafe(lambda: future.cancelled() or deliver())
