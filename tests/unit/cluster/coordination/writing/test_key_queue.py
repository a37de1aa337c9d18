"""Tests of when the write queue of one key rejects new writes."""

from itertools import repeat

import pytest

from kvstore.cluster.coordination.writing import key_queue
from kvstore.cluster.coordination.writing.key_queue import BURST_S, QUEUE_MAX, QUEUE_MIN, SHORT_WAIT_S, KeyQueue
from kvstore.cluster.model.changes import PutChange
from kvstore.cluster.write_path.batch import PendingWrite, batch_of_one

FAR_DEADLINE_S = 1_000.0
WRITE: PendingWrite = batch_of_one(b"key", PutChange(b"", ""), 2, FAR_DEADLINE_S, lambda outcome: None).pending()


def busy_queue(proposal_s: float, waiting: int, now_s: float = 10.0) -> KeyQueue:
    """Return a queue with `waiting` writes, whose recent proposals each took `proposal_s`."""
    queue: KeyQueue = KeyQueue()
    for proposal in range(10):
        queue.begin_proposal(now_s - (9 - proposal) * proposal_s)
    queue.waiting.extend(repeat(WRITE, waiting))
    return queue


def test_burst_is_queued_up_to_the_maximum_length() -> None:
    queue: KeyQueue = KeyQueue()
    for _ in range(QUEUE_MAX):
        assert queue.excessive_wait_s(10.0, FAR_DEADLINE_S) == 0
        queue.waiting.append(WRITE)
    assert queue.excessive_wait_s(10.0, FAR_DEADLINE_S) > 0


@pytest.mark.parametrize(("timeout_s", "may_join"), [(0.11, True), (0.09, False)])
def test_write_that_would_wait_past_its_deadline_is_rejected(timeout_s: float, may_join: bool) -> None:
    queue = busy_queue(0.002, waiting=49)
    assert (queue.excessive_wait_s(10.0, 10.0 + timeout_s) == 0) is may_join


def test_long_queue_is_allowed_for_a_burst_and_then_kept_short() -> None:
    queue = busy_queue(0.005, waiting=10)
    assert queue.excessive_wait_s(10.0, FAR_DEADLINE_S) == 0
    queue.waiting.extend(repeat(WRITE, 100))
    assert queue.excessive_wait_s(10.0 + BURST_S, FAR_DEADLINE_S) == 0
    assert queue.excessive_wait_s(10.01 + BURST_S, FAR_DEADLINE_S) == pytest.approx(111 * 0.005)
    while queue.excessive_wait_s(10.02 + BURST_S, FAR_DEADLINE_S):
        queue.waiting.popleft()
    assert len(queue.waiting) == pytest.approx(SHORT_WAIT_S / 0.005, abs=2)
    queue.waiting.extend((WRITE, WRITE))
    assert queue.excessive_wait_s(10.1 + BURST_S, FAR_DEADLINE_S) > 0, (
        "a standing queue must not get a second burst allowance"
    )


def test_queue_that_drained_allows_another_burst() -> None:
    queue = busy_queue(0.01, waiting=0)
    for start_s in (10.0, 20.0):
        assert queue.excessive_wait_s(start_s, FAR_DEADLINE_S) == 0
        queue.waiting.extend(repeat(WRITE, 100))
        assert queue.excessive_wait_s(start_s + BURST_S, FAR_DEADLINE_S) == 0
        assert queue.excessive_wait_s(start_s + BURST_S + 0.1, FAR_DEADLINE_S) > 0
        queue.waiting.clear()


def test_short_queue_admits_writes_within_their_deadline_even_if_proposals_are_slow() -> None:
    """Proposals of large values are slow, for example."""
    queue = busy_queue(1.0, waiting=QUEUE_MIN - 1)
    queue.excessive_wait_s(0.0, FAR_DEADLINE_S)
    assert queue.excessive_wait_s(10.0 + 2 * BURST_S, FAR_DEADLINE_S) == 0
    assert queue.excessive_wait_s(10.0 + 2 * BURST_S, 15.0) > 0
    queue.waiting.append(WRITE)
    assert queue.excessive_wait_s(10.0 + 2 * BURST_S, FAR_DEADLINE_S) > 0


def test_single_slow_proposal_is_forgotten() -> None:
    queue: KeyQueue = KeyQueue()
    for time_s in (1.0, 4.0, *(4.0 + proposal * 0.002 for proposal in range(1, 40))):
        queue.begin_proposal(time_s)
    assert queue.excessive_wait_s(5.0, 5.1) == 0


def test_full_queue_without_timing_samples_reports_a_short_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(key_queue, "QUEUE_MAX", 2)
    queue: KeyQueue = KeyQueue()
    queue.waiting.extend((WRITE, WRITE))
    assert 0 < queue.excessive_wait_s(10.0, FAR_DEADLINE_S) <= SHORT_WAIT_S


def test_wait_estimate_accounts_for_coalesced_writes() -> None:
    """One proposal serves 60 writes, so 400 queued writes wait only about 30 ms and must not be rejected."""
    queue: KeyQueue = KeyQueue()
    queue.waiting.extend(repeat(WRITE, 400))
    for proposal in range(1, 300):
        queue.begin_proposal(proposal * 0.005)
        queue.served = 60
        assert not queue.excessive_wait_s(proposal * 0.005, proposal * 0.005 + 0.2)
