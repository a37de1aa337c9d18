"""Tests of running all applicable checkers on one history."""

from typing import Any

import pytest

from kvstore.tools.verify.judge import judge
from kvstore.tools.verify.verdict import Verdict
from tests.support.histories import operation, sequential
from tests.unit.kvstore.tools.verify.operations import add, concurrently, read_all, violation_text, vote


def test_judge_runs_only_the_checkers_that_have_operations() -> None:
    checked = sequential(
        add(1), read_all(1), vote(1, "a", "a"), operation(1, "put", value="x"), operation(2, "read", result_value="x")
    )

    result = judge(checked)

    assert [part.check for part in result.parts] == ["linearizability", "set", "vote"]
    assert result.verdict is Verdict.VALID


def test_one_violated_check_makes_the_verdict_violated() -> None:
    result = judge(sequential(add(1), read_all(1), vote(1, "a", "z"), add(2)))

    assert result.verdict is Verdict.VIOLATED
    assert [finding.check for finding in result.findings] == ["vote"]


def transfer(name: str, outcome: str = "ok") -> list[dict[str, Any]]:
    return operation(name, "transfer", "b", outcome, **{"value": name, "from": "a", "to": "b", "amount": 5})


def audit(names: str, a: int, b: int) -> list[dict[str, Any]]:
    return operation(f"of {names}", "audit", "b", min=-5, result_value=list(names), result_balances={"a": a, "b": b})


def increment_with_sum(process: int, by: int, total: int) -> list[dict[str, Any]]:
    return operation(process, "increment", "c", value=by, max=9, result_sum=total)


@pytest.mark.parametrize(
    ("calls", "message"),
    [
        ([transfer("x"), audit("", 0, 0)], "lost element"),
        ([transfer("x", "conflict"), audit("x", -5, 5)], "no client had added"),
        ([transfer("x", "unknown"), audit("x", 0, 0)], "ledger add up to {'a': -5, 'b': 5}"),
        ([transfer("x"), transfer("y"), audit("xy", -10, 10)], "below -5"),
        ([concurrently(transfer("x"), transfer("y"), audit("x", -5, 5), audit("y", -5, 5))], "not serializable"),
        ([audit("y", -5, 5)[:1], transfer("x"), transfer("y"), audit("y", -5, 5)[1:]], "does not show one moment"),
        (
            [concurrently(increment_with_sum(1, 2, 2), increment_with_sum(2, 3, 3))],
            "neither one's sum includes the other",
        ),
        ([increment_with_sum(1, 5, 5), increment_with_sum(2, 5, 10)], "above its limit"),
    ],
)
def test_impossible_transfers_and_sums_are_a_violation(calls: list[list[dict[str, Any]]], message: str) -> None:
    assert message in violation_text(judge(sequential(*calls)))


def test_transfer_with_an_unknown_outcome_may_apply_late_or_never() -> None:
    calls = [transfer("x", "unknown"), transfer("y", "unknown"), audit("", 0, 0), audit("y", -5, 5)]
    assert judge(sequential(*calls)).verdict is Verdict.VALID
