"""Tests of the checker for votes."""

from typing import Any

import pytest

from kvstore.tools.verify.checkers import votes
from kvstore.tools.verify.verdict import Verdict
from tests.support.histories import operation, sequential
from tests.unit.kvstore.tools.verify.operations import violation_text, vote


@pytest.mark.parametrize(
    ("calls", "message"),
    [
        ([vote(1, "a", "a"), vote(2, "b", "b")], "more than one winner: 'a' and 'b'"),
        ([vote(1, "a", "z")], "won by 'z', which no client had proposed"),
        ([vote(1, "a", None, "fail"), vote(2, "b", "a")], "reported as failed"),
        ([vote(1, "a", "a"), operation(3, "result", "v", result_value=None)], "a later read reported no winner"),
    ],
)
def test_changed_or_unproposed_winner_is_a_violation(calls: list[list[dict[str, Any]]], message: str) -> None:
    assert message in violation_text(votes.check(sequential(*calls)))


def test_vote_with_one_permanent_winner_is_valid() -> None:
    calls = [operation(3, "result", "v", result_value=None), vote(1, "a", None, "unknown"), vote(2, "b", "a")]

    assert votes.check(sequential(*calls, operation(3, "result", "v", result_value="a"))).verdict is Verdict.VALID
