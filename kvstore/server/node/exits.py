"""Ends a node's process in time, even if its disk, its log or its event loop is blocked.

A forced exit is as safe as kill -9, because every acknowledged write is already on disk.
"""

import os
import signal
from concurrent.futures import Future
from threading import Thread, Timer
from typing import NoReturn

import structlog

from kvstore.server import logs

EXIT_FAILED = 1
"""The exit code of a node that cannot start, that stops because a commit failed, or that cannot finish its shutdown."""
CLOSE_TIMEOUT_S = 5.0
"""How long a stopping node waits for its disk. With the default drain timeout, the whole shutdown then fits into the
20 s that the Compose files allow."""
_STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)
log = structlog.get_logger()


def exit_now() -> NoReturn:
    """Flush the log within its time limit, and exit with EXIT_FAILED without any clean-up."""
    try:
        logs.flush()
    finally:
        os._exit(EXIT_FAILED)


def exit_within(timeout_s: float = CLOSE_TIMEOUT_S) -> None:
    """Force the process to exit if it is still running after `timeout_s`."""
    context = structlog.contextvars.get_contextvars()

    def give_up() -> None:
        log.error("shutdown timeout: exiting without closing the database; check whether the disk hangs", **context)
        exit_now()

    timer = Timer(timeout_s, give_up)
    timer.daemon = True
    timer.start()


def watch_stop_signals(name: str, timeout_s: float) -> Future[None]:
    """Return a future that completes on SIGTERM or SIGINT, after which node `name` has `timeout_s` to exit.

    A thread waits for the signals, because Python runs no handler while the main thread is stuck in a system call.
    Call this before starting other threads, so that they inherit the signal mask.
    """
    stop = Future[None]()
    stop.set_running_or_notify_cancel()

    def watch() -> None:
        signal.sigwait(_STOP_SIGNALS)
        structlog.contextvars.bind_contextvars(node=name)
        exit_within(timeout_s)
        stop.set_result(None)

    signal.pthread_sigmask(signal.SIG_BLOCK, _STOP_SIGNALS)
    for number in _STOP_SIGNALS:  # The parent may have ignored a signal, and macOS would then discard it.
        signal.signal(number, signal.SIG_DFL)
    Thread(target=watch, name="wait for a stop signal", daemon=True).start()
    return stop
