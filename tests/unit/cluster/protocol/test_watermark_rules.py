"""What a floor says to proposers and writers, step by step."""

from __future__ import annotations

from collections.abc import Generator
from typing import Any

import pytest

from kvstore.cluster.model.changes import Merge, PutChange
from kvstore.cluster.protocol.acceptor import Acceptor
from kvstore.cluster.protocol.messages import Accept, Accepted, Change, Prepare, Promised, ReadBackResult, Refused
from kvstore.cluster.protocol.prepared import PreparedBallots
from kvstore.cluster.protocol.proposer import ChangeRejected, Proposer, Uncertain
from kvstore.cluster.protocol.steps import Backoff, Propose, SendRequest
from kvstore.cluster.protocol.weak_write import WeakWrite, is_acknowledged
from kvstore.storage.ballot import NONE
from kvstore.storage.record import Record, ReplicaState

FLOOR = 100
ABSENT = ReplicaState(FLOOR, None, FLOOR)
"""A key of which a replica holds nothing, and that was deleted for good up to FLOOR."""


def weak(version: int) -> Record:
    return Record(version, version, True, b"weak")


def propose(change: Change, states: list[ReplicaState]) -> Any:
    """Lets a proposer talk to three replicas that answer at once; how it ends, or its first accept."""
    steps = proposer(change).run()
    ask = next(steps)
    while True:
        assert isinstance(ask, SendRequest)
        if isinstance(ask.request, Accept):
            return ask.request
        assert isinstance(ask.request, Prepare)
        answers = [(node_id, Acceptor().prepare(state, ask.request).reply) for node_id, state in enumerate(states)]
        try:
            ask = steps.send(answers)
        except StopIteration as end:
            return end.value


def proposer(change: Change) -> Proposer:
    return Proposer(
        b"k",
        change,
        majority=2,
        new_ballot=lambda above: max(above, 1_000) + 1,
        prepared=PreparedBallots(lambda _: None),
    )


@pytest.mark.parametrize("version", [FLOOR - 1, FLOOR])
def test_a_weak_write_as_old_as_the_floor_is_superseded_by_it(version: int) -> None:
    end = propose(Merge(weak(version)), [ABSENT, ABSENT, ReplicaState()])
    assert isinstance(end, ChangeRejected)
    assert end.record is None


def test_a_newer_weak_write_is_merged_over_a_floor() -> None:
    accept = propose(Merge(weak(FLOOR + 1)), [ABSENT] * 3)
    assert isinstance(accept, Accept)
    assert accept.record.version == FLOOR + 1


def test_a_floor_never_stands_against_a_record() -> None:
    """One replica has not purged its tombstone yet, or holds what was never on the others."""
    old = ReplicaState(50, Record(50, 50, False, None))
    accept = propose(Merge(weak(60)), [ABSENT, old, ABSENT])
    assert isinstance(accept, Accept)
    assert accept.record.version == 60


def test_a_strong_write_goes_over_a_floor() -> None:
    accept = propose(PutChange(b"new", ""), [ABSENT] * 3)
    assert isinstance(accept, Accept)
    assert accept.record.version == accept.record.ballot > FLOOR


def test_a_retry_that_meets_a_floor_does_not_know_what_became_of_its_accept() -> None:
    """It may have been chosen, deleted by somebody, and purged: to do it again would be a second time."""
    steps = proposer(PutChange(b"new", "")).run()
    prepare = next(steps)
    accept = steps.send([(node_id, Promised(None)) for node_id in range(3)])
    assert isinstance(prepare, SendRequest)
    assert isinstance(accept, SendRequest)
    assert isinstance(accept.request, Accept)
    floor = accept.request.record.ballot + 5
    assert isinstance(steps.send([(node_id, Refused(floor, NONE, floor, True)) for node_id in range(3)]), Backoff)
    steps.send([])
    with pytest.raises(StopIteration) as end:
        steps.send([(node_id, Promised(None, floor)) for node_id in range(3)])
    assert isinstance(end.value.value, Uncertain)


def test_what_a_floor_refuses_is_taken_for_superseded() -> None:
    refusal = Acceptor().accept(ABSENT, Accept(b"k", weak(FLOOR - 1), NONE, True)).reply
    assert is_acknowledged(refusal, weak(FLOOR - 1))


def test_a_record_is_taken_over_a_floor_and_has_none_then() -> None:
    decision = Acceptor().accept(ABSENT, Accept(b"k", weak(FLOOR + 1), NONE))
    assert isinstance(decision.reply, Accepted)
    assert decision.state == ReplicaState(FLOOR + 1, weak(FLOOR + 1))


def test_a_promise_keeps_the_floor() -> None:
    decision = Acceptor().prepare(ABSENT, Prepare(b"k", FLOOR + 1))
    assert decision.reply == Promised(None, FLOOR)
    assert decision.state == ReplicaState(FLOOR + 1, None, FLOOR)


def test_a_seal_refuses_what_is_new_and_old_and_nothing_else() -> None:
    held = ReplicaState(50, Record(50, 50, False, b"held"))
    again = Accept(b"k", Record(50, 50, False, b"held"), NONE)
    assert Acceptor().refuse_below_barrier(held, again, FLOOR) is None
    assert Acceptor().refuse_below_barrier(held, Accept(b"k", weak(FLOOR + 1), NONE), FLOOR) is None
    refusal = Acceptor().refuse_below_barrier(held, Accept(b"k", weak(FLOOR), NONE), FLOOR)
    assert refusal is not None
    assert refusal.state is held
    assert refusal.reply == Refused(FLOOR, 50, 50, False)


def test_a_weak_write_that_merging_finds_superseded_by_a_floor_is_written() -> None:
    write = WeakWrite(b"k", weak(FLOOR), needed=1, majority=2, replicas=3, name_of=lambda node_id: f"n{node_id}")
    steps: Generator[Any, Any, Any] = write.run()
    next(steps)
    hand_over = steps.send([(node_id, Refused(FLOOR + 9, NONE, NONE, False)) for node_id in range(3)])
    assert isinstance(hand_over, Propose)
    with pytest.raises(StopIteration):
        steps.send(ReadBackResult(None, ("n0", "n1")))
    assert write.acknowledged_by == {"n0", "n1"}
    assert not write.is_displaced
