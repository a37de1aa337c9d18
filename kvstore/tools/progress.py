"""The interface through which a tool reports its progress."""

from abc import ABC, abstractmethod


class Progress(ABC):
    """Receives the progress and the notices of a tool, and counts the items that are done."""

    def __init__(self, verb: str, unit: str) -> None:
        """Set the words with which `start()` and `advance()` show the count, as in `import: 3 of 12 files`."""
        self._verb = verb
        self._unit = unit
        self.done = 0
        self.total = 0

    def start(self, total: int) -> None:
        """Set the total number of items, and show that none is done yet."""
        self.total = total
        self._show_count()

    def advance(self, count: int = 1) -> None:
        """Count more items as done."""
        self.done += count
        self._show_count()

    def _show_count(self) -> None:
        self.show(f"{self._verb}: {self.done:,} of {self.total:,} {self._unit}", self.done, self.total)

    @abstractmethod
    def show(self, text: str, done: float, total: float | None) -> None:
        """Show a status text and how much of `total` is done. `total` is None if it is unknown."""

    @abstractmethod
    def warn(self, text: str) -> None:
        """Print a permanent line, which may quote untrusted input."""
