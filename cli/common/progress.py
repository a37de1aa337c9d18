"""How far a long command is: a bar at a terminal, a line now and then elsewhere. Always on stderr."""

from __future__ import annotations

import sys
import time
from typing import TYPE_CHECKING

from kvstore.cli.common.output import note

if TYPE_CHECKING:
    from rich.progress import Progress as Bar


class ProgressDisplay:
    """A context manager. Several threads may tell it something."""

    def __init__(self, verb: str = "", things: str = "files", *, every_s: float = 2.0, quiet_s: float = 0.0) -> None:
        """verb, things: for start() and advance(), as in `import: 3 of 12 files`. every_s: between two lines.

        quiet_s: what is over by then shows nothing.
        """
        self._verb = verb
        self._unit = things
        self._every_s = every_s
        self._next_output_s = time.monotonic() + quiet_s
        self._has_shown_completion = True
        self._bar: Bar | None = None
        self.done = self.total = 0

    def __enter__(self) -> ProgressDisplay:
        if sys.stderr.isatty():
            from rich.console import Console  # noqa: PLC0415 - only a terminal pays for it
            from rich.progress import BarColumn, Progress, TextColumn, TimeRemainingColumn  # noqa: PLC0415

            columns = (TextColumn("{task.description}"), BarColumn(), TimeRemainingColumn())
            self._bar = Progress(*columns, console=Console(stderr=True, markup=False, highlight=False))
            self._task = self._bar.add_task("", total=None)
        return self

    def __exit__(self, *_: object) -> None:
        if self._bar is not None:
            self._bar.stop()

    def start(self, total: int) -> None:
        """Says how many things there are."""
        self.total = total
        self._show_count()

    def advance(self) -> None:
        """One more is done."""
        self.done += 1
        self._show_count()

    def _show_count(self) -> None:
        self.show(f"{self._verb}: {self.done:,} of {self.total:,} {self._unit}", self.done, self.total)

    def show(self, text: str, done: float, total: float | None) -> None:
        """What is shown of the present state, and how much is done of a whole that may be unknown. Call it often."""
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

    def say(self, text: str) -> None:
        """A line that stays."""
        if self._bar is None:
            note(text)
        else:
            self._bar.console.print(text)
