"""What a checker says: valid, violated or undecided, with what a person needs to see it for themselves, in words."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from enum import StrEnum
from typing import Any

import msgspec

from kvstore.tools.verify.history import Operation


class Verdict(StrEnum):
    """Three answers. Undecided is no pass: the search ran out of its budget, or there was nothing to judge by."""

    VALID = "valid"
    VIOLATED = "violated"
    UNDECIDED = "undecided"


class Finding(msgspec.Struct, frozen=True):
    """One broken promise."""

    check: str
    """The checker that found it: linearizability, set, counter, lock, fence, bank, and so on."""
    key: str
    message: str
    """One or two sentences: what was promised, and what was seen instead."""
    operations: tuple[Operation, ...] = ()
    """The operations that show it, in order of time: as few as possible."""
    is_minimal: bool = True
    """Whether each of `operations` is needed: False where time ran out while they were made fewer."""
    details: dict[str, Any] = {}
    """Numbers and names for programs: lost elements, bounds, fences."""


class CheckResult(msgspec.Struct, frozen=True):
    """What one checker says of a history, or several of them together."""

    check: str
    verdict: Verdict
    findings: tuple[Finding, ...] = ()
    undecided: tuple[str, ...] = ()
    """Keys that were not decided."""
    notes: tuple[str, ...] = ()
    """What a reader should know although nothing is broken: never-read elements, no successful reads."""
    operations: int = 0
    """How many operations were judged."""
    keys: int = 0
    parts: tuple[CheckResult, ...] = ()
    """The judgements that this one sums up."""


def make_result(
    check: str,
    findings: Iterable[Finding],
    checked: Collection[Sequence[Operation]],
    *,
    keys: int | None = None,
    undecided: Iterable[str] = (),
    notes: Iterable[str] = (),
) -> CheckResult:
    """What one checker says: violated if it found anything, undecided where keys are left or there was none.

    judged: the operations of each key. keys: how many are told, if not all of these.
    """
    found = tuple(findings)
    undecided_keys = tuple(undecided)
    verdict = Verdict.VIOLATED if found else Verdict.UNDECIDED if undecided_keys or not checked else Verdict.VALID
    return CheckResult(
        check, verdict, found, undecided_keys, tuple(notes), sum(map(len, checked)), keys or len(checked)
    )
