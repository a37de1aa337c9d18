"""Recognizes the processes of `multiprocessing`, and the imports that it repeats in them.

With the start methods `forkserver` and `spawn`, the fork server or each worker runs the top level of the application's
modules again. Background work that a module starts must not be repeated there, just as `fork` does not repeat it.

This module never imports `multiprocessing`, because a process that has not loaded it is none of these processes.
"""

import sys
from collections.abc import Awaitable, Callable
from types import FrameType

START_POLL_S = 0.02
"""How often a new worker checks whether its imports have ended. Python has no hook for that moment."""
_POOL_MODULES = frozenset({"multiprocessing.pool", "multiprocessing.managers", "concurrent.futures.process"})
_SERVER_PACKAGES = frozenset({"granian", "hypercorn", "sanic", "uvicorn", "watchfiles"})
"""These start the application itself in workers of `multiprocessing`, as the master of gunicorn does with a fork."""
_HAS_FORK_SERVER_ARGUMENTS = any("from multiprocessing.forkserver import main" in word for word in sys.orig_argv)
_HAS_SPAWN_ARGUMENTS = "--multiprocessing-fork" in sys.orig_argv


def parent_pid() -> int | None:
    """Return the id of the process that has asked for this worker, or None until a worker runs its target."""
    parent_process = getattr(sys.modules.get("multiprocessing"), "parent_process", None)
    return None if parent_process is None else getattr(parent_process(), "pid", None)


def is_pool_worker() -> bool:
    return _target_module() in _POOL_MODULES


def is_started_by_multiprocessing() -> bool:
    return _HAS_FORK_SERVER_ARGUMENTS or _HAS_SPAWN_ARGUMENTS or parent_pid() is not None


def is_fork_server() -> bool:
    server = sys.modules.get("multiprocessing.forkserver")
    return _HAS_FORK_SERVER_ARGUMENTS and server is not None and server.get_inherited_fds() is None


def is_repeating_imports() -> bool:
    """Return True in the fork server, in a worker that is starting, and while a pool imports the module of a task."""
    stacks = sys._current_frames  # noqa: SLF001 - it is documented, and the caller may be the background thread
    return _is_starting() or (is_pool_worker() and any(map(_is_importing_task, stacks().values())))


async def is_server_worker(sleep: Callable[[float], Awaitable[object]]) -> bool:
    """Return True in a worker that runs the application, and needs its own background work. Wait for its target."""
    if is_fork_server():
        return False
    while _is_starting():
        await sleep(START_POLL_S)
    return _target_module().partition(".")[0] in _SERVER_PACKAGES


def _target_module() -> str:
    target = getattr(sys.modules["multiprocessing"].current_process(), "_target", None) if parent_pid() else None
    return getattr(target, "__module__", None) or ""


def _is_starting() -> bool:
    """Return True until a new process runs its target, which the fork server never does."""
    has_arguments = _HAS_FORK_SERVER_ARGUMENTS or _HAS_SPAWN_ARGUMENTS
    return has_arguments and "multiprocessing.spawn" in sys.modules and parent_pid() is None


def _is_importing_task(frame: FrameType | None) -> bool:
    """Return True if a stack runs the top level of a module because a queue of `multiprocessing` unpickles a task."""
    is_importing = False
    while frame is not None:
        if (module := str(frame.f_globals.get("__name__"))).startswith("multiprocessing."):
            return is_importing and module == "multiprocessing.queues"
        is_importing |= frame.f_code.co_name == "<module>"
        frame = frame.f_back
    return False
