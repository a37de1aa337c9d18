"""Stops a command cleanly on Ctrl-C, SIGTERM or SIGHUP, and tells the user what happened to a write in progress.

By default, Python raises KeyboardInterrupt wherever the program happens to be, even in an import, in a destructor or
during shutdown. Here a signal instead cancels the coroutine that `run()` is running, which lets that coroutine clean
up. Outside `run()` there is nothing to clean up, so the process exits immediately. The third signal always exits
immediately.
"""

import os
import signal
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress

TYPE_CHECKING = False
if TYPE_CHECKING:  # cli/main.py imports this module first, so it avoids slow imports such as `typing`.
    import asyncio
    from types import FrameType
    from typing import Any


_SIGNALS = [getattr(signal, name) for name in ("SIGINT", "SIGTERM", "SIGHUP", "SIGBREAK") if hasattr(signal, name)]
"""The signals that stop a command. Windows has SIGBREAK (Ctrl-Break) and no SIGHUP."""
_GRACEFUL_SIGNALS_MAX = 2
"""How many signals, such as Ctrl-C, are handled gracefully before the next one exits the process immediately.

The first cancels the command's work, and the second cancels its cleanup.
"""
_SHOW_CURSOR = b"\x1b[?25h"


class _SignalState:
    """The process-wide state that the signal handler reads and updates."""

    def __init__(self) -> None:
        self.task: asyncio.Task[Any] | None = None
        """The task that `run()` is running, or None outside `run()`."""
        self.signal_count = 0
        self.is_stopping = False
        """True once a signal has asked the command to stop."""
        self.is_output_incomplete = False
        """True if output was discarded after a signal, because its reader had stalled."""
        self.exit_code = 128 + signal.SIGINT
        """The exit code to use after a signal, which is 128 plus the number of the first signal.

        Once the command has finished, this is the command's own exit code instead.
        """
        self.change_status = ""
        """The text that tells the user what happened to the command's write if the command is interrupted.

        It is empty if no write has started.
        """
        self.format_interruption: Callable[[str, int], str] = lambda detail, exit_code: detail
        """Formats a message and its exit code like other errors. cli/main.py sets it before any write can start."""


state = _SignalState()


@contextmanager
def handling_signals() -> Iterator[None]:
    """Install the signal handlers for the duration of the `with` block, and then restore the previous handlers."""
    previous = {number: signal.getsignal(number) for number in _SIGNALS}
    install_signal_handlers()
    try:
        yield
    finally:
        for number, handler in previous.items():
            _set_handler(number, handler)


def install_signal_handlers() -> None:
    """Install the signal handlers. A signal that the parent process set to be ignored, as nohup does, stays ignored."""
    for number in _SIGNALS:
        if signal.getsignal(number) != signal.SIG_IGN:
            _set_handler(number, _on_signal)


def ignore_hangup() -> None:
    """Ignore SIGHUP, which must not stop a node. A node that is still starting has nothing to reload."""
    if hasattr(signal, "SIGHUP"):
        _set_handler(signal.SIGHUP, signal.SIG_IGN)


def reset_inherited_signals() -> None:
    """Undo the signal settings of the parent process under which no command can work. Child processes inherit this.

    If SIGCHLD is ignored, the kernel discards the exit codes of child processes. A blocked signal never reaches its
    handler, so call this function after installing the handlers, and before starting a thread.
    """
    if hasattr(signal, "pthread_sigmask"):  # Windows has neither a signal mask nor SIGCHLD.
        _set_handler(signal.SIGCHLD, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [*_SIGNALS, signal.SIGCHLD])


def _set_handler(number: int, handler: Any) -> None:
    with suppress(ValueError):  # Only the main thread can set signal handlers, and only it gets signals.
        signal.signal(number, handler)


def run[Result](work: Coroutine[Any, Any, Result]) -> Result:
    """Run a coroutine on a new event loop and return its result. Raises KeyboardInterrupt if a signal cancelled it."""
    import asyncio  # noqa: PLC0415

    async def cancellable() -> Result:
        state.task = asyncio.current_task()
        try:
            return await work
        finally:
            state.task = None

    try:
        result = asyncio.run(cancellable())
    except asyncio.CancelledError:
        raise KeyboardInterrupt from None
    require_complete_output()
    return result


def require_complete_output() -> None:
    """Raise KeyboardInterrupt if output was discarded, because the work may finish before a signal cancels it."""
    if state.is_output_incomplete:
        raise KeyboardInterrupt


def _on_signal(number: int, _: FrameType | None) -> None:
    state.is_stopping = True
    state.signal_count += 1
    if state.signal_count == 1:
        state.exit_code = 128 + number
    if state.task is not None and state.signal_count <= _GRACEFUL_SIGNALS_MAX:
        state.task.get_loop().call_soon_threadsafe(state.task.cancel)
    else:
        if os.isatty(2):
            os.write(2, _SHOW_CURSOR)  # A progress bar hides the cursor.
        os._exit(report_interruption())


def report_interruption() -> int:
    """Tell the user what happened to the write, if any, that a signal interrupted, and return the exit code."""
    if state.change_status:
        signal_name = signal.Signals(state.exit_code - 128).name
        line = state.format_interruption(f"interrupted by {signal_name}; {state.change_status}", state.exit_code)
        with suppress(OSError):
            os.write(2, f"{line}\n".encode())
    return state.exit_code


async def track_change[Result](description: str, work: Awaitable[Result]) -> Result:
    """Await a write request, and report its outcome as unknown if a signal interrupts the command in the meantime.

    `description` names the write, such as "creating the token". It is inserted into the messages "the outcome of ... is
    unknown" and "... is done". It is empty for a read, which is not reported.
    """
    if not description:
        return await work
    state.change_status = (
        f"the outcome of {description} is unknown: it may take effect later, "
        "so retry only if applying it twice does no harm"
    )
    try:
        result = await work
    except Exception:  # The error's own message says what happened to the change.
        state.change_status = ""
        raise
    state.change_status = f"{description} is done"
    return result


def mark_finished(exit_code: int) -> None:
    """Record that the command has finished, so that a late signal cannot change the exit code."""
    install_signal_handlers()  # An event loop may have replaced the handlers.
    state.signal_count = 1
    state.exit_code = exit_code
    state.change_status = ""
