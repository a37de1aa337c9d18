"""The types in which consistency checkers report their results: a `Verdict`, and a `Finding` for each violation."""

from collections.abc import Collection, Iterable, Sequence
from enum import StrEnum
from typing import Any

import msgspec

from kvstore.tools.verify.history import Operation


class Verdict(StrEnum):
    """The conclusion of a consistency check: valid, violated or undecided.

    Undecided does not count as a pass. It means that the check reached its time or effort limit, or that there was
    nothing to check.
    """

    VALID = "valid"
    VIOLATED = "violated"
    UNDECIDED = "undecided"


class Finding(msgspec.Struct, frozen=True):
    """One violation of a consistency guarantee, with the operations that demonstrate it."""

    check: str
    """The name of the check that found the violation, such as linearizability, set, counter, lock, fence or bank."""
    key: str
    message: str
    """One or two sentences that describe the violation. The JSON output calls this field `what`."""
    operations: tuple[Operation, ...] = ()
    """As few operations as possible that demonstrate the violation, in time order."""
    is_minimal: bool = True
    """False if the counterexample may include unnecessary operations, for example because shrinking it took too long.
    """
    details: dict[str, Any] = {}
    """Machine-readable details of the violation, such as lost elements, counter bounds or fencing tokens."""


class CheckResult(msgspec.Struct, frozen=True):
    """The result of one checker on a history, or the combined result of several checkers."""

    check: str
    verdict: Verdict
    findings: tuple[Finding, ...] = ()
    undecided: tuple[str, ...] = ()
    """The keys for which the checker reached no verdict."""
    notes: tuple[str, ...] = ()
    """Remarks that are not violations, for example that a set was never read."""
    operations: int = 0
    """The number of operations that were checked."""
    keys: int = 0
    parts: tuple[CheckResult, ...] = ()
    """In a combined result, the results of the individual checkers."""


def make_result(
    check: str,
    findings: Iterable[Finding],
    checked: Collection[Sequence[Operation]],
    *,
    keys: int | None = None,
    undecided: Iterable[str] = (),
    notes: Iterable[str] = (),
) -> CheckResult:
    """Build one checker's result and derive its verdict.

    The verdict is violated if there are findings. Otherwise it is undecided if some keys are undecided or nothing was
    checked, and valid in all other cases.

    Args:
        check: The name of the checker.
        findings: The violations that the checker found.
        checked: The checked operations, as one sequence per key.
        keys: The number of keys to report, if it differs from the length of `checked`.
        undecided: The keys for which the checker reached no verdict.
        notes: Remarks that are not violations.
    """
    found = tuple(findings)
    undecided_keys = tuple(undecided)
    verdict = Verdict.VIOLATED if found else Verdict.UNDECIDED if undecided_keys or not checked else Verdict.VALID
    return CheckResult(
        check, verdict, found, undecided_keys, tuple(notes), sum(map(len, checked)), keys or len(checked)
    )
