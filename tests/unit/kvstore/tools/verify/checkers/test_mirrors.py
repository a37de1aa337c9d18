"""Tests of the mirror checker. The events of these histories are one second apart."""

import pytest

from kvstore.tools.verify.judge import judge
from kvstore.tools.verify.verdict import Verdict
from tests.support.histories import operation, sequential
from tests.unit.kvstore.tools.verify.operations import concurrently, violation_text

LOOSE = 100


def put(version, outcome="ok", kind="put"):
    result = {"result_version": version} if outcome == "ok" else {}
    return operation(f"writer {version}", kind, "k", outcome, value=f"v{version}", **result)


def delete(outcome="ok"):
    return operation("deleter", "delete", "k", outcome)


def read(version, bound=0.9, mirror="m", value=None):
    value = value or (version and f"v{version}")
    return operation(mirror, "mirror-read", max_staleness=bound, result_value=value, result_version=version)


@pytest.mark.parametrize(
    ("calls", "message"),
    [
        ([put(1), read(None)], "acknowledged 1.000 s earlier"),
        ([put(1), put(2), read(1)], "newer write"),
        ([put(1), delete(), read(1)], "newer write"),
        ([delete(), put(1), read(None)], "newer write"),
        ([put(1), delete("fail"), read(None)], "newer write"),
        ([put(1), read(None), delete()], "newer write"),
        ([concurrently(put(1), put(2)), read(1)], "newer write"),
        ([put(1, "unknown"), put(2), read(1)], "newer write"),
        ([put(1), put(2), read(2, LOOSE), read(1, LOOSE)], "went back"),
        ([delete(), put(1), read(1, LOOSE), read(None, LOOSE)], "went back"),
        ([put(1), put(2), delete(), read(1, LOOSE), read(None, LOOSE), read(2, LOOSE)], "went back"),
        ([delete("unknown"), put(1), read(1), read(None), read(1)], "went back"),
        ([read(1), put(1)], "no client had written"),
        ([put(1, "fail"), read(1)], "rejected write"),
        ([put(1), read(2, value="v1")], "its write did not have"),
    ],
)
def test_stale_older_and_invented_states_are_violations(calls, message):
    assert message in violation_text(judge(sequential(*calls)))


@pytest.mark.parametrize(
    "calls",
    [
        [put(1), put(2), read(1, bound=1), read(2), delete(), read(None), put(3), read(3)],
        [put(2, "unknown"), put(1), read(1), read(2)],
        [delete("unknown"), put(1), read(1), read(None)],
        [put(1), put(2, kind="weak-put"), read(1), read(2)],
        [put(1), put(2), read(2), read(1, LOOSE, mirror="other")],
        [put(1), read(1)[:1], put(2), read(1)[1:]],
    ],
)
def test_mirror_may_lag_within_its_bound_and_show_unconfirmed_writes(calls):
    assert judge(sequential(*calls)).verdict is Verdict.VALID


@pytest.mark.parametrize("early_reads", [[], [read(None)]])
def test_mirror_that_never_answers_after_a_write_is_undecided(early_reads):
    failed = operation("m", "mirror-read", "k", "fail", max_staleness=1)
    assert judge(sequential(*early_reads, put(1), failed)).verdict is Verdict.UNDECIDED
