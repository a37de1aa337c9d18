"""Tests of the checker for session guarantees."""

from typing import Any

import pytest

from kvstore.tools.verify.checkers import sessions
from kvstore.tools.verify.verdict import Verdict
from tests.support.histories import operation, sequential
from tests.unit.kvstore.tools.verify.operations import violation_text, weak_put


def session_read(version: str | None, *claims: str, process: int = 1) -> list[dict[str, Any]]:
    return operation(process, "weak-read", claims=list(claims), result_version=version, result_value=version and "v")


BOTH_GUARANTEES = ("monotonic-reads", "read-your-writes")


@pytest.mark.parametrize(
    ("calls", "message"),
    [
        ([session_read("11", *BOTH_GUARANTEES), session_read("10", *BOTH_GUARANTEES)], "after it had read version 11"),
        ([session_read("11", *BOTH_GUARANTEES), session_read(None, *BOTH_GUARANTEES)], "after it had read version 11"),
        ([weak_put("11"), session_read("10", *BOTH_GUARANTEES)], "after it had written version 11"),
    ],
)
def test_session_that_reads_an_older_version_is_a_violation(calls: list[list[dict[str, Any]]], message: str) -> None:
    assert message in violation_text(sessions.check(sequential(*calls)))


def test_only_claimed_guarantees_within_one_process_are_checked() -> None:
    no_claims = sequential(session_read("11"), session_read("10"))
    other_process = sequential(session_read("11", *BOTH_GUARANTEES), session_read("10", *BOTH_GUARANTEES, process=2))
    deleted = sequential(
        session_read("11", *BOTH_GUARANTEES), operation(3, "weak-delete"), session_read(None, *BOTH_GUARANTEES)
    )

    assert sessions.check(no_claims).verdict is not Verdict.VIOLATED
    assert sessions.check(other_process).verdict is Verdict.VALID
    assert sessions.check(deleted).verdict is Verdict.VALID
