"""Tests of merging and hashing the fencing tokens of a record."""

from kvstore.storage.fences import fences_digest, merge_fences
from tests.unit.cluster.records import record


def test_merge_takes_the_maximum_per_lock_and_does_not_copy_if_nothing_changes() -> None:
    fences = {"a": 5, "b": 1}
    assert merge_fences(fences, {"a": 4, "c": 2}) == {"a": 5, "b": 1, "c": 2}
    assert merge_fences(fences, {"a": 5}) is merge_fences(fences, None) is merge_fences(fences, {}) is fences
    assert merge_fences(None, fences) is fences
    assert merge_fences(None, None) is None
    unfenced = record(5)
    assert unfenced.with_fences(None) is unfenced


def test_fences_digest_does_not_depend_on_order() -> None:
    assert fences_digest({"a": 1, "b": 2}) == fences_digest({"b": 2, "a": 1}) != fences_digest({"a": 1, "b": 3})
    assert fences_digest(None) == fences_digest({}) == 0
