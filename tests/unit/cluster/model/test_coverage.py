"""Tests the edges of the periods in which history was on."""

from kvstore.cluster.model.coverage import Coverage, Period


def test_last_millisecond_of_a_removed_policy_may_miss_changes() -> None:
    coverage = Coverage.of([Period(b"", 100, 200, keep_versions=5, keep_for_ms=0, was_removed=True)])
    assert [coverage.may_miss_changes(at_ms, now_ms=900) for at_ms in (198, 199, 200)] == [True, True, False]
