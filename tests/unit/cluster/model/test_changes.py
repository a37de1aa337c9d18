"""Tests of how writes, merges and read-backs apply fencing tokens to a record."""

import pytest

from kvstore.cluster.model.changes import READ_BACK, Merge, PutChange
from kvstore.cluster.model.requests import FENCES_MAX, Conflict
from kvstore.storage.ballot import NONE
from kvstore.storage.record import Record
from tests.unit.cluster.records import fenced_put, fenced_read, record


@pytest.mark.parametrize("value", [b"new", None])
def test_fenced_write_needs_a_token_at_least_as_high_as_the_stored_one(value: bytes | None) -> None:
    base = record(5, lock=7, other=3)
    for number in (7, 8):
        written = fenced_put(number, value=value).apply(base, 20)
        assert written is not None
        assert (written.value, written.fences) == (value, {"lock": number, "other": 3})
    assert fenced_put(6, value=value).apply(base, 20) is None
    first = fenced_put(1).apply(None, 20)
    assert first is not None
    assert first.fences == {"lock": 1}


def test_tombstone_and_expired_value_keep_their_fences() -> None:
    deleted = PutChange(None, "").apply(record(5, lock=7), 20)
    assert deleted is not None
    assert deleted.fences == {"lock": 7}
    assert fenced_put(6).apply(deleted, 30) is None
    assert fenced_put(6).apply(Record(5, 5, False, b"v", "", 1, {"lock": 7}).as_tombstone(), 30) is None


def test_merge_keeps_the_fences_of_the_key() -> None:
    merged = Merge(record(9, weak=True, a=1)).apply(record(5, a=7), 20)
    assert merged is not None
    assert (merged.version, merged.weak, merged.fences) == (9, True, {"a": 7})
    onto_absent_key = Merge(record(9, weak=True)).apply(None, 20)
    assert onto_absent_key is not None
    assert onto_absent_key.fences is None


def test_conflict_reports_the_fence_only_if_the_token_was_stale() -> None:
    base = record(5, lock=7)
    assert fenced_put(6).conflict(base, ("n1",)) == Conflict(5, 1, ("n1",), fence=7)
    assert fenced_put(6, if_absent=True).conflict(base, ("n1",)) == Conflict(5, 1, ("n1",), fence=7)
    assert fenced_put(7, if_absent=True).conflict(base, ("n1",)) == Conflict(5, 1, ("n1",))
    assert fenced_put(6).conflict(record(5, None, lock=7), ("n1",)) == Conflict(None, 1, ("n1",), fence=7)


def test_key_stores_fences_of_a_limited_number_of_locks() -> None:
    full = record(5, **{f"lock{number}": number + 1 for number in range(FENCES_MAX)})
    assert fenced_put(9, "one more").apply(full, 20) is None
    assert fenced_put(9, "one more").conflict(full, ()) == Conflict(5, 0, (), too_many_fences=True)
    known = fenced_put(9, "lock3").apply(full, 20)
    assert known is not None
    assert known.fences is not None
    assert len(known.fences) == FENCES_MAX


def test_fenced_read_reports_a_conflict_for_a_higher_fence_or_too_many_locks() -> None:
    names = ("n1", "n2")
    assert fenced_read(7).conflict(record(9, lock=7), names) is None
    assert fenced_read(7).conflict(record(9, lock=8), names) == Conflict(9, 2, names, fence=8)
    assert fenced_read(7).conflict(record(9, None, lock=8), names) == Conflict(None, 2, names, fence=8)
    full = record(5, **{f"lock{number}": number + 1 for number in range(FENCES_MAX)})
    assert fenced_read(7, "one more").with_reader_fence(full, 20, NONE) is full
    assert fenced_read(7, "one more").conflict(full, names) == Conflict(5, 2, names, too_many_fences=True)
    assert READ_BACK.conflict(full, names) is None
