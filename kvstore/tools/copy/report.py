"""Counts what a copy has written, checked and found different, and displays its progress."""

from collections.abc import Callable
from dataclasses import dataclass, field

from kvstore.api.failures.space_advice import describe_quota
from kvstore.errors import KvstoreError, QuotaExceeded, TooLarge
from kvstore.tools.copy.pairs import KeyPair
from kvstore.tools.hidden_keys import InvalidKeys

EXAMPLES_MAX = 100
REFUSED_MAX = 10_000
"""The most refused keys that a copy remembers. More point to a problem with the whole store."""
SIZE_LIMIT_ADVICE = (
    "raise the limit in TO, with `kvstore policy update` if a policy sets it; with --policies, a limit that comes from "
    "FROM refuses nothing, unless a proxy drops the header KV-Exempt-Policies"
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
                self.add_one(pair.key, difference)

    def add_one(self, name: str, difference: str) -> None:
        self.count += 1
        if self.count <= EXAMPLES_MAX:
            self.examples[name] = difference


@dataclass
class CopyReport:
    """The progress and the result of a copy. Unless noted, the numbers are counts of keys."""

    show: Callable[[str, float, float | None], None]
    """Updates the progress display with a message, the completed amount and the total, which may be unknown."""
    print_line: Callable[[str], None]
    """Prints a permanent line of output."""
    follows: bool = False
    keys: int | None = None
    """The number of keys in the source at the latest count, or None before the first count."""
    written: int = 0
    deleted: int = 0
    checked: int = 0
    different: Differences = field(default_factory=Differences)
    kept: Differences = field(default_factory=Differences)
    """The keys that exist only in the target and were not deleted."""
    refused: dict[str, KvstoreError] = field(default_factory=dict)
    """The keys that the target still refuses, with the most recently tried one last."""
    unlisted_refusal: KvstoreError | None = None
    """The error for a key that did not fit into `refused`. Only a comparison of all keys finds such keys again."""
    invalid_keys: InvalidKeys | None = None
    """The keys of the source that cannot be copied, or None if the source is a backup."""
    lost_data: list[str] = field(default_factory=list)
    """What a backup that the copy has read or written lacks, although nobody chose to leave it out."""
    policies: int | None = None
    """The number of policies in the source, or None if the copy leaves them out."""
    different_policies: dict[str, str] = field(default_factory=dict)
    """How the target's policy differs, by prefix."""
    kept_policies: list[str] = field(default_factory=list)
    """The prefixes whose policy exists only in the target and was not removed."""
    votes: int = 0
    """The number of the source's votes that have the same decision in the target."""
    lost_votes: Differences = field(default_factory=Differences)
    """The source's other votes."""
    has_unread_votes: bool = False
    """Whether the source is known to have votes that its token may not list."""

    @property
    def is_complete(self) -> bool:
        """Whether no key or policy is known to differ, and no key was refused or left out."""
        return not (self.different.count or self.has_refusals or self.different_policies or self.invalid_keys)

    @property
    def has_refusals(self) -> bool:
        return bool(self.refused or self.unlisted_refusal)

    def forget_refusals(self) -> None:
        self.refused = {}
        self.unlisted_refusal = None

    def start_over(self) -> None:
        """Forget the differences, because the target has changed since they were found."""
        self.different = Differences()
        self.forget_refusals()

    def advance(self, phase: str, done: int) -> None:
        """Display that `done` keys of the source have been processed in the given phase."""
        total = None if self.keys is None else max(done, self.keys)
        of_total = "" if total is None else f" of {total:,}"
        written = f", {self.written:,} written" if self.written else ""
        self.show(f"{phase}: {done:,}{of_total} keys{written}", done, total)

    def record_refusal(self, key: str, error: KvstoreError) -> None:
        """Record that the target refused a key.

        Raise `error` above REFUSED_MAX keys, unless the copy follows its source and can wait for a limit to be raised.
        """
        if self.refused.pop(key, None) is None:
            if len(self.refused) >= REFUSED_MAX:
                if not (self.follows and is_too_large(error)):
                    raise error
                self.unlisted_refusal = error
                return
            cause = describe_quota(error) if isinstance(error, QuotaExceeded) else error.detail
            self.print_line(f"the target refuses {key!r}: {cause}")
            if is_too_large(error) and not any(map(is_too_large, self.refused.values())):
                self.print_line(SIZE_LIMIT_ADVICE)
        self.refused[key] = error
