"""Resumes mirrors in forked workers. kvstore/DESIGN.md explains which children count as workers."""

import inspect
import os
import sys
import weakref
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Protocol

from kvstore.client.mirrors import callbacks
from kvstore.process.start_methods import is_repeating_imports, is_server_worker
from kvstore.process.unpatched import NativeRLock, monotonic, unpatched
from kvstore.scheduling import timers
from kvstore.scheduling.threads import is_uwsgi_master

RESUME_AFTER_S = 1.0
"""A child that has neither called exec() nor exited after this time counts as a worker."""
GUARD = NativeRLock()
"""A fork waits for this lock, so that no child inherits a change that is only partly published."""
_SPAWNING_MODULES = frozenset({"subprocess", "gevent.subprocess"})
_MULTIPROCESSING_FORKERS = frozenset({"multiprocessing.popen_fork", "multiprocessing.forkserver"})

resumes_at_first_use = False
"""True in a child of `multiprocessing` that has not used kvstore, apart from the imports that it has repeated.

Callers of note_use() may check it first.
"""


class Forkable(Protocol):
    @property
    def has_pending_calls(self) -> bool: ...

    def check_at_next_read(self) -> None: ...

    def release_calls(self) -> None: ...

    def prepare_for_fork(self, *, is_in_on_change: bool = False) -> None: ...


_mirrors: weakref.WeakKeyDictionary[Forkable, None] = weakref.WeakKeyDictionary()
_resume_functions: dict[Forkable, Callable[[], None]] = {}


def register(mirror: Forkable) -> None:
    """Register a mirror once it has loaded."""
    _mirrors[mirror] = None
    if is_uwsgi_master():
        with GUARD:
            mirror.prepare_for_fork()
        _UwsgiHook.install(sys.modules["uwsgi"])


def resume_in_workers(mirror: Forkable, resume: Callable[[], None]) -> None:
    """Have each worker call a function that does not block, even if it never reads the mirror."""
    _resume_functions[mirror] = resume


def unregister(mirror: Forkable) -> None:
    _mirrors.pop(mirror, None)
    _resume_functions.pop(mirror, None)


def _registered() -> list[Forkable]:
    return [mirror for reference in _mirrors.keyrefs() if (mirror := reference()) is not None]


def hold_calls_of_repeated_import() -> bool:
    """Return True if `multiprocessing` is repeating an import. The `on_change` of a new mirror then waits for a use."""
    global resumes_at_first_use  # noqa: PLW0603 - see note_use()
    if not is_repeating_imports():
        return False
    resumes_at_first_use = True
    _check_at_next_read()
    return True


async def release_calls_in_server() -> None:
    """Stop waiting for a use if this process turns out to be a worker of a web server."""
    if await is_server_worker(timers.sleep):
        note_use()


def note_use() -> None:
    """Resume the calls of `on_change` in a child of `multiprocessing`, because it has used a client or a mirror."""
    global resumes_at_first_use  # noqa: PLW0603 - a plain variable is the cheapest check for each call of a client
    if resumes_at_first_use and not is_repeating_imports():
        resumes_at_first_use = False
        for mirror in _registered():
            mirror.release_calls()
        _resume()


def _calling_modules() -> list[str]:
    """Return the module of each frame on the stack, innermost first."""
    names = []
    frame = inspect.currentframe()
    while frame is not None:
        names.append(frame.f_globals.get("__name__", ""))
        frame = frame.f_back
    return names


def _before_fork() -> None:
    GUARD.acquire()
    if _mirrors and _SPAWNING_MODULES.isdisjoint(callers := _calling_modules()):
        for mirror in _registered():
            mirror.prepare_for_fork(is_in_on_change=callbacks.__name__ in callers)


def _after_fork_in_child() -> None:
    global resumes_at_first_use  # noqa: PLW0603 - see note_use()
    resumes_at_first_use = False
    with suppress(RuntimeError):  # uWSGI's py-call-osafterfork runs only this hook.
        GUARD.release()
    _check_at_next_read()
    # A child of an on_change function that got its own calls would fork again at each change.
    if not _resume_functions or {*_SPAWNING_MODULES, callbacks.__name__}.intersection(callers := _calling_modules()):
        return
    # Only the innermost frame counts, because a server that forks may itself run in a child of multiprocessing.
    if next((name for name in callers if name.startswith("multiprocessing.")), None) in _MULTIPROCESSING_FORKERS:
        resumes_at_first_use = True
    else:
        unpatched("_thread", "start_new_thread")(_resume_later, (unpatched("time", "sleep"),))


def _check_at_next_read() -> None:
    for mirror in _registered():
        mirror.check_at_next_read()


def _resume_later(sleep: Callable[[float], None]) -> None:
    sleep(RESUME_AFTER_S)
    _resume()


def _resume() -> None:
    for resume in list(_resume_functions.values()):
        with suppress(RuntimeError):  # The client is closed.
            resume()


def _wait_for_calls() -> None:
    deadline_s = monotonic() + callbacks.FIRST_CALLS_WAIT_S
    while any(mirror.has_pending_calls for mirror in list(_resume_functions)) and monotonic() < deadline_s:
        unpatched("time", "sleep")(callbacks.FIRST_CALLS_POLL_S)


class _UwsgiHook:
    """The `post_fork_hook` of uWSGI, which forks without Python's hooks. It also calls the application's hook."""

    _is_finalizing = staticmethod(sys.is_finalizing)

    def __init__(self, uwsgi: Any) -> None:
        self._uwsgi = uwsgi
        self._next_hook = getattr(uwsgi, "post_fork_hook", None)
        self._has_run = False

    @classmethod
    def install(cls, uwsgi: Any) -> None:
        if not isinstance(getattr(uwsgi, "post_fork_hook", None), cls):
            uwsgi.post_fork_hook = cls(uwsgi)

    def __call__(self) -> None:
        self._has_run = True
        _check_at_next_read()
        if self._uwsgi.worker_id() == 0:  # The hook of a mule may never return.
            _resume()
        try:
            if self._next_hook is not None:  # It may open the connections that on_change uses.
                self._next_hook()
        finally:
            _resume()
            _wait_for_calls()

    def __del__(self) -> None:
        """Wrap a hook that has replaced this one. uWSGI has only one, and importing uwsgidecorators overwrites it."""
        if not (self._has_run or self._is_finalizing()):
            self.install(self._uwsgi)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before_fork, after_in_parent=GUARD.release, after_in_child=_after_fork_in_child)
