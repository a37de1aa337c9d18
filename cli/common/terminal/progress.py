"""Shows the progress of a long command on stderr, as a bar in a terminal or as occasional lines otherwise."""

import logging
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from kvstore.cli.common.terminal.output import escape_unprintable, note
from kvstore.tools.progress import Progress

if TYPE_CHECKING:
    from rich.progress import Progress as Bar


class ProgressDisplay(Progress):
    """A context manager that displays the progress of a command. Its methods may be called from several threads."""

    def __init__(self, verb: str = "", unit: str = "files", *, every_s: float = 2.0, quiet_s: float = 0.0) -> None:
        """Create a progress display.

        Args:
            verb: The label for `start()` and `advance()`, such as "import" in `import: 3 of 12 files`.
            unit: What `start()` and `advance()` count, such as "files".
            every_s: The minimum time between two progress lines when stderr is not a terminal.
            quiet_s: How long to wait before showing anything, so that quick work prints no progress.
        """
        super().__init__(verb, unit)
        self._every_s = every_s
        self._next_output_s = time.monotonic() + quiet_s
        self._has_shown_completion = True
        self._last_line = ""
        self._bar: Bar | None = None

    def __enter__(self) -> ProgressDisplay:
        if sys.stderr.isatty():
            from rich import progress  # noqa: PLC0415
            from rich.console import Console  # noqa: PLC0415 - rich is slow to import

            columns = (progress.TextColumn("{task.description}"), progress.BarColumn(), progress.TimeRemainingColumn())
            self._bar = progress.Progress(*columns, console=Console(stderr=True, markup=False, highlight=False))
            self._task = self._bar.add_task("", total=None)
        return self

    def __exit__(self, *_: object) -> None:
        if self._bar is not None:
            self._bar.stop()

    def show(self, text: str, done: float, total: float | None) -> None:
        """Show the status at a limited rate, so that this method can be called often."""
        now_s = time.monotonic()
        is_due = now_s >= self._next_output_s
        is_done = total is not None and done >= total
        if self._bar is not None:
            self._bar.update(self._task, description=text, completed=done, total=total)
            if is_due:
                self._bar.start()
        elif text != self._last_line and (is_due or (is_done and not self._has_shown_completion)):
            self._last_line = text
            self._next_output_s = now_s + self._every_s
            self._has_shown_completion = is_done
            note(text)

    def warn(self, text: str) -> None:
        self.print_line(escape_unprintable(text))

    def print_line(self, text: str) -> None:
        """Print a permanent line that the progress bar does not overwrite."""
        if self._bar is None:
            note(text)
        else:
            self._bar.console.print(text)


@contextmanager
def showing_client_log(show: Callable[[str], None], level: int, interval_s: float = 0.0) -> Iterator[None]:
    """Show the client's log messages from `level` up, at most one per interval. They say why a command is stalled."""
    log = logging.getLogger("kvstore.client")
    next_output_s = 0.0

    def intercept(record: logging.LogRecord) -> bool:
        nonlocal next_output_s
        if time.monotonic() >= next_output_s:
            next_output_s = time.monotonic() + interval_s
            show(record.getMessage())
        return False  # Keep the record away from the log handlers.

    log.setLevel(level)
    log.addFilter(intercept)
    try:
        yield
    finally:
        log.removeFilter(intercept)
