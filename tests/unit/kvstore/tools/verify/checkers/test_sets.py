"""Tests of the checker for sets."""

from typing import Any

import pytest

from kvstore.tools.verify.checkers import sets
from kvstore.tools.verify.verdict import Verdict
from tests.support.histories import begin, end, history, sequential
from tests.unit.kvstore.tools.verify.operations import add, read_all, violation_text


def test_set_that_keeps_acknowledged_elements_is_valid() -> None:
    result = sets.check(sequential(add(1), add(2, "unknown"), add(3, "fail"), read_all(1, 2), add(4)))

    assert result.verdict is Verdict.VALID
    assert any("2 recovered" in note for note in result.notes)
    assert any("4 never read" in note for note in result.notes)


@pytest.mark.parametrize(
    ("calls", "message"),
    [
        ([add(1), read_all()], "Set 's' lost element 1"),
        ([add(1, "unknown"), read_all(1), read_all()], "lost element"),
        ([add(1), read_all(), read_all(1)], "missing from a read after it was added, and then reappeared"),
        ([read_all(7)], "element 7, which no client had added"),
        ([add(3, "fail"), read_all(3)], "which no client had added"),
        ([add(1), read_all(1, 1)], "more than once"),
        ([add(1, level="weak"), read_all(level="weak")], "lost element"),
    ],
)
def test_lost_duplicated_or_unexpected_element_is_a_violation(calls: list[list[dict[str, Any]]], message: str) -> None:
    assert message in violation_text(sets.check(sequential(*calls)))


def test_weak_read_may_see_an_element_late() -> None:
    calls = [add(1, level="weak"), read_all(level="weak"), read_all(1, level="weak")]

    assert sets.check(sequential(*calls)).verdict is Verdict.VALID


def test_read_may_miss_a_concurrent_add() -> None:
    checked = history(begin("r", "read-all", "s"), *add(1), end("r", value=[]), *read_all(1))

    assert sets.check(checked).verdict is Verdict.VALID


def test_set_that_was_never_read_is_undecided() -> None:
    assert sets.check(sequential(add(1))).verdict is Verdict.UNDECIDED
