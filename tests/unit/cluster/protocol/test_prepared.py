"""Tests of when a prepared ballot may be used."""

from kvstore.cluster.protocol.prepared import PreparedBallots
from kvstore.storage.record import ReplicaState
from tests.unit.cluster.records import record


def test_prepared_ballot_is_unusable_after_the_fences_changed() -> None:
    own = record(9)
    prepared = PreparedBallots(lambda _: ReplicaState(200, own.with_fences({"lock": 7})))
    prepared.put(b"k", 200, own)
    assert prepared.take(b"k") is None


def test_eviction_removes_only_the_old_ballots() -> None:
    promises = {b"old": 100, b"new": 200}
    prepared = PreparedBallots(lambda key: ReplicaState(promises[key]))
    for key, ballot in promises.items():
        prepared.put(key, ballot, None)
    prepared.evict_up_to(100)
    assert [key for key in promises if prepared.take(key)] == [b"new"]
