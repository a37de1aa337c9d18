"""Tests of the rule that decides whether the holder of a lock is stuck."""

import pytest

from kvstore.cluster.model.locks.outcomes import HolderStatus, LockStatus, WaiterStatus
from kvstore.cluster.model.locks.stuck import is_stuck

NOW_MS = 1_800_000_000_000


@pytest.mark.parametrize(
    ("ttl_s", "left_s", "held_s", "waited_s", "expected"),
    [
        pytest.param(30, 11, 19, 5, True, id="missed a renewal"),
        pytest.param(30, 21, 900, 900, False, id="renews on time"),
        pytest.param(600, 500, 100, 90, False, id="long lease that is not due"),
        pytest.param(600, 200, 400, 90, True, id="long lease that is overdue"),
        pytest.param(30, 11, 19, 4, False, id="short wait"),
        pytest.param(30, 11, 19, None, False, id="no waiter"),
        pytest.param(3, 1, 2, 60, False, id="queue advances"),
        pytest.param(30, None, 60, 60, False, id="lease unknown"),
    ],
)
def test_each_holder_is_judged_by_its_own_lease(
    ttl_s: int, left_s: int | None, held_s: int, waited_s: int | None, expected: bool
) -> None:
    holder = HolderStatus("judged", NOW_MS - held_s * 1000, ttl_s * 1000, left_s)
    healthy = HolderStatus("healthy", NOW_MS, 30_000, 30)
    waiting = () if waited_s is None else (WaiterStatus("next", "n1", NOW_MS - waited_s * 1000),)
    lock = LockStatus("pool", NOW_MS, 2, (holder, healthy), len(waiting), waiting)
    assert [is_stuck(lock, each, NOW_MS) for each in lock.holders] == [expected, False]
