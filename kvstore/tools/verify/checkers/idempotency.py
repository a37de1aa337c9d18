"""The idempotency checker, which tests that all attempts with one idempotency key get the same response.

It does not test that the request is applied only once. The set checker does that: all attempts to add an element are
also recorded as a single operation, so a second application shows up as a duplicate.
"""

from typing import Final

from kvstore.tools.verify.describe import describe_completion
from kvstore.tools.verify.history import History, Operation, OperationKind, Outcome
from kvstore.tools.verify.verdict import CheckResult, Finding, make_result

NAME: Final = "repeat"


def check(history: History) -> CheckResult:
    """Check that all attempts of a request with the same idempotency key got the same response."""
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
