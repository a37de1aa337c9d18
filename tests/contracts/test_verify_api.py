"""Programs can record and check a history through the import paths and names that the manual shows."""

from itertools import count

import pytest

from kvstore.verify.history import OperationKind, Recorder
from kvstore.verify.judge import SearchBudget, judge
from kvstore.verify.verdict import CheckResult, Verdict


def test_stale_read_is_reported_through_the_documented_names():
    recorder = Recorder(count().__next__)
    for value in ("1", "2"):
        recorder.ok(recorder.begin("p1", "put", "k", value=value))
    recorder.ok(recorder.begin("p2", "read", "k"), value="1")

    result = judge(recorder.history())

    assert isinstance(result, CheckResult)
    assert result.verdict is Verdict.VIOLATED
    (finding,) = result.findings
    assert "not linearizable" in finding.message
    read = finding.operations[-1]
    assert (read.kind, read.may_have_applied) == (OperationKind.READ, True)


@pytest.mark.parametrize(
    ("budget", "verdict"),
    [
        (SearchBudget(steps=1000), "valid"),
        (SearchBudget(steps=0), "undecided"),
        (SearchBudget(is_expired=lambda: True), "undecided"),
    ],
)
def test_budget_bounds_the_search(budget, verdict):
    recorder = Recorder(count().__next__)
    recorder.ok(recorder.begin("p1", "put", "k", value="1"))
    recorder.ok(recorder.begin("p2", "read", "k"), value="1")
    history = recorder.history()

    assert [read.result for read in history.of_kinds("read")] == ["1"]
    assert judge(history, budget=budget).verdict == verdict
