"""Shows the progress of a long command on stderr, as a bar in a terminal or as occasional lines otherwise."""

from __future__ import annotations

import sys
import time
from typing import TYPE_CHECKING

from kvstore.cli.common.terminal.output import note

if TYPE_CHECKING:
    from rich.progress import Progress as Bar


class ProgressDisplay:
    """A context manager that displays the progress of a command. Its methods may be called from several threads."""

    def __init__(self, verb: str = "", unit: str = "files", *, every_s: float = 2.0, quiet_s: float = 0.0) -> None:
        """Create a progress display.

        Args:
            verb: The label for `start()` and `advance()`, such as "import" in `import: 3 of 12 files`.
            unit: What `start()` and `advance()` count, such as "files".
            every_s: The minimum time between two progress lines when stderr is not a terminal.
            quiet_s: How long to wait before showing anything, so that quick work prints no progress.
        """
        self._verb = verb
        self._unit = unit
        self._every_s = every_s
        self._next_output_s = time.monotonic() + quiet_s
        self._has_shown_completion = True
        self._bar: Bar | None = None
        self.done = 0
        self.total = 0

    def __enter__(self) -> ProgressDisplay:
        if sys.stderr.isatty():
            from rich.console import Console  # noqa: PLC0415 - rich is slow to import
            from rich.progress import BarColumn, Progress, TextColumn, TimeRemainingColumn  # noqa: PLC0415

            columns = (TextColumn("{task.description}"), BarColumn(), TimeRemainingColumn())
            self._bar = Progress(*columns, console=Console(stderr=True, markup=False, highlight=False))
            self._task = self._bar.add_task("", total=None)
        return self

    def __exit__(self, *_: object) -> None:
        if self._bar is not None:
            self._bar.stop()

    def start(self, total: int) -> None:
        """Set the total number of items, and show that none is done yet."""
        self.total = total
        self._show_count()

    def advance(self) -> None:
        """Count one more item as done."""
        self.done += 1
        self._show_count()

    def _show_count(self) -> None:
        self.show(f"{self._verb}: {self.done:,} of {self.total:,} {self._unit}", self.done, self.total)

    def show(self, text: str, done: float, total: float | None) -> None:
        """Show a status text and how much of `total` is done. `total` is None if it is unknown.

        The output is rate-limited, so this method can be called often.
        """
        now_s = time.monotonic()
        is_due = now_s >= self._next_output_s
        is_done = total is not None and done >= total
        if self._bar is not None:
            self._bar.update(self._task, description=text, completed=done, total=total)
            if is_due:
                self._bar.start()
        elif is_due or (is_done and not self._has_shown_completion):
            self._next_output_s = now_s + self._every_s
            self._has_shown_completion = is_done
            note(text)

    def print_line(self, text: str) -> None:
        """Print a permanent line that the progress bar does not overwrite."""
        if self._bar is None:
            note(text)
        else:
            self._bar.console.print(text)
