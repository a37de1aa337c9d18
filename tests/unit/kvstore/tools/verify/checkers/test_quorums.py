"""Tests of the checker for the rule that a read reflects every acknowledged write if R + W > N."""

from itertools import product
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


def put(value: str | None, version: int, level: str = "weak", w: int = 1, outcome: str = "ok", **fields: Any) -> Events:
    key = fields.pop("key", "p/k")
    fields = {"value": value, "level": level, "w": w, "n": 3} | fields
    return operation(f"w{version}", "quorum-write", key, outcome, **fields, result_version=version)


def delete(version: int, level: str = "weak", w: int = 1, outcome: str = "ok", **fields: Any) -> Events:
    return put(None, version, level, w, outcome, **fields)


def atomic(value: str, version: int, outcome: str = "ok") -> Events:
    return put(value, version, "strong", 2, outcome, atomic=True)


def delete_prefix(level: str = "strong", w: int = 2, outcome: str = "ok", prefix: str = "p/") -> Events:
    return operation(f"d{w}", "quorum-prefix-delete", prefix, outcome, level=level, r=w, w=w, n=3)


def read(value: str | None, version: int | None = None, level: str = "weak", r: int = 3, n: int = 3) -> Events:
    return operation("r", "quorum-read", "p/k", level=level, r=r, n=n, result_value=value, result_version=version)


def count(number: int, r: int = 3) -> Events:
    return operation("r", "quorum-count", "p/", level="weak", r=r, n=3, result_value=number)


def loss(node: str, outcome: str = "ok") -> Events:
    return operation(node, "disk-loss", node, outcome)


TOUCH = operation("t", "touch", "p/k")
OLD, NEW = put("old", 10, "strong", 3), put("new", 20)
STALE = read("old", 10)

VIOLATIONS = {
    "older value": [OLD, NEW, STALE],
    "value that was never written": [OLD, read("other", 30)],
    "rejected value": [OLD, put("new", 20, outcome="fail"), read("new", 20)],
    "value from the future": [OLD, read("new", 20), NEW],
    "initial absence": [NEW, read(None)],
    "deleted value": [OLD, delete(20), STALE],
    "older delete": [delete(10), NEW, read(None)],
    "rejected delete": [NEW, delete(30, outcome="fail"), read(None)],
    "delete after the read": [NEW, read(None), delete(30)],
    "expiry of an older value": [put("old", 10, ttl=1), NEW, read(None)],
    "older write with an unknown outcome": [put("old", 10, outcome="unknown"), NEW, STALE],
    "later write with a lower version": [NEW, put("late", 15, "strong", 2), read("late", 15)],
    "old value that a touch has renewed": [OLD, NEW, TOUCH, read("old", 30)],
    "old weak value that a touch has renewed": [put("old", 10), NEW, TOUCH, read("old", 30)],
    "deferred eventual write": [OLD, put("new", 20, "eventual", result_deferred=True), STALE],
    "weak write that reached no replica": [OLD, put("new", 20, result_unreplicated=True), STALE],
    "hint that counted towards w=2": [OLD, put("new", 20, "eventual", 2, result_unreplicated=True), STALE],
    "disk lost before the write": [OLD, loss("n1"), NEW, STALE],
    "disk lost after the read": [OLD, NEW, STALE, loss("n1")],
    "one of two disks lost twice": [OLD, put("new", 20, w=2), loss("n1"), loss("n1"), STALE],
    "disk lost between strong requests": [OLD, put("new", 20, "strong", 2), loss("n1"), read("old", 10, "strong", 2)],
    "weak value below an atomic operation": [put("old", 10), atomic("new", 20), STALE],
    "delete that an atomic operation saw": [delete(10, w=2), atomic("new", 20), read(None)],
    "delete below a strong put": [delete(10), put("new", 20, "strong", 2), atomic("newer", 30), read(None)],
    "atomic operation before a strong put": [atomic("a", 5), OLD, put("b", 15), NEW, read("b", 15)],
    "deferred write after a touch": [put("old", 10), TOUCH, put("new", 20, result_deferred=True), STALE],
    "value under a deleted prefix": [OLD, delete_prefix(), STALE],
    "value after a repeated prefix delete": [OLD, delete_prefix(), delete_prefix(w=3), read("old", 10, r=1)],
    "tombstone that a prefix delete left behind": [OLD, delete(20), delete_prefix("weak", 3), read("old", 10, r=1)],
    "absence from an earlier prefix delete": [delete_prefix(), OLD, read(None)],
    "absence from a delete of another prefix": [OLD, delete_prefix(prefix="q/"), read(None)],
    "replay that kept its first w": [OLD, NEW, put("new", 20, w=3, replay=True), read("old", 10, r=1)],
    "absence from an unknown replay": [delete(5), delete(5, w=3, outcome="unknown", replay=True), OLD, read(None)],
    "count without a new key": [OLD, put("other", 20, key="p/other"), count(1)],
    "count with a deleted key": [OLD, delete(20), count(1)],
    "count with a key of another prefix": [OLD, put("other", 20, key="q/other"), count(2)],
}
VALID = {
    "newest value": [OLD, NEW, read("new", 20)],
    "concurrent write": [OLD, concurrently(NEW, STALE)],
    "newer write in progress": [OLD, concurrently(read("new", 20), NEW)],
    "unacknowledged write": [OLD, put("new", 20, outcome="unknown"), STALE, read("new", 20), STALE],
    "later write from a slow clock": [OLD, put("late", 5), STALE],
    "newer delete": [OLD, delete(20), read(None)],
    "delete with an unknown outcome": [delete(5, outcome="unknown"), OLD, read(None)],
    "deleted prefix": [OLD, delete_prefix(), read(None), count(0)],
    "replica that a prefix delete did not need": [OLD, delete_prefix(), read("old", 10, r=1)],
    "weak put that a prefix delete cannot find": [NEW, delete_prefix(), read("new", 20)],
    "replay after a prefix delete": [OLD, delete_prefix(), put("old", 10, "strong", 3, replay=True), read(None)],
    "expired value": [OLD, put("new", 20, ttl=1), read(None)],
    "eventual write that reached no replica": [OLD, put("new", 20, "eventual", result_unreplicated=True), STALE],
    "only copy lost": [OLD, NEW, loss("n1"), STALE],
    "removed node that still serves": [OLD, loss("n1", "unknown"), NEW, STALE],
    "more replicas at the read": [OLD, NEW, read("old", 10, n=4)],
    "more replicas at the write": [OLD, put("new", 20, n=4), STALE],
    "attempt of a put whose retry failed": [OLD, atomic("new", 20, "conflict"), read("new", 15), count(1)],
    "atomic operation that missed a weak write": [OLD, NEW, atomic("sum", 30), read("sum", 30)],
    "weak put merged above an atomic operation": [put("a", 10), atomic("b", 20), read("a", 30)],
    "weak delete merged above an atomic operation": [delete(10), atomic("b", 20), read(None)],
    "merge above the operation that superseded a write": [put("a", 10), NEW, atomic("b", 30), read("a", 40)],
    "response with the version of a merge": [OLD, concurrently(put("a", 40), TOUCH, put("b", 20)), read("b", 20)],
    "first version of a merged write": [concurrently(put("a", 40), atomic("b", 20)), read("a", 10)],
    "counts within their bounds": [OLD, put("other", 20, key="p/other"), count(1, r=2), count(2, r=2), count(2)],
    "count after an expiry": [put("new", 20, ttl=1), count(1), count(0)],
}


@pytest.mark.parametrize("case", VIOLATIONS)
def test_result_that_is_older_than_an_acknowledged_write_is_a_violation(case: str) -> None:
    assert [finding.check for finding in judge(sequential(*VIOLATIONS[case])).findings] == ["quorums"]


@pytest.mark.parametrize("case", VALID)
def test_history_that_the_rule_allows_is_valid(case: str) -> None:
    assert judge(sequential(*VALID[case])).verdict is Verdict.VALID


@pytest.mark.parametrize("n", [1, 2, 3, 5])
def test_stale_read_is_a_violation_exactly_if_the_quorums_overlap(n: int) -> None:
    for r, w in product(range(1, n + 1), repeat=2):
        calls = put("old", 10, w=n, n=n), put("new", 20, w=w, n=n), read("old", 10, r=r, n=n)
        assert judge(sequential(*calls)).verdict is (Verdict.VIOLATED if r + w > n else Verdict.VALID)


def test_history_without_overlapping_quorums_is_undecided() -> None:
    assert judge(sequential(NEW, read("new", 20, r=1))).verdict is Verdict.UNDECIDED


def test_finding_from_a_history_file_shows_the_read_and_both_writes(tmp_path: Path) -> None:
    write_history(sequential(OLD, put("between", 15), NEW, STALE), tmp_path / "history.jsonl")
    result = judge(read_history(tmp_path / "history.jsonl", "jsonl"))
    assert "(weak, r=3, n=3) of 'p/k' returned 'old', which is older than the weak put of 'new'" in violation_text(
        result
    )
    assert [op.argument for op in result.findings[0].operations] == ["old", "new", None]


@pytest.mark.parametrize("call", [put("a", 1, w="all"), put("a", 1, result_n=None), read("a", level="fast")])
def test_history_file_with_an_invalid_quorum_is_rejected(tmp_path: Path, call: Events) -> None:
    write_history(sequential(call), tmp_path / "history.jsonl")
    with pytest.raises(HistoryError, match="invalid"):
        read_history(tmp_path / "history.jsonl", "jsonl")
