"""Tests of the checker of bounded staleness. The events of these histories are one second apart."""

import pytest

from kvstore.tools.verify.checkers.bounded_reads import check
from kvstore.tools.verify.judge import judge
from kvstore.tools.verify.verdict import Verdict
from tests.support.histories import operation, sequential
from tests.unit.kvstore.tools.verify.operations import violation_text

LOOSE = 100


def put(version, outcome="ok", kind="put", **fields):
    result = {"result_version": version} if outcome == "ok" else {}
    return operation(f"writer {version}", kind, "k", outcome, value=f"v{version}", **result, **fields)


def delete(outcome="ok"):
    return operation("deleter", "delete", "k", outcome)


def read(version, bound=0.9, **fields):
    result = {"result_value": version and f"v{version}", "result_version": version}
    return operation("reader", "bounded-read", max_staleness=bound, **result, **fields)


@pytest.mark.parametrize(
    ("calls", "message"),
    [
        ([put(1), read(None)], "acknowledged 1.000 s earlier and its max_staleness is 0.9 s"),
        ([put(1), put(2), read(1)], "newer write"),
        ([put(1), delete(), read(1)], "newer write"),
        ([put(1), put(2), read(1, LOOSE, result_age=0.5)], "its receipt has the age 0.5 s"),
        ([put(1), read(1, result_age=1)], "has the age 1 s in its receipt, although"),
        ([put(1, ttl=0.5), read(1, LOOSE, clocks_agree=True)], "had expired"),
        ([put(1, ttl="500ms"), read(1, LOOSE, clocks_agree=True)], "had expired"),
        ([put(1, ttl=LOOSE), read(None, clocks_agree=True)], "newer write"),
        ([put(1, ttl=0.5), put(2), read(None)], "newer write"),
        ([put(1), put(2, "fail", ttl=0.5), read(None)], "newer write"),
        ([put(1), read(None), put(2, ttl=0.5)], "newer write"),
        ([put(1, "fail"), read(1)], "rejected write"),
        ([read(1), put(1)], "no client had written"),
    ],
)
def test_stale_expired_and_misdated_reads_are_violations(calls, message):
    assert message in violation_text(judge(sequential(*calls)))


@pytest.mark.parametrize(
    "calls",
    [
        [put(1), put(2), read(1, bound=1), read(2), delete(), read(None)],
        [put(1), put(2), read(2), read(1, LOOSE, result_age=3)],
        [put(1), put(2, kind="weak-put"), read(1), read(2)],
        [delete("unknown"), put(1), read(1), read(None)],
        [put(1, ttl=0.5), read(None, clocks_agree=True)],
        [put(1, ttl=0.5), read(1)],
        [put(1, ttl=LOOSE), read(None)],
        [put(1), put(2, "unknown", ttl=0.5), read(2, clocks_agree=True), read(None, clocks_agree=True)],
    ],
)
def test_read_may_lag_within_its_bound_and_follow_a_wrong_clock(calls):
    assert judge(sequential(*calls)).verdict is Verdict.VALID


def test_history_without_a_read_that_had_to_reflect_a_write_is_undecided():
    failed = operation("reader", "bounded-read", "k", "fail", max_staleness=0.1)
    assert check(sequential(put(1), read(None, LOOSE), failed)).verdict is Verdict.UNDECIDED
