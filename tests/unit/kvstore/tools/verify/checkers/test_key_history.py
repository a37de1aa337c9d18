"""Tests the checker of history entries and rollback plans with hand-written runs."""

from pathlib import Path
from typing import Any

import pytest

from kvstore.tools.verify.formats import read_history
from kvstore.tools.verify.history import HistoryError
from kvstore.tools.verify.judge import judge
from kvstore.tools.verify.verdict import Verdict
from tests.support.histories import operation, sequential, write_history
from tests.unit.kvstore.tools.verify.operations import concurrently, violation_text

Events = list[dict[str, Any]]


def policy(keep_versions: int) -> Events:
    return operation("admin", "policy", "", value=keep_versions)


def change(version: int, outcome: str = "ok", **values: str | None) -> Events:
    return operation(version, "change", "", outcome, value=values, result_value=dict.fromkeys(values, version))


def entries(key: str, *found: tuple[int, str | None]) -> Events:
    """Return a read of entries whose times are ten times their versions."""
    return operation("r", "entries", key, result_value=[[version, 10 * version, value] for version, value in found])


def plan(at_ms: int, unknown: str = "", **state: str | None) -> Events:
    return operation("p", "plan", "", value=at_ms, result_value=state, result_unknown=list(unknown))


ERASE = operation("admin", "erase", "a")
TWO = [policy(5), change(1, a="1", b="1"), change(2, a="2", b="2")]
SEEN = [*TWO, entries("a", (2, "2"), (1, "1"))]
UNKNOWN = [*TWO, change(3, "unknown", a="3", b="3")]
VALID = {
    "complete entries": SEEN,
    "an unknown change that is absent": [*UNKNOWN, entries("a", (2, "2"), (1, "1"))],
    "an unknown change that is present": [*UNKNOWN, entries("a", (3, "3"), (2, "2"), (1, "1"))],
    "a running change": [*TWO, concurrently(change(3, a="3"), entries("a", (2, "2"), (1, "1")))],
    "a lower limit": [*TWO, policy(1), policy(5), entries("a", (2, "2"))],
    "a change without a policy": [*TWO, policy(0), change(3, a="3"), entries("a", (2, "2"), (1, "1"))],
    "a delete of an absent key": [policy(5), change(1, a=None), entries("a")],
    "an erasure": [*SEEN, ERASE, entries("a", (2, "2")), plan(10, "a", b="1")],
    "plans": [*SEEN, plan(9, a=None, b=None), plan(19, a="1", b="1"), plan(20, a="2", b="2")],
    "an unknown key while clocks jump": [*SEEN, [each | {"clocks_jump": True} for each in plan(10, "a", b="1")]],
    "a plan for a deleted key": [*TWO, change(3, a=None, b="3"), plan(30, a=None, b="3")],
}
VIOLATED = {
    "has no entry, although it was acknowledged": [*TWO, entries("a", (2, "2"))],
    "The change to nothing has no entry": [*TWO, change(3, a=None), entries("a", (2, "2"), (1, "1"))],
    "although it has appeared in a history": [
        *UNKNOWN,
        entries("a", (3, "3"), (2, "2"), (1, "1")),
        entries("b", (2, "2"), (1, "1")),
    ],
    "to one that was rejected": [*TWO, change(3, "fail", a="3"), entries("a", (3, "3"), (2, "2"), (1, "1"))],
    "began only after the read": [policy(5), entries("a", (1, "1")), change(1, a="1"), entries("a")],
    "a change with the version 2": [*TWO, entries("a", (3, "2"), (1, "1"))],
    "out of order": [*TWO, entries("a", (1, "1"), (2, "2"))],
    "keeps only 1": [*TWO, policy(1), entries("a", (2, "2"), (1, "1"))],
    "after an erasure": [*TWO, ERASE, entries("a", (2, "2"), (1, "1"))],
    "did not exist": [policy(5), change(1, a=None), change(2, a=None), entries("a", (2, None), (1, None))],
    "the times 20 and 21": [*SEEN, operation("r", "entries", "b", result_value=[[2, 21, "2"], [1, 10, "1"]])],
    "leaves 'b' at '1'": [*TWO, plan(20, a="2", b="1")],
    "leaves 'b' at nothing": [*TWO, plan(10, a="1", b=None)],
    "leaves 'a' at '1'": [*SEEN, plan(20, a="1", b="1")],
    "leaves 'b' at '2'": [*TWO, change(3, a=None, b="3"), plan(30, a=None, b="2")],
    "a change of the time 20": [*SEEN, plan(19, a="2", b="2")],
    "which it never had": [*TWO, plan(10, a="3")],
    "reports 'a' as unknown": [*SEEN, plan(10, "a", b="1")],
}


@pytest.mark.parametrize("name", VALID)
def test_correct_run_is_valid(name: str) -> None:
    assert judge(sequential(*VALID[name])).verdict is Verdict.VALID


@pytest.mark.parametrize("message", VIOLATED)
def test_violation_is_found_also_in_a_file(message: str, tmp_path: Path) -> None:
    write_history(sequential(*VIOLATED[message]), path := tmp_path / "history.jsonl")
    assert message in violation_text(judge(read_history(path, "jsonl")))


def test_malformed_entry_in_a_file_is_rejected(tmp_path: Path) -> None:
    write_history(sequential(operation("r", "entries", "a", result_value=[[1, "1"]])), path := tmp_path / "run.jsonl")
    with pytest.raises(HistoryError, match="must be a list of entries"):
        read_history(path, "jsonl")
