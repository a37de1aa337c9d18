"""Gives the workers of Python's fork server the store of the test that starts them.

The fork server starts once, and its workers get the environment of that moment. Python has no public way to restart it,
and its private one waits for all workers, including those of a pool that outlives a test.
"""

import os
import threading
from contextlib import suppress
from functools import cache
from multiprocessing import forkserver
from typing import Any

from kvstore.process.forks import PerProcess


@cache
def restart_on_changed_variables() -> None:
    """From now on, start a new fork server for a worker if the KVSTORE variables have changed since the last one."""
    restarter = PerProcess(_Restarter)
    connect = forkserver.connect_to_new_process
    vars(forkserver)["connect_to_new_process"] = lambda fds: restarter.get().connect(connect, fds)


class _Restarter:
    def __init__(self) -> None:
        self._server: Any = vars(forkserver)["_forkserver"]
        self._lock = threading.Lock()
        self._last_start: tuple[int, dict[str, str]] | None = None
        """The process id and the variables of the fork server that started the last worker."""
        self._retired_pids: list[int] = []

    def connect(self, connect: Any, fds: list[int]) -> object:
        with self._lock:
            variables = {name: value for name, value in os.environ.items() if "KVSTORE_" in name}
            state = vars(self._server)
            if (pid := state["_forkserver_pid"]) is not None and (pid, variables) != self._last_start:
                os.close(state["_forkserver_alive_fd"])  # The server exits after its last worker.
                state.update(_forkserver_pid=None, _forkserver_alive_fd=None)
                self._retired_pids = [*filter(_is_running, self._retired_pids), pid]
            pipes = connect(fds)
            self._last_start = state["_forkserver_pid"], variables
            return pipes


def _is_running(pid: int) -> bool:
    """Reap a child process if it has exited."""
    with suppress(ChildProcessError):
        return os.waitpid(pid, os.WNOHANG)[0] == 0
    return False
