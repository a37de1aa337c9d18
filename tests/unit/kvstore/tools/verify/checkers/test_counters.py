"""Tests of the checker for counters."""

from typing import Any

import pytest

from kvstore.tools.verify.checkers import counters
from kvstore.tools.verify.verdict import Verdict
from tests.support.histories import operation, sequential
from tests.unit.kvstore.tools.verify.operations import violation_text


def increment(process: int, amount: int = 1, outcome: str = "ok") -> list[dict[str, Any]]:
    return operation(process, "increment", "c", outcome, value=amount)


def count(number: int) -> list[dict[str, Any]]:
    return operation("r", "count", "c", result_value=number)


@pytest.mark.parametrize("number", [2, 3])
def test_increment_with_an_unknown_outcome_may_or_may_not_count(number: int) -> None:
    calls = [increment(1, 2), increment(2, 1, "unknown"), increment(3, 5, "fail"), count(number)]

    assert counters.check(sequential(*calls)).verdict is Verdict.VALID


@pytest.mark.parametrize(("number", "message"), [(1, "too low"), (4, "too high")])
def test_counter_outside_its_possible_range_is_a_violation(number: int, message: str) -> None:
    result = counters.check(sequential(increment(1, 2), increment(2, 1, "unknown"), count(number)))

    assert message in violation_text(result)
    assert result.findings[0].details == {"read": number, "low": 2, "high": 3}


def test_counter_that_decreases_is_a_violation() -> None:
    result = counters.check(sequential(increment(1, 1, "unknown"), count(1), count(0)))

    assert "decreased" in violation_text(result)


def test_counter_may_decrease_after_a_negative_increment() -> None:
    assert counters.check(sequential(increment(1, 3), count(3), increment(1, -2), count(1))).verdict is Verdict.VALID
