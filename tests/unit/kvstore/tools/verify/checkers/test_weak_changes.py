"""Weak increments and appends are applied exactly once and in order, unless their node's outbox was lost."""

from typing import Any

import pytest

from kvstore.tools.verify.judge import judge
from kvstore.tools.verify.verdict import Verdict
from tests.support.histories import operation, sequential
from tests.unit.kvstore.tools.verify.operations import concurrently, read_all, violation_text

Events = list[dict[str, Any]]
LOSS = operation("fault", "disk-loss", "n1")


def append(element: int, node: str | None = "n1", outcome: str = "ok") -> Events:
    origin = {} if node is None else {"node": node}
    return operation(element, "add", "s", outcome, value=element, level="weak", outbox=True, **origin)


def increment(outcome: str = "ok") -> Events:
    return operation(outcome, "increment", "c", outcome, value=1, outbox=True, node="n1")


def count(value: int) -> Events:
    return operation("r", "count", "c", result_value=value)


def drain(node: str = "n1", state: str = "empty") -> Events:
    return operation("d", "drain", node, result_value=state)


@pytest.mark.parametrize(
    "calls",
    [
        [increment(), increment("unknown"), count(1)],
        [increment(), increment("unknown"), count(2)],
        [increment(), drain(), increment(), LOSS, count(1)],
        [append(1), drain(state="waiting"), drain("n2"), LOSS, drain(), read_all()],
        [append(1, None), LOSS, read_all()],
        [concurrently(append(1), drain()), LOSS, read_all()],
        [append(1), drain(state="unreachable"), read_all()],
        [append(1), append(2, "n2"), append(3, None), read_all(3, 2, 1)],
        [append(1, outcome="unknown"), append(2), read_all(2, 1)],
        [concurrently(append(1), append(2)), read_all(2, 1)],
    ],
)
def test_allowed_histories_are_valid(calls: list[Events]) -> None:
    assert judge(sequential(*calls)).verdict is Verdict.VALID


@pytest.mark.parametrize(
    ("calls", "message"),
    [
        ([increment(), count(0)], "too low"),
        ([increment(), drain(), LOSS, count(0)], "too low"),
        ([increment(), increment("fail"), LOSS, count(2)], "too high"),
        ([LOSS, append(1), read_all()], "lost element 1"),
        ([append(1, "n2"), LOSS, read_all()], "lost element 1"),
        ([append(1), drain(state="unreachable"), drain(state="waiting"), read_all()], "lost element 1"),
        ([append(1, None), drain("spare", "unreachable"), read_all()], "lost element 1"),
        ([append(1), LOSS, read_all(1, 1)], "more than once"),
        ([append(1, outcome="fail"), read_all(1)], "no client had added"),
        ([append(1), append(2), LOSS, read_all(2, 1)], "out of order"),
    ],
)
def test_lost_repeated_and_reordered_changes_are_violations(calls: list[Events], message: str) -> None:
    assert message in violation_text(judge(sequential(*calls)))
