"""Is a request that comes again, under the same idempotency key, told what it was told first?

That it changes nothing more is for the checker of what it changes: all tries of it are one call there.
"""

from __future__ import annotations

from typing import Final

from kvstore.tools.verify.describe import describe_completion
from kvstore.tools.verify.history import History, Operation, OperationKind, Outcome
from kvstore.tools.verify.verdict import CheckResult, Finding, make_result

NAME: Final = "repeat"


def check(history: History) -> CheckResult:
    """Judges the tries of every request."""
    keys = history.by_key(OperationKind.REPEAT)
    findings: list[Finding] = []
    for key, attempts in keys.items():
        first_attempts: dict[str, Operation] = {}
        for attempt in (op for op in attempts if op.outcome in (Outcome.OK, Outcome.CONFLICT)):
            first = first_attempts.setdefault(attempt.argument, attempt)
            if (attempt.outcome, attempt.result, attempt.version) != (first.outcome, first.result, first.version):
                message = (
                    f"Two attempts with the idempotency key {attempt.argument!r} got different responses: "
                    f"first {describe_completion(first)}, then {describe_completion(attempt)}."
                )
                findings.append(Finding(NAME, key, message, (first, attempt)))
    return make_result(NAME, findings, keys.values())
