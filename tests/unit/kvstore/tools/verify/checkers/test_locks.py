"""Tests of the checker for locks and fencing tokens."""

from collections.abc import Iterable, Mapping
from typing import Any

import pytest

from kvstore.tools.verify.checkers import locks
from kvstore.tools.verify.history import History
from kvstore.tools.verify.verdict import Verdict
from tests.support.histories import begin, end, history, operation, sequential
from tests.unit.kvstore.tools.verify.operations import violation_text


def with_timestamps(*events: tuple[float, Mapping[str, Any]]) -> History:
    return history(*({**event, "at": at} for at, event in events))


def acquire(process: int, fence: int, at: float, ttl: float = 2.0, **more: Any) -> list[tuple[float, dict[str, Any]]]:
    return [(at, begin(process, "acquire", "l", ttl=ttl, **more)), (at + 0.1, end(process, fence=fence))]


def release(process: int, fence: int, at: float, outcome: str = "ok") -> list[tuple[float, dict[str, Any]]]:
    return [(at, begin(process, "release", "l", fence=fence)), (at + 0.1, end(process, outcome))]


def renew(process: int, fence: int, at: float, outcome: str = "ok") -> list[tuple[float, dict[str, Any]]]:
    return [(at, begin(process, "renew", "l", fence=fence, ttl=2.0)), (at + 0.1, end(process, outcome))]


def timed_history(*parts: Iterable[tuple[float, dict[str, Any]]]) -> History:
    return with_timestamps(*(pair for part in parts for pair in part))


def test_lock_that_passes_on_after_release_or_expiry_is_valid() -> None:
    checked = timed_history(
        acquire(1, 10, 0.0),
        renew(1, 10, 1.0),
        release(1, 10, 2.5, "unknown"),
        acquire(2, 11, 2.7),
        acquire(3, 15, 5.0),  # the lease with fence 11 expired at 4.7
        release(2, 11, 6.0, "conflict"),
    )

    assert locks.check(checked).verdict is Verdict.VALID


@pytest.mark.parametrize(
    ("parts", "message"),
    [
        (
            [acquire(1, 10, 0.0), acquire(2, 11, 1.0)],
            "was held by process 1 (fence 10) and process 2 (fence 11) at once",
        ),
        ([acquire(1, 10, 0.0), renew(1, 10, 1.5), acquire(2, 11, 2.5)], "at once, from 2.600 to 3.500 s"),
        ([acquire(1, 10, 0.0), renew(1, 10, 1.0, "conflict")], "ended early"),
        ([acquire(1, 10, 0.0), acquire(2, 9, 3.0)], "with fence 9 after the higher fence 10"),
        ([acquire(1, 10, 0.0), acquire(2, 10, 3.0)], "granted twice with fence 10"),
        ([acquire(1, 10, 0.0, permits=2), acquire(2, 11, 0.2, permits=2), acquire(3, 12, 0.4, permits=2)], "at once"),
    ],
)
def test_overlapping_holders_early_expiry_or_unordered_fences_are_a_violation(
    parts: list[list[tuple[float, dict[str, Any]]]], message: str
) -> None:
    assert message in violation_text(locks.check(timed_history(*parts)))


def test_semaphore_may_have_several_holders() -> None:
    checked = timed_history(acquire(1, 10, 0.0, permits=2), acquire(2, 11, 0.2, permits=2))

    assert locks.check(checked).verdict is Verdict.VALID


def fenced_put(process: int, fence: int, outcome: str = "ok") -> list[dict[str, Any]]:
    return operation(process, "fenced-put", "k", outcome, value=f"{process}", lock="l", fence=fence)


def test_accepted_write_with_a_stale_fence_is_a_violation() -> None:
    valid = sequential(fenced_put(1, 10), fenced_put(2, 11), fenced_put(1, 10, "conflict"))
    invalid = sequential(fenced_put(1, 10), fenced_put(2, 11), fenced_put(1, 10))

    assert locks.check(valid).verdict is Verdict.VALID
    assert "accepted a write with the stale fence 10 of lock 'l' after fence 11" in violation_text(locks.check(invalid))
