"""Builders of operations, and an assertion helper, that the tests of several checkers share."""

from typing import Any

from kvstore.tools.verify.verdict import CheckResult, Verdict
from tests.support.histories import operation


def violation_text(result: CheckResult) -> str:
    """Assert that the result is a violation, and return the messages of its findings."""
    assert result.verdict is Verdict.VIOLATED
    return " ".join(finding.message for finding in result.findings)


def add(element: int, outcome: str = "ok", level: str = "strong") -> list[dict[str, Any]]:
    return operation(element, "add", "s", outcome, value=element, level=level)


def read_all(*elements: int, level: str = "strong") -> list[dict[str, Any]]:
    return operation("r", "read-all", "s", result_value=list(elements), level=level)


def vote(process: int, candidate: str, winner: str | None, outcome: str = "ok") -> list[dict[str, Any]]:
    return operation(process, "vote", "v", outcome, value=candidate, result_value=winner)


def weak_put(version: str, outcome: str = "ok") -> list[dict[str, Any]]:
    return operation(1, "weak-put", "k", outcome, value=f"at {version}", result_version=version)


def concurrently(*calls: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the events of the operations with all invocations before all completions."""
    return [call[index] for index in (0, 1) for call in calls]
