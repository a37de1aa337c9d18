"""Tests of how the acceptor handles fencing tokens, the GC watermark and barriers."""

import pytest

from kvstore.cluster.protocol.acceptor import Acceptor
from kvstore.cluster.protocol.messages.replication import (
    Accept,
    Accepted,
    Prepare,
    Promised,
    Refused,
)
from kvstore.storage.ballot import NONE
from kvstore.storage.record import Record, ReplicaState
from tests.unit.cluster.records import PURGED, WATERMARK, record, weak_record

ACCEPTOR = Acceptor()


def accept(state: ReplicaState, new: Record, next_ballot: int = NONE) -> ReplicaState:
    decision = ACCEPTOR.accept(state, Accept(b"k", new, next_ballot))
    assert isinstance(decision.reply, Accepted)
    return decision.state


def fences_of(state: ReplicaState) -> dict[str, int] | None:
    assert state.record is not None
    return state.record.fences


OVERWRITES: dict[str, tuple[Record, dict[str, int]]] = {
    "weak write without fences": (record(9, weak=True), {"lock": 7}),
    "strong write without fences": (record(9), {"lock": 7}),
    "a deletion": (record(9, None), {"lock": 7}),
    "a lower fence": (record(9, lock=6), {"lock": 7}),
    "a higher fence": (record(9, lock=8), {"lock": 8}),
    "a fence of another lock": (record(9, other=1), {"lock": 7, "other": 1}),
}


@pytest.mark.parametrize("case", OVERWRITES)
def test_accept_keeps_the_fences_of_the_previous_record(case: str) -> None:
    newer, expected = OVERWRITES[case]
    held = accept(ReplicaState(), record(5, lock=7))
    after = accept(held, newer)
    assert fences_of(after) == expected
    assert after.record is not None
    assert (after.ballot, after.record.value, after.record.weak) == (9, newer.value, newer.weak)


def test_accept_with_the_same_ballot_merges_fences() -> None:
    """The sender may know more fences. The acceptor must return a new state so that they are written to disk."""
    held = accept(ReplicaState(), record(5, a=1, b=5))
    decision = ACCEPTOR.accept(held, Accept(b"k", record(5, a=3, b=2), NONE))
    assert decision.state is not held
    assert fences_of(decision.state) == {"a": 3, "b": 5}
    assert ACCEPTOR.accept(decision.state, Accept(b"k", record(5, a=3), NONE)).state is decision.state


def test_accept_with_the_same_ballot_keeps_the_stored_value() -> None:
    held = accept(ReplicaState(), record(5, b"v"))
    after = accept(held, record(5, lock=7).without_value())
    assert after.record == record(5, b"v", lock=7)


def test_displaced_write_leaves_its_fences_on_the_replica() -> None:
    held = accept(accept(ReplicaState(), record(5, lock=7)), record(9, b"weak", weak=True))
    decision = ACCEPTOR.accept(held, Accept(b"k", record(12), NONE))
    assert decision.displaced == record(9, b"weak", weak=True)
    assert fences_of(decision.state) == {"lock": 7}


def test_refused_accept_adds_no_fences() -> None:
    held = accept(ReplicaState(), record(9))
    decision = ACCEPTOR.accept(held, Accept(b"k", record(5, lock=7), NONE))
    assert isinstance(decision.reply, Refused)
    assert decision.state is held


def test_promise_includes_the_fences() -> None:
    held = accept(accept(ReplicaState(), record(5, lock=7)), record(9, None, weak=True))
    promised = ACCEPTOR.prepare(held, Prepare(b"k", 20)).reply
    assert isinstance(promised, Promised)
    assert promised.record is not None
    assert promised.record.fences == {"lock": 7}


@pytest.mark.parametrize(
    ("held", "restored", "ballot"),
    [
        (record(5, a=7), record(9, b=2), 9),
        (record(9, a=7), record(5, b=2), 9),
        (record(9, a=7), record(9, b=2), 9),
    ],
)
def test_restore_merges_fences_and_keeps_the_higher_ballot(held: Record, restored: Record, ballot: int) -> None:
    decision = ACCEPTOR.restore(ReplicaState(held.ballot, held), restored, 30)
    assert decision.state.ballot == ballot
    assert fences_of(decision.state) == {"a": 7, "b": 2}


def test_accept_above_the_watermark_clears_the_watermark_of_the_key() -> None:
    decision = Acceptor().accept(PURGED, Accept(b"k", weak_record(WATERMARK + 1), NONE))
    assert isinstance(decision.reply, Accepted)
    assert decision.state == ReplicaState(WATERMARK + 1, weak_record(WATERMARK + 1))


def test_promise_keeps_and_reports_the_watermark() -> None:
    decision = Acceptor().prepare(PURGED, Prepare(b"k", WATERMARK + 1))
    assert decision.reply == Promised(None, WATERMARK)
    assert decision.state == ReplicaState(WATERMARK + 1, None, WATERMARK)


def test_committed_barrier_refuses_only_new_records_at_or_below_it() -> None:
    held = ReplicaState(50, Record(50, 50, False, b"held"))
    again = Accept(b"k", Record(50, 50, False, b"held"), NONE)
    assert Acceptor().refuse_below_barrier(held, again, WATERMARK) is None
    assert Acceptor().refuse_below_barrier(held, Accept(b"k", weak_record(WATERMARK + 1), NONE), WATERMARK) is None
    refusal = Acceptor().refuse_below_barrier(held, Accept(b"k", weak_record(WATERMARK), NONE), WATERMARK)
    assert refusal is not None
    assert refusal.state is held
    assert refusal.reply == Refused(WATERMARK, 50, 50, False)
