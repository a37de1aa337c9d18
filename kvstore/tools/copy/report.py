"""Report: what a copy has done and found, and how it tells of that meanwhile."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from kvstore.errors import KvstoreError
from kvstore.tools.copy.pairs import KeyPair

EXAMPLES_MAX = 100
REFUSED_MAX = 10_000
"""Beyond that the fault is not with single keys."""


@dataclass
class Differences:
    """How many, and the first."""

    count: int = 0
    examples: dict[str, str] = field(default_factory=dict)

    def add(self, pairs: list[KeyPair]) -> None:
        """Those of them that differ, and will for some time."""
        for pair in pairs:
            if (difference := pair.difference) and not pair.is_expiring:
                self.count += 1
                if self.count <= EXAMPLES_MAX:
                    self.examples[pair.key] = difference


@dataclass
class CopyReport:
    """Numbers count keys."""

    show: Callable[[str, float, float | None], None]
    print_line: Callable[[str], None]
    """The first is told words, what is done, and of how much; the second a line that stays."""
    keys: int | None = None
    """Of the source, when they were last counted."""
    written: int = 0
    deleted: int = 0
    checked: int = 0
    different: Differences = field(default_factory=Differences)
    kept: Differences = field(default_factory=Differences)
    """The target's own."""
    refused: dict[str, KvstoreError] = field(default_factory=dict)

    def advance(self, phase: str, done: int) -> None:
        """So many keys of the source are behind it."""
        total = None if self.keys is None else max(done, self.keys)
        of_total = "" if total is None else f" of {total:,}"
        written = f", {self.written:,} written" if self.written else ""
        self.show(f"{phase}: {done:,}{of_total} keys{written}", done, total)

    def record_refusal(self, key: str, error: KvstoreError) -> None:
        """The target does not take it. Raises that error where it is one too many."""
        if key not in self.refused:
            self.print_line(f"the target refuses {key!r}: {error.detail}")
        self.refused[key] = error
        if len(self.refused) > REFUSED_MAX:
            raise error
