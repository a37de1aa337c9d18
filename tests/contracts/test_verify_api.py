"""Programs can record and check a history through the import paths and names that version 0.1 documented."""

from importlib import import_module
from itertools import count

import pytest

from kvstore import moved_modules
from kvstore.verify.history import Kind, Recorder
from kvstore.verify.judge import Budget, judge
from kvstore.verify.verdict import Judgement, Verdict


def test_stale_read_is_reported_through_the_documented_names():
    recorder = Recorder(count().__next__)
    for value in ("1", "2"):
        recorder.ok(recorder.begin("p1", "put", "k", value=value))
    recorder.ok(recorder.begin("p2", "read", "k"), value="1")

    result = judge(recorder.history())

    assert isinstance(result, Judgement)
    assert result.verdict is Verdict.VIOLATED
    (finding,) = result.findings
    assert "not linearizable" in finding.what
    read = finding.operations[-1]
    assert (read.kind, read.may_be_done, read.more) == (Kind.READ, True, read.extra)


@pytest.mark.parametrize(
    ("budget", "verdict"),
    [(Budget(steps=1000), "valid"), (Budget(steps=0), "undecided"), (Budget(is_over=lambda: True), "undecided")],
)
def test_budget_bounds_the_search(budget, verdict):
    recorder = Recorder(count().__next__)
    recorder.ok(recorder.begin("p1", "put", "k", value="1"))
    recorder.ok(recorder.begin("p2", "read", "k"), value="1")
    history = recorder.history()

    assert [read.result for read in history.of("read")] == ["1"]
    assert judge(history, budget=budget).verdict == verdict


def test_every_old_module_and_name_resolves():
    for module, current in moved_modules._CURRENT_NAMES.items():
        import_module(current)
        for name in moved_modules._RENAMED.get(module, ()):
            assert getattr(import_module(module), name)
