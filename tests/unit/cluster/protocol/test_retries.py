"""A proposer that tries again, step by step."""

from __future__ import annotations

from itertools import count

import pytest

from kvstore.cluster.model.changes import PutChange
from kvstore.cluster.model.requests import Condition, ConditionKind
from kvstore.cluster.protocol.messages import Accept, NoReply, Prepare, Promised, Refused
from kvstore.cluster.protocol.prepared import PreparedBallots
from kvstore.cluster.protocol.proposer import Proposer, Uncertain
from kvstore.cluster.protocol.steps import Backoff, SendRequest
from kvstore.storage.record import Record


def test_an_accept_that_may_have_been_chosen_is_not_ruled_out_by_a_later_one() -> None:
    """A create was chosen under its second ballot; the answers were lost, and another write replaced it.

    The proposer had found its own record meanwhile and proposed it a third time, in vain. What replaced it was older
    than that third accept, and so the client was told of a conflict. A strong read had seen its value.
    """
    ballots = count(10, 10)
    change = PutChange(b"ours", "", Condition(ConditionKind.IF_ABSENT))
    proposer = Proposer(
        b"k",
        change,
        majority=2,
        new_ballot=lambda above: max(next(ballots), above),
        prepared=PreparedBallots(lambda _: None),
    )
    steps = proposer.run()

    def accepts_after(promises: dict[int, Record | None]) -> Accept:
        ask = steps.send([(node_id, Promised(record)) for node_id, record in promises.items()])
        assert isinstance(ask, SendRequest)
        assert isinstance(ask.request, Accept)
        return ask.request

    def prepares_again(first: object) -> None:
        assert isinstance(first, Backoff)
        ask = steps.send([])
        assert isinstance(ask, SendRequest)
        assert isinstance(ask.request, Prepare)

    next(steps)
    first = accepts_after({1: None, 2: None}).record  # it reaches one replica
    prepares_again(steps.send([(node_id, NoReply(sent=True)) for node_id in range(3)]))
    second = accepts_after({1: first, 2: None}).record  # it reaches a majority: chosen, and nobody tells
    assert (second.version, second.value) == (first.version, b"ours")
    prepares_again(steps.send([(node_id, NoReply(sent=True)) for node_id in range(3)]))
    third = accepts_after({0: second, 1: second}).record
    theirs = Record(second.ballot + 1, second.ballot + 1, False, b"theirs")  # prepared before the third was
    assert theirs.ballot < third.ballot
    refusal = Refused(third.ballot + 1, theirs.ballot, theirs.version, False)
    prepares_again(steps.send([(node_id, refusal) for node_id in range(3)]))
    with pytest.raises(StopIteration) as end:
        steps.send([(1, Promised(theirs)), (2, Promised(theirs))])
    assert isinstance(end.value.value, Uncertain)
