"""Tests of the checker for the rule that the later write wins."""

from typing import Any

import pytest

from kvstore.tools.verify.judge import judge
from kvstore.tools.verify.verdict import Verdict
from tests.support.histories import history, operation

Events = list[dict[str, Any]]


def write(at: float, kind: str, value: str | None = None, version: int = 0, outcome: str = "ok") -> Events:
    """Return the events of a write that takes a quarter of a second."""
    fields: dict[str, Any] = {"value": value} if value else {}
    start, end = operation(f"writer {at}", kind, "k", outcome, **fields | {"result_version": version or int(at * 100)})
    return [start | {"at": at}, end | {"at": at + 0.25}]


def read(at: float, value: str | None, kind: str = "read") -> Events:
    return [event | {"at": at} for event in operation("reader", kind, result_value=value)]


def failed_checks(calls: list[Events], *, clocks_agree: bool = True) -> list[str]:
    events = sorted((event | {"clocks_agree": clocks_agree} for call in calls for event in call), key=lambda e: e["at"])
    result = judge(history(*events))
    assert result.verdict is not Verdict.UNDECIDED
    return [finding.check for finding in result.findings]


EARLIER = write(1, "weak-put", "earlier")
VIOLATIONS = {
    "strong put": [EARLIER, write(2.5, "put", "later"), read(9, "earlier"), read(10, "earlier")],
    "strong delete": [EARLIER, write(2.5, "delete"), read(9, "earlier")],
    "earlier delete": [write(1, "weak-delete"), write(2.5, "put", "later"), read(9, None)],
    "weak put with a lower version": [write(1, "put", "earlier"), write(3, "weak-put", "later", 7), read(9, "earlier")],
}
VALID = {
    "the later write wins": [EARLIER, write(2.5, "put", "later"), read(9, "later")],
    "only a second after the acknowledgement": [EARLIER, write(2.25, "put", "later"), read(9, "earlier")],
    "unacknowledged earlier write": [
        write(1, "weak-put", "earlier", outcome="unknown"),
        write(5, "put", "later"),
        read(9, "earlier"),
    ],
    "unacknowledged later write": [EARLIER, write(5, "put", "later", outcome="unknown"), read(9, "earlier")],
    "rejected later write": [EARLIER, write(5, "put", "later", outcome="fail"), read(9, "earlier")],
    "concurrent read": [EARLIER, write(5, "put", "later"), read(5.1, "earlier")],
    "weak read": [EARLIER, write(5, "put", "later"), read(9, "earlier", "weak-read")],
    "undelivered weak put": [EARLIER, write(5, "weak-put", "later"), read(9, "earlier")],
    "second delete": [write(1, "weak-delete"), write(3, "put", "later"), write(5, "weak-delete"), read(9, None)],
}


@pytest.mark.parametrize("case", VIOLATIONS)
def test_earlier_write_that_replaces_a_later_one_is_a_violation_only_if_the_clocks_agree(case: str) -> None:
    assert failed_checks(VIOLATIONS[case]) == ["write-order"]
    assert failed_checks(VIOLATIONS[case], clocks_agree=False) == []


@pytest.mark.parametrize("case", VALID)
def test_history_that_proves_no_replacement_is_valid(case: str) -> None:
    assert failed_checks(VALID[case]) == []
