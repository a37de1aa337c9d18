"""Step-by-step tests of how the proposer handles fencing tokens, the GC watermark and retries."""

from collections.abc import Callable
from itertools import count
from typing import Any

import pytest

from kvstore.cluster.model.changes import FORCED_READ_BACK, READ_BACK, Merge, PutChange
from kvstore.cluster.model.requests import Condition, ConditionKind
from kvstore.cluster.protocol.acceptor import Acceptor
from kvstore.cluster.protocol.messages.replication import (
    Accept,
    Accepted,
    Change,
    NoReply,
    Prepare,
    Promised,
    ReadRecord,
    RecordReply,
    Refused,
)
from kvstore.cluster.protocol.prepared import PreparedBallots
from kvstore.cluster.protocol.steps import Backoff, SendRequest
from kvstore.cluster.protocol.writes.proposer import ChangeRejected, Chosen, Proposer, Uncertain
from kvstore.storage.ballot import NONE
from kvstore.storage.record import Record, ReplicaState
from tests.unit.cluster.records import PURGED, WATERMARK, fenced_put, fenced_read, record, weak_record


def new_proposer(change: Change, prepared: PreparedBallots | None = None) -> Proposer:
    ballots = count(100, 10)
    prepared = prepared or PreparedBallots(lambda _: None)
    return Proposer(b"k", change, majority=2, new_ballot=lambda above: max(next(ballots), above + 1), prepared=prepared)


def after_promises(
    change: Change, *promised: Record | None
) -> tuple[Proposer, Callable[[object], object], SendRequest]:
    """Run a proposer until replicas with the given records have promised its ballot.

    Return the proposer, the function that sends it replies, and its next step.
    """
    proposer = new_proposer(change)
    steps = proposer.run()
    next(steps)
    step = steps.send([(node_id, Promised(promised_record)) for node_id, promised_record in enumerate(promised)])
    if isinstance(step, SendRequest) and isinstance(step.request, ReadRecord):  # checks if a majority agrees
        step = steps.send(
            [(node_id, RecordReply(promised_record, False)) for node_id, promised_record in enumerate(promised)]
        )
    assert isinstance(step, SendRequest)
    return proposer, steps.send, step  # type: ignore[return-value]


def final_result(send: Callable[[object], object], replies: object) -> object:
    """Send the last replies to a proposer and return its result."""
    with pytest.raises(StopIteration) as result:
        send(replies)
    return result.value.value


CHANGES: dict[str, tuple[Change, bytes | None]] = {
    "a put": (PutChange(b"new", ""), b"new"),
    "a deletion": (PutChange(None, ""), None),
    "a merge": (Merge(record(50, b"weak", weak=True)), b"weak"),
    "a read-back of records that differ": (READ_BACK, b"v"),
    "a forced read-back": (FORCED_READ_BACK, b"v"),
}


@pytest.mark.parametrize("case", CHANGES)
def test_proposal_carries_the_fences_of_every_promise(case: str) -> None:
    """The newest record has the fence of one lock, and an older record has the fence of another lock."""
    change, value = CHANGES[case]
    _, _, step = after_promises(change, record(5, lock=7), record(9, other=2))
    assert isinstance(step.request, Accept)
    assert step.request.record.value == value
    assert step.request.record.fences == {"lock": 7, "other": 2}


def test_records_with_the_same_ballot_but_different_fences_are_committed_before_a_rejection() -> None:
    """Otherwise the client would be told about a fence that only one replica has, and the next client might miss it."""
    _, send, step = after_promises(fenced_put(6), record(9, lock=7), record(9))
    assert isinstance(step.request, Accept)
    assert step.request.record.fences == {"lock": 7}
    assert step.request.record.version == 9
    result = final_result(send, [(node_id, Accepted(True)) for node_id in range(2)])
    assert isinstance(result, ChangeRejected)
    assert result.record is not None
    assert result.record.fences == {"lock": 7}


def test_stale_token_is_rejected_without_an_accept_if_the_replicas_agree() -> None:
    proposer = new_proposer(fenced_put(6))
    steps = proposer.run()
    next(steps)
    result = final_result(steps.send, [(node_id, Promised(record(9, lock=7))) for node_id in range(2)])
    assert isinstance(result, ChangeRejected)
    assert proposer.sent is None


@pytest.mark.parametrize("fences", [{"lock": 7}, {}])
def test_with_a_prepared_ballot_a_stale_token_is_rejected_only_after_a_majority_has_the_fence(
    fences: dict[str, int],
) -> None:
    own = record(9, lock=7)
    prepared = PreparedBallots(lambda _: ReplicaState(200, own))
    prepared.put(b"k", 200, own)
    steps = new_proposer(fenced_put(6), prepared).run()
    step = next(steps)
    assert isinstance(step, SendRequest)
    assert isinstance(step.request, ReadRecord)
    replies = [(0, RecordReply(own, False)), (1, RecordReply(record(9, **fences), False))]
    if fences:
        assert isinstance(final_result(steps.send, replies), ChangeRejected)
    else:
        step = steps.send(replies)
        assert isinstance(step, SendRequest)
        assert isinstance(step.request, Accept), "the fence must be committed before it is reported"


def test_retried_write_carries_the_fences_seen_since_its_first_attempt() -> None:
    proposer, send, step = after_promises(fenced_put(7), record(5), record(5))
    assert isinstance(step.request, Accept)
    sent = step.request.record
    assert proposer.sent == sent.version
    send([(node_id, Refused(sent.ballot + 1, NONE, NONE, False)) for node_id in range(2)])  # backs off
    send([])  # prepares again
    again = send([(0, Promised(sent)), (1, Promised(record(5, other=2)))])
    assert isinstance(again, SendRequest)
    assert isinstance(again.request, Accept)
    assert again.request.record.fences == {"lock": 7, "other": 2}
    assert isinstance(final_result(send, [(node_id, Accepted(True)) for node_id in range(2)]), Chosen)


RECORDS_TO_READ: dict[str, Record] = {
    "a value": record(9, other=2),
    "a value with a lower fence": record(9, lock=6, other=2),
    "a weak value": record(9, weak=True, other=2),
    "a tombstone": record(9, None, other=2),
    "a value that was proposed again": record(3, other=2).with_ballot(9, weak=False),
    "a value with a TTL": Record(9, 9, False, b"v", "text/plain", 10**15, {"other": 2}),
}


@pytest.mark.parametrize("case", RECORDS_TO_READ)
def test_fenced_read_proposes_the_current_record_with_its_fence(case: str) -> None:
    base = RECORDS_TO_READ[case]
    proposer, send, step = after_promises(fenced_read(7), base, base)
    assert isinstance(step.request, Accept)
    assert step.request.record == base.with_ballot(100, base.weak).with_fences({"lock": 7})
    assert proposer.sent is None, "a fenced read must not count as a write"
    result = final_result(send, [(node_id, Accepted(True)) for node_id in range(2)])
    assert isinstance(result, ChangeRejected)
    assert result.record == step.request.record


@pytest.mark.parametrize("seen", [7, 8])
def test_fenced_read_proposes_nothing_if_the_record_has_an_equal_or_higher_fence(seen: int) -> None:
    base = record(9, lock=seen)
    steps = new_proposer(fenced_read(7)).run()
    next(steps)
    result = final_result(steps.send, [(node_id, Promised(base)) for node_id in range(2)])
    assert isinstance(result, ChangeRejected)
    assert result.record is base


@pytest.mark.parametrize(("watermarks", "version"), [((NONE, NONE), 1), ((NONE, 40), 40)])
def test_fenced_read_of_an_absent_key_writes_a_tombstone_at_the_gc_watermark(
    watermarks: tuple[int, int], version: int
) -> None:
    """The tombstone must be older than every write that has not been purged, so that it supersedes none of them."""
    steps = new_proposer(fenced_read(7)).run()
    next(steps)
    step = steps.send([(node_id, Promised(None, watermark)) for node_id, watermark in enumerate(watermarks)])
    assert isinstance(step, SendRequest)
    assert isinstance(step.request, Accept)
    tombstone = step.request.record
    assert tombstone == Record(100, version, False, None, fences={"lock": 7})
    weak = record(41, b"weak", weak=True)
    merged = Merge(weak).apply(tombstone, 200)
    assert merged is not None
    assert (merged.version, merged.value, merged.fences) == (41, b"weak", {"lock": 7})
    assert Merge(record(version, b"purged", weak=True)).apply(tombstone, 200) is None
    assert fenced_put(6).apply(tombstone, 200) is None
    assert fenced_put(7, if_absent=True).apply(tombstone, 200) is not None


def test_fenced_read_of_an_expired_value_writes_a_tombstone_with_the_fence() -> None:
    base = Record(9, 9, False, b"v", "text/plain", 1, {"other": 2})
    proposer = Proposer(
        b"k",
        fenced_read(7),
        majority=2,
        new_ballot=lambda _: 100,
        prepared=PreparedBallots(lambda _: None),
        now_ms=lambda: 2,
    )
    steps = proposer.run()
    next(steps)
    step = steps.send([(node_id, Promised(base)) for node_id in range(2)])
    assert isinstance(step, SendRequest)
    assert isinstance(step.request, Accept)
    assert step.request.record == Record(100, 9, False, None, fences={"other": 2, "lock": 7})


def test_retried_fenced_read_commits_its_earlier_record_under_a_new_ballot() -> None:
    base = record(9)
    _, send, step = after_promises(fenced_read(7), base, base)
    assert isinstance(step.request, Accept)
    tombstone = step.request.record
    send([(node_id, Refused(105, NONE, NONE, False)) for node_id in range(2)])  # backs off
    send([])  # prepares again
    again = send([(0, Promised(tombstone)), (1, Promised(base))])
    assert isinstance(again, SendRequest)
    assert isinstance(again.request, Accept)
    assert (again.request.record.version, again.request.record.fences) == (9, {"lock": 7})
    assert again.request.record.ballot > tombstone.ballot


def test_fence_in_only_one_promise_is_committed_with_an_accept() -> None:
    """Reading the replicas again would not be enough.

    The second replica may have received the fence after it promised another proposer, whose write with a lower token
    could still follow. docs/design/protocol.md describes the steps.
    """
    steps = new_proposer(fenced_read(7)).run()
    next(steps)
    step = steps.send([(0, Promised(record(9, lock=7))), (1, Promised(record(9)))])
    assert isinstance(step, SendRequest)
    assert isinstance(step.request, Accept), "the proposer must commit the fence, not read again"
    assert step.request.record.fences == {"lock": 7}


def test_unused_promised_ballot_is_reused_by_the_next_change() -> None:
    """Repeated reads with the same fencing token then need no new promise, which would be a disk write."""
    own = record(9, lock=7)
    prepared = PreparedBallots(lambda _: ReplicaState(100, own))
    steps = new_proposer(fenced_read(7), prepared).run()
    next(steps)
    assert isinstance(final_result(steps.send, [(node_id, Promised(own)) for node_id in range(2)]), ChangeRejected)
    for _ in range(3):
        steps = new_proposer(fenced_read(7), prepared).run()
        step = next(steps)
        assert isinstance(step, SendRequest)
        assert isinstance(step.request, ReadRecord)
        assert isinstance(
            final_result(steps.send, [(node_id, RecordReply(own, False)) for node_id in range(2)]), ChangeRejected
        )


def run_until_accept(change: Change, states: list[ReplicaState]) -> Any:
    """Run a proposer against replicas with the given states, and return its first accept or else its result."""
    steps = proposer_above_watermark(change).run()
    step = next(steps)
    while True:
        assert isinstance(step, SendRequest)
        if isinstance(step.request, Accept):
            return step.request
        assert isinstance(step.request, Prepare)
        replies = [(node_id, Acceptor().prepare(state, step.request).reply) for node_id, state in enumerate(states)]
        try:
            step = steps.send(replies)
        except StopIteration as end:
            return end.value


def proposer_above_watermark(change: Change) -> Proposer:
    return Proposer(
        b"k",
        change,
        majority=2,
        new_ballot=lambda above: max(above, 1_000) + 1,
        prepared=PreparedBallots(lambda _: None),
    )


@pytest.mark.parametrize("version", [WATERMARK - 1, WATERMARK])
def test_weak_write_at_or_below_the_watermark_is_superseded(version: int) -> None:
    end = run_until_accept(Merge(weak_record(version)), [PURGED, PURGED, ReplicaState()])
    assert isinstance(end, ChangeRejected)
    assert end.record is None


def test_weak_write_above_the_watermark_is_merged() -> None:
    accept = run_until_accept(Merge(weak_record(WATERMARK + 1)), [PURGED] * 3)
    assert isinstance(accept, Accept)
    assert accept.record.version == WATERMARK + 1


def test_watermark_is_ignored_if_any_replica_has_a_record() -> None:
    """That replica has not purged its tombstone yet, or it has a record that the other replicas never had."""
    old = ReplicaState(50, Record(50, 50, False, None))
    accept = run_until_accept(Merge(weak_record(60)), [PURGED, old, PURGED])
    assert isinstance(accept, Accept)
    assert accept.record.version == 60


def test_strong_write_gets_a_ballot_above_the_watermark() -> None:
    accept = run_until_accept(PutChange(b"new", ""), [PURGED] * 3)
    assert isinstance(accept, Accept)
    assert accept.record.version == accept.record.ballot > WATERMARK


def test_retry_has_an_unknown_outcome_if_the_watermark_passed_its_accept() -> None:
    """The write may have been chosen, deleted and purged, so proposing it again could apply it twice."""
    steps = proposer_above_watermark(PutChange(b"new", "")).run()
    prepare = next(steps)
    accept = steps.send([(node_id, Promised(None)) for node_id in range(3)])
    assert isinstance(prepare, SendRequest)
    assert isinstance(accept, SendRequest)
    assert isinstance(accept.request, Accept)
    watermark = accept.request.record.ballot + 5
    assert isinstance(
        steps.send([(node_id, Refused(watermark, NONE, watermark, True)) for node_id in range(3)]), Backoff
    )
    steps.send([])
    with pytest.raises(StopIteration) as end:
        steps.send([(node_id, Promised(None, watermark)) for node_id in range(3)])
    assert isinstance(end.value.value, Uncertain)


def test_outcome_is_unknown_if_an_earlier_accept_may_have_been_chosen() -> None:
    """A create is chosen under its second ballot, the replies are lost, and another write replaces it.

    The proposer finds its own record and proposes it a third time without success. The other write is older than that
    third accept, but the proposer must not report a conflict, because a strong read may have seen its value.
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

    def accept_after(promises: dict[int, Record | None]) -> Accept:
        step = steps.send([(node_id, Promised(record)) for node_id, record in promises.items()])
        assert isinstance(step, SendRequest)
        assert isinstance(step.request, Accept)
        return step.request

    def assert_prepares_again(first: object) -> None:
        assert isinstance(first, Backoff)
        step = steps.send([])
        assert isinstance(step, SendRequest)
        assert isinstance(step.request, Prepare)

    next(steps)
    first = accept_after({1: None, 2: None}).record  # reaches one replica
    assert_prepares_again(steps.send([(node_id, NoReply(sent=True)) for node_id in range(3)]))
    second = accept_after({1: first, 2: None}).record  # chosen by a majority, but the replies are lost
    assert (second.version, second.value) == (first.version, b"ours")
    assert_prepares_again(steps.send([(node_id, NoReply(sent=True)) for node_id in range(3)]))
    third = accept_after({0: second, 1: second}).record
    theirs = Record(second.ballot + 1, second.ballot + 1, False, b"theirs")  # prepared before the third ballot
    assert theirs.ballot < third.ballot
    refusal = Refused(third.ballot + 1, theirs.ballot, theirs.version, False)
    assert_prepares_again(steps.send([(node_id, refusal) for node_id in range(3)]))
    with pytest.raises(StopIteration) as end:
        steps.send([(1, Promised(theirs)), (2, Promised(theirs))])
    assert isinstance(end.value.value, Uncertain)
