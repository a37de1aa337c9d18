"""Hooks for the last two stages of a program: after its exit handlers, and while the interpreter is finalized."""

import atexit
import sys
from collections.abc import Callable


class ShutdownGuard:
    """Protects closing code while the interpreter is finalized, when destructors and generators still call it.

    All other threads are frozen at that stage, and the globals of any module may already be None. A class therefore
    keeps its guard as an attribute, and uses no global before it has asked the guard.
    """

    is_finalizing = staticmethod(sys.is_finalizing)

    def closes_at_shutdown(self, close: Callable[[], object]) -> bool:
        """If the interpreter is being finalized, call a function that never waits, and return True."""
        if not self.is_finalizing():
            return False
        try:  # noqa: SIM105 - suppress() is a global
            close()
        except Exception:  # The function needed a module that is gone. The end of the process closes everything.
            pass
        return True


def call_after_exit_handlers(function: Callable[[], None]) -> None:
    """Call a function at exit, after all `atexit` handlers, including those that were registered earlier."""
    atexit.register(_LastExitHandler(function))


class _LastExitHandler:
    """Relies on `atexit`, which drops its handlers once all of them have run, and before it freezes other threads."""

    def __init__(self, function: Callable[[], None]) -> None:
        self._function = function
        self._is_exiting = False

    def __call__(self) -> None:
        self._is_exiting = True

    def __del__(self) -> None:
        if self._is_exiting:
            self._function()
