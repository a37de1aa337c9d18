"""Tests of the checker for patched documents."""

import pytest

from kvstore.tools.verify.checkers import patches
from kvstore.tools.verify.verdict import Verdict
from tests.support.histories import operation, sequential
from tests.unit.kvstore.tools.verify.operations import concurrently, violation_text

PAUSE = operation("other", "read", "other")
"""It separates two writes by more than the time within which either may win."""


def write(op, document, process=1, outcome="ok"):
    return operation(process, op, "d", outcome, value=document, clocks_agree=True)


def read(document):
    return operation("r", "read-document", "d", result_value=document)


@pytest.mark.parametrize(
    ("calls", "message"),
    [
        ([write("patch", {"a": 1}), write("patch", {"b": 1}), read({"b": 1})], "'a' of 'd' is missing"),
        ([write("patch", {"a": 1}), PAUSE, write("patch", {"a": 2}), read({"a": 1})], "a later acknowledged write"),
        ([write("patch", {"a": 1}), PAUSE, write("replace", None), read({"a": 1})], "a later acknowledged write"),
        ([write("patch", {"a": 1}, outcome="fail"), read({"a": 1})], "no write has given it that value"),
    ],
    ids=["lost edit", "earlier edit wins", "deleted document returns", "failed patch is applied"],
)
def test_document_that_no_order_of_time_explains_is_a_violation(calls, message):
    assert message in violation_text(patches.check(sequential(*calls)))


@pytest.mark.parametrize("winner", [1, 2])
def test_either_of_two_concurrent_edits_may_win(winner):
    edits = concurrently(write("patch", {"a": 1, "b": 1}), write("patch", {"a": 2}, process=2))
    assert patches.check(sequential(edits, read({"a": winner, "b": 1}))).verdict is Verdict.VALID


@pytest.mark.parametrize("document", [{}, {"a": 1}])
def test_patch_with_an_unknown_outcome_may_be_missing(document):
    history = sequential(write("replace", {}), write("patch", {"a": 1}, outcome="unknown"), read(document))
    assert patches.check(history).verdict is Verdict.VALID
