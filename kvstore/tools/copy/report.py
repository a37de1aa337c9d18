"""Counts what a copy has written, checked and found different, and displays its progress."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from kvstore.errors import KvstoreError, QuotaExceeded, TooLarge
from kvstore.tools.copy.pairs import KeyPair

EXAMPLES_MAX = 100
REFUSED_MAX = 10_000
"""A copy stops when the target has rejected more keys than this, which points to a problem with the whole store."""
SIZE_LIMIT_ADVICE = (
    "a quota or a size limit in TO rejects even the values that FROM stored before it had that limit; if the limit is "
    "a policy's, remove the policy in TO and run the copy again, with --policies to set FROM's policies after the keys"
)


def is_too_large(error: KvstoreError) -> bool:
    return isinstance(error, TooLarge | QuotaExceeded)


@dataclass
class Differences:
    """The number of keys that differ between the source and the target, and a description of the first few."""

    count: int = 0
    examples: dict[str, str] = field(default_factory=dict)

    def add(self, pairs: list[KeyPair]) -> None:
        """Count the keys that differ between source and target, except for keys that are about to expire."""
        for pair in pairs:
            if (difference := pair.difference) and not pair.is_expiring:
                self.count += 1
                if self.count <= EXAMPLES_MAX:
                    self.examples[pair.key] = difference


@dataclass
class CopyReport:
    """The progress and the result of a copy. Unless noted, the numbers are counts of keys."""

    show: Callable[[str, float, float | None], None]
    """Updates the progress display with a message, the completed amount and the total, which may be unknown."""
    print_line: Callable[[str], None]
    """Prints a permanent line of output."""
    keys: int | None = None
    """The number of keys in the source at the latest count, or None before the first count."""
    written: int = 0
    deleted: int = 0
    checked: int = 0
    different: Differences = field(default_factory=Differences)
    kept: Differences = field(default_factory=Differences)
    """The keys that exist only in the target and were not deleted."""
    refused: dict[str, KvstoreError] = field(default_factory=dict)
    policies: int | None = None
    """The number of policies in the source, or None if the copy leaves them out."""
    different_policies: dict[str, str] = field(default_factory=dict)
    """How the target's policy differs, by prefix."""
    kept_policies: list[str] = field(default_factory=list)
    """The prefixes whose policy exists only in the target and was not removed."""

    @property
    def is_complete(self) -> bool:
        """Whether no key or policy is known to differ, and the target has refused no key."""
        return not (self.different.count or self.refused or self.different_policies)

    def start_over(self) -> None:
        """Forget the differences, because the target has changed since they were found."""
        self.different = Differences()
        self.refused.clear()

    def advance(self, phase: str, done: int) -> None:
        """Display that `done` keys of the source have been processed in the given phase."""
        total = None if self.keys is None else max(done, self.keys)
        of_total = "" if total is None else f" of {total:,}"
        written = f", {self.written:,} written" if self.written else ""
        self.show(f"{phase}: {done:,}{of_total} keys{written}", done, total)

    def record_refusal(self, key: str, error: KvstoreError) -> None:
        """Record that the target refused a key. Raise `error` if more than REFUSED_MAX keys have been refused."""
        if key not in self.refused:
            self.print_line(f"the target refuses {key!r}: {error.detail}")
            if is_too_large(error) and not any(map(is_too_large, self.refused.values())):
                self.print_line(SIZE_LIMIT_ADVICE)
        self.refused[key] = error
        if len(self.refused) > REFUSED_MAX:
            raise error
