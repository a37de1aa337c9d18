"""How a command ends when it is told to, by Ctrl-C, SIGTERM or a terminal that closes, and what is then known.

Python would raise KeyboardInterrupt wherever the program happens to be: in an import, in a destructor, while it ends.
Here a signal cancels what run() runs, which cleans up. Outside of run() there is nothing to clean up, and the process
ends on the spot; so it does inside when it is told so for the third time.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Awaitable, Coroutine, Iterator
from contextlib import contextmanager, suppress

TYPE_CHECKING = False
if TYPE_CHECKING:  # this module is there before all others, see cli/main.py
    import asyncio
    from types import FrameType
    from typing import Any, TypeVar

    Result = TypeVar("Result")

_SIGNALS = [getattr(signal, name) for name in ("SIGINT", "SIGTERM", "SIGHUP", "SIGBREAK") if hasattr(signal, name)]
"""Windows has SIGBREAK (Ctrl-Break) and no SIGHUP."""
_GRACEFUL_SIGNALS_MAX = 2
"""Signals that only cancel: the first ends the work, the second what it still waits for."""
_SHOW_CURSOR = b"\x1b[?25h"


class _SignalState:
    """What a signal finds when it comes."""

    def __init__(self) -> None:
        self.task: asyncio.Task[Any] | None = None
        """What run() runs."""
        self.signal_count = 0
        """How many have come."""
        self.exit_code = 128 + signal.SIGINT
        """Of the first signal, or of the command once it is over."""
        self.change_status = ""
        """What is known of the change that the command makes."""


_state = _SignalState()


@contextmanager
def handling_signals() -> Iterator[None]:
    """Heeds signals while the body runs."""
    previous = {number: signal.getsignal(number) for number in _SIGNALS}
    install_signal_handlers()
    try:
        yield
    finally:
        for number, handler in previous.items():
            _set_handler(number, handler)


def install_signal_handlers() -> None:
    """Heeds signals from now on. One that our caller has us ignore, as nohup does, stays ignored."""
    for number in _SIGNALS:
        if signal.getsignal(number) != signal.SIG_IGN:
            _set_handler(number, _on_signal)


def _set_handler(number: int, handler: Any) -> None:
    with suppress(ValueError):  # we are imported in a thread, where no signal comes
        signal.signal(number, handler)


def run(work: Coroutine[Any, Any, Result]) -> Result:
    """What the work returns, run to its end on a loop of its own. Raises KeyboardInterrupt where a signal ended it."""
    import asyncio  # noqa: PLC0415

    async def cancellable() -> Result:
        _state.task = asyncio.current_task()
        try:
            return await work
        finally:
            _state.task = None

    try:
        return asyncio.run(cancellable())
    except asyncio.CancelledError:
        raise KeyboardInterrupt from None


def _on_signal(number: int, _: FrameType | None) -> None:
    _state.signal_count += 1
    if _state.signal_count == 1:
        _state.exit_code = 128 + number
    if _state.task is not None and _state.signal_count <= _GRACEFUL_SIGNALS_MAX:
        _state.task.get_loop().call_soon_threadsafe(_state.task.cancel)
    else:
        if os.isatty(2):
            os.write(2, _SHOW_CURSOR)  # a bar of progress hides it
        os._exit(report_interruption())


def report_interruption() -> int:
    """Says what is known of a change that was begun. The exit code of a command that was told to end."""
    if _state.change_status:
        with suppress(OSError):
            os.write(
                2, f"kvstore: ended by {signal.Signals(_state.exit_code - 128).name}; {_state.change_status}\n".encode()
            )
    return _state.exit_code


async def track_change(description: str, work: Awaitable[Result]) -> Result:
    """Awaits work that changes data: who is told to end meanwhile says that its outcome is unknown.

    what: as in `the outcome of WHAT is unknown`, and in `WHAT is done`.
    """
    _state.change_status = (
        f"the outcome of {description} is unknown: it may be done, now or later; look before you repeat it"
    )
    try:
        result = await work
    except Exception:  # it says itself what became of the change
        _state.change_status = ""
        raise
    _state.change_status = f"{description} is done"
    return result


def set_change_status(status: str) -> None:
    """What is said from now on of the change, by who is told to end."""
    _state.change_status = status


def change_status() -> str:
    """In words; empty where it was not begun."""
    return _state.change_status


def mark_finished(exit_code: int) -> None:
    """The command is over, and has said so: a signal that still comes changes nothing."""
    install_signal_handlers()  # an event loop may have taken them
    _state.signal_count = 1
    _state.exit_code = exit_code
    _state.change_status = ""
