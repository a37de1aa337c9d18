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
_PATIENCE = 2
"""Signals that only cancel: the first ends the work, the second what it still waits for."""
_SHOW_CURSOR = b"\x1b[?25h"


class _Now:
    """What a signal finds when it comes."""

    def __init__(self) -> None:
        self.work: asyncio.Task[Any] | None = None
        """What run() runs."""
        self.signals = 0
        """How many have come."""
        self.exit_code = 128 + signal.SIGINT
        """Of the first signal, or of the command once it is over."""
        self.known = ""
        """What is known of the change that the command makes."""


_now = _Now()


@contextmanager
def handling_signals() -> Iterator[None]:
    """Heeds signals while the body runs."""
    before = {number: signal.getsignal(number) for number in _SIGNALS}
    install_signal_handlers()
    try:
        yield
    finally:
        for number, handler in before.items():
            _handle(number, handler)


def install_signal_handlers() -> None:
    """Heeds signals from now on. One that our caller has us ignore, as nohup does, stays ignored."""
    for number in _SIGNALS:
        if signal.getsignal(number) != signal.SIG_IGN:
            _handle(number, _heed)


def _handle(number: int, handler: Any) -> None:
    with suppress(ValueError):  # we are imported in a thread, where no signal comes
        signal.signal(number, handler)


def run(work: Coroutine[Any, Any, Result]) -> Result:
    """What the work returns, run to its end on a loop of its own. Raises KeyboardInterrupt where a signal ended it."""
    import asyncio  # noqa: PLC0415

    async def cancellable() -> Result:
        _now.work = asyncio.current_task()
        try:
            return await work
        finally:
            _now.work = None

    try:
        return asyncio.run(cancellable())
    except asyncio.CancelledError:
        raise KeyboardInterrupt from None


def _heed(number: int, _: FrameType | None) -> None:
    _now.signals += 1
    if _now.signals == 1:
        _now.exit_code = 128 + number
    if _now.work is not None and _now.signals <= _PATIENCE:
        _now.work.get_loop().call_soon_threadsafe(_now.work.cancel)
    else:
        if os.isatty(2):
            os.write(2, _SHOW_CURSOR)  # a bar of progress hides it
        os._exit(report_interruption())


def report_interruption() -> int:
    """Says what is known of a change that was begun. The exit code of a command that was told to end."""
    if _now.known:
        with suppress(OSError):
            os.write(2, f"kvstore: ended by {signal.Signals(_now.exit_code - 128).name}; {_now.known}\n".encode())
    return _now.exit_code


async def track_change(what: str, work: Awaitable[Result]) -> Result:
    """Awaits work that changes data: who is told to end meanwhile says that its outcome is unknown.

    what: as in `the outcome of WHAT is unknown`, and in `WHAT is done`.
    """
    _now.known = f"the outcome of {what} is unknown: it may be done, now or later; look before you repeat it"
    try:
        result = await work
    except Exception:  # it says itself what became of the change
        _now.known = ""
        raise
    _now.known = f"{what} is done"
    return result


def set_change_status(words: str) -> None:
    """What is said from now on of the change, by who is told to end."""
    _now.known = words


def change_status() -> str:
    """In words; empty where it was not begun."""
    return _now.known


def mark_finished(exit_code: int) -> None:
    """The command is over, and has said so: a signal that still comes changes nothing."""
    install_signal_handlers()  # an event loop may have taken them
    _now.signals = 1
    _now.exit_code = exit_code
    _now.known = ""
