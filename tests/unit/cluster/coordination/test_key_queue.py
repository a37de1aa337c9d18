"""The queue of one key."""

from __future__ import annotations

from itertools import repeat

import pytest

from kvstore.cluster.coordination.writing import key_queue
from kvstore.cluster.coordination.writing.batch import PendingWrite, batch_of_one
from kvstore.cluster.coordination.writing.key_queue import BURST_S, QUEUE_MAX, QUEUE_MIN, SHORT_WAIT_S, KeyQueue
from kvstore.cluster.model.changes import PutChange

FAR_S = 1_000.0
WRITE: PendingWrite = batch_of_one(b"key", PutChange(b"", ""), 2, FAR_S, lambda outcome: None).pending()


def queue_of_turns(turn_s: float, waiting: int, now_s: float = 10.0) -> KeyQueue:
    """So many wait, and each turn has taken so long."""
    queue: KeyQueue = KeyQueue()
    for turn in range(10):
        queue.begin_proposal(now_s - (9 - turn) * turn_s)
    queue.waiting.extend(repeat(WRITE, waiting))
    return queue


def test_a_burst_may_wait() -> None:
    queue: KeyQueue = KeyQueue()
    for _ in range(QUEUE_MAX):
        assert queue.excessive_wait_s(10.0, FAR_S) == 0
        queue.waiting.append(WRITE)
    assert queue.excessive_wait_s(10.0, FAR_S) > 0


@pytest.mark.parametrize(("timeout_s", "may_join"), [(0.11, True), (0.09, False)])
def test_who_would_wait_past_his_deadline_need_not_begin_to(timeout_s: float, may_join: bool) -> None:
    queue = queue_of_turns(0.002, waiting=49)
    assert (queue.excessive_wait_s(10.0, 10.0 + timeout_s) == 0) is may_join


def test_a_line_may_be_long_for_a_while_and_is_kept_short_from_then_on() -> None:
    queue = queue_of_turns(0.005, waiting=10)
    assert queue.excessive_wait_s(10.0, FAR_S) == 0
    queue.waiting.extend(repeat(WRITE, 100))
    assert queue.excessive_wait_s(10.0 + BURST_S, FAR_S) == 0
    assert queue.excessive_wait_s(10.01 + BURST_S, FAR_S) == pytest.approx(111 * 0.005)
    while queue.excessive_wait_s(10.02 + BURST_S, FAR_S):
        queue.waiting.popleft()
    assert len(queue.waiting) == pytest.approx(SHORT_WAIT_S / 0.005, abs=2)
    queue.waiting.extend((WRITE, WRITE))
    assert queue.excessive_wait_s(10.1 + BURST_S, FAR_S) > 0, (
        "it is kept short, not let grow for a while again and again"
    )


def test_a_line_that_was_short_may_be_long_again() -> None:
    queue = queue_of_turns(0.01, waiting=0)
    for began_s in (10.0, 20.0):
        assert queue.excessive_wait_s(began_s, FAR_S) == 0
        queue.waiting.extend(repeat(WRITE, 100))
        assert queue.excessive_wait_s(began_s + BURST_S, FAR_S) == 0
        assert queue.excessive_wait_s(began_s + BURST_S + 0.1, FAR_S) > 0
        queue.waiting.clear()


def test_a_few_may_wait_however_slow_the_turns_are() -> None:
    """As those of large values are; but nobody waits past his deadline."""
    queue = queue_of_turns(1.0, waiting=QUEUE_MIN - 1)
    queue.excessive_wait_s(0.0, FAR_S)
    assert queue.excessive_wait_s(10.0 + 2 * BURST_S, FAR_S) == 0
    assert queue.excessive_wait_s(10.0 + 2 * BURST_S, 15.0) > 0
    queue.waiting.append(WRITE)
    assert queue.excessive_wait_s(10.0 + 2 * BURST_S, FAR_S) > 0


def test_one_slow_turn_is_forgotten() -> None:
    queue: KeyQueue = KeyQueue()
    for moment_s in (1.0, 4.0, *(4.0 + turn * 0.002 for turn in range(1, 40))):
        queue.begin_proposal(moment_s)
    assert queue.excessive_wait_s(5.0, 5.1) == 0


def test_the_bound_of_a_line_of_unknown_pace(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(key_queue, "QUEUE_MAX", 2)
    queue: KeyQueue = KeyQueue()
    queue.waiting.extend((WRITE, WRITE))
    assert 0 < queue.excessive_wait_s(10.0, FAR_S) <= SHORT_WAIT_S


def test_where_writes_go_together_the_line_is_as_long_as_their_turns() -> None:
    """A turn of sixty writes was taken for that of one: 400 clients of one key were refused for a wait of 30 ms."""
    queue: KeyQueue = KeyQueue()
    queue.waiting.extend(repeat(WRITE, 400))
    for turn in range(1, 300):
        queue.begin_proposal(turn * 0.005)
        queue.served = 60
        assert not queue.excessive_wait_s(turn * 0.005, turn * 0.005 + 0.2)
