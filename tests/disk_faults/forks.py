"""Runs functions in forked processes, so that they need no clean-up."""

import gc
import os
import resource
import signal
import tempfile
import traceback
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from multiprocessing.connection import Connection, Pipe, wait
from pathlib import Path
from typing import Any, NamedTuple, NoReturn

SHARED_MEMORY = Path("/dev/shm")
CPU_S_MAX = 120
"""A case takes a fraction of a second, so this much processor time means an endless loop."""


class Crash(NamedTuple):
    reason: str


def run_forked(functions: Iterable[Callable[[], Any]], jobs: int) -> Iterator[tuple[Any, Any]]:
    """Yield each function with its result or a Crash, in the order in which they finish."""
    waiting, running = iter(functions), {}
    gc.freeze()
    try:
        while True:
            for function in islice(waiting, jobs - len(running)):
                reader, writer = Pipe(duplex=False)
                directory = tempfile.TemporaryDirectory(dir=SHARED_MEMORY if SHARED_MEMORY.is_dir() else None)
                if (pid := os.fork()) == 0:
                    _run_child(function, directory.name, writer)
                writer.close()
                running[reader] = function, pid, directory
            if not running:
                return
            for reader in wait(running):
                try:
                    result = reader.recv()
                except EOFError:
                    result = Crash("The process died without a result.")
                function, pid, directory = running.pop(reader)
                _end_child(pid, directory)
                yield function, result
    finally:
        for _, pid, directory in running.values():
            _end_child(pid, directory)


def result_of(function: Callable[[], Any]) -> Any:
    ((_, result),) = run_forked([function], 1)
    if isinstance(result, Crash):
        raise RuntimeError(f"A forked process failed:\n{result.reason}")
    return result


def _run_child(function: Callable[[], Any], directory: str, results: Connection) -> NoReturn:
    try:
        gc.disable()
        resource.setrlimit(resource.RLIMIT_CPU, (CPU_S_MAX, CPU_S_MAX))
        resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
        os.environ["PYTEST_DEBUG_TEMPROOT"] = directory
        results.send(function())
    except BaseException:
        results.send(Crash(traceback.format_exc()))
    finally:
        os._exit(0)


def _end_child(pid: int, directory: tempfile.TemporaryDirectory[str]) -> None:
    os.kill(pid, signal.SIGKILL)
    os.waitpid(pid, 0)
    directory.cleanup()
