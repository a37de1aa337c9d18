"""Drive and Sweeper: deadlines are kept, and nobody's callback harms anybody else."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Generator
from typing import Any

import pytest

from kvstore.cluster.coordination.driver import (
    DEADLINE_CHECK_S,
    SLOW_REPLICA_S,
    DeadlineTimer,
    HasDeadline,
    ProtocolDriver,
)
from kvstore.cluster.protocol.messages import Prepare, ReadRecord, RecordReply
from kvstore.cluster.protocol.steps import Backoff, Replies, SendRequest, Step
from tests.support.in_process_cluster import GRACE_S, Cluster, Fate, form_cluster
from tests.support.virtual_time import VirtualClock

ALL = (0, 1, 2)
Steps = Generator[Step, Replies, Any]


class Item(HasDeadline):
    """Something watched that notes when it is called."""

    def __init__(self, deadline_s: float, patience_s: float = float("inf"), fails: bool = False) -> None:
        self.deadline_s = deadline_s
        self.slow_after_s = patience_s
        self.fails = fails
        self.expired_s: list[float] = []
        self.hurried_s: list[float] = []

    def expire(self, now_s: float) -> None:
        self.expired_s.append(_now_s())
        if self.fails:
            raise RuntimeError("this one fails")

    def on_slow_replicas(self) -> None:
        self.hurried_s.append(_now_s())
        self.slow_after_s = float("inf")
        if self.fails:
            raise RuntimeError("this one fails")


def _now_s() -> float:
    return asyncio.get_running_loop().time()


class Talk:
    """A conversation on node 0, and how it ended."""

    def __init__(self, cluster: Cluster, steps: Steps, timeout_s: float = 5.0) -> None:
        self.ended: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        context = cluster.nodes[0].context
        ProtocolDriver(
            context, b"key", steps, ALL, _now_s() + timeout_s, self._said("ended"), lambda: self._said("expired")(None)
        ).start()

    def _said(self, how: str) -> Callable[[Any], None]:
        return lambda end: self.ended.set_result((how, end))  # a second call would raise


def _read(needed: int, *, hedge: bool = False, linger: bool = False) -> SendRequest:
    return SendRequest(ReadRecord(b"key", value=True), needed, hedge=hedge, linger=linger)


def _once(ask: SendRequest) -> Steps:
    return (yield ask)


async def test_a_deadline_is_kept_to_a_sweep() -> None:
    """Neither before it nor more than a sweep later, and once."""
    sweeper = DeadlineTimer(VirtualClock())
    items = [Item(deadline_s=0.1 + 0.013 * number) for number in range(50)]
    for item in items:
        sweeper.add(item)
    await asyncio.sleep(2)
    for item in items:
        (expired_s,) = item.expired_s
        assert item.deadline_s <= expired_s <= item.deadline_s + DEADLINE_CHECK_S + 1e-6
    assert len(sweeper) == 0


async def test_a_failing_callback_harms_no_other_deadline() -> None:
    """One exception ended the sweep for good: nothing on the node timed out after it."""
    sweeper = DeadlineTimer(VirtualClock())
    for patience_s in (0.05, float("inf")):
        sweeper.add(Item(deadline_s=0.1, patience_s=patience_s, fails=True))
    neighbour = Item(deadline_s=0.1, patience_s=0.05)
    later = Item(deadline_s=0.5)
    sweeper.add(neighbour)
    sweeper.add(later)
    await asyncio.sleep(1)
    assert len(neighbour.hurried_s) == len(neighbour.expired_s) == len(later.expired_s) == 1


async def test_what_is_over_is_not_called() -> None:
    """A conversation that ended in time does not expire."""
    sweeper = DeadlineTimer(VirtualClock())
    item = Item(deadline_s=0.1)
    sweeper.add(item)
    sweeper.discard(item)
    await asyncio.sleep(0.2)
    assert item.expired_s == []


async def test_what_another_one_ended_in_the_same_sweep_is_not_called() -> None:
    sweeper = DeadlineTimer(VirtualClock())

    class Ending(Item):
        def expire(self, now_s: float) -> None:
            super().expire(now_s)
            sweeper.discard(other)

    one = Ending(deadline_s=_now_s() + 0.1)
    other = Item(deadline_s=_now_s() + 0.1, patience_s=_now_s())
    sweeper.add(one)
    sweeper.add(other)
    await asyncio.sleep(1)
    assert one.expired_s
    assert other.expired_s == []


async def test_a_silent_majority_expires_a_conversation() -> None:
    """The generator is closed, and an answer that comes after that is ignored."""
    cluster = await form_cluster()
    cluster.network.treat(Fate.DELIVERED, answer_after_s=1.2)
    closed = []

    def steps() -> Steps:
        try:
            return (yield _read(2))
        finally:
            closed.append(_now_s())

    talk = Talk(cluster, steps(), timeout_s=1)
    assert await talk.ended == ("expired", None)
    assert 1 <= closed[0] <= 1 + GRACE_S
    await asyncio.sleep(1)


async def test_a_vote_that_cannot_be_won_is_over_at_once() -> None:
    """Two of three are gone: no need to wait for the deadline to know."""
    cluster = await form_cluster()
    for node_id in (1, 2):
        cluster.network.treat(Fate.LOST, target=node_id)
    began_s = _now_s()
    how, answers = await Talk(cluster, _once(_read(2))).ended
    assert how == "ended"
    assert {node_id for node_id, answer in answers if isinstance(answer, RecordReply)} <= {0}
    assert _now_s() - began_s < DEADLINE_CHECK_S


@pytest.mark.parametrize(
    ("ask", "silent", "waits_s", "heard"),
    [
        pytest.param(_read(2), (2,), 0.0, 2, id="enough is enough"),
        pytest.param(_read(2, linger=True), (2,), SLOW_REPLICA_S, 2, id="lingering waits a moment for the rest"),
        pytest.param(_read(2, linger=True), (), 0.0, 3, id="lingering with all of them waits for nobody"),
        pytest.param(_read(2, hedge=True), (1, 2), SLOW_REPLICA_S, 1, id="hedging goes on without enough"),
        pytest.param(_read(2), (1, 2), 5.0, 0, id="anything else waits for its deadline"),
        pytest.param(_read(2, linger=True), (1, 2), 5.0, 0, id="lingering without enough does too"),
    ],
)
async def test_how_long_a_round_waits(ask: SendRequest, silent: tuple[int, ...], waits_s: float, heard: int) -> None:
    """Patience is measured from the round's own beginning."""
    cluster = await form_cluster()
    for node_id in silent:
        cluster.network.treat(Fate.SILENT, target=node_id)
    began_s = _now_s()
    how, answers = await Talk(cluster, _once(ask)).ended
    assert waits_s <= _now_s() - began_s <= waits_s + GRACE_S
    assert how == ("ended" if heard else "expired")
    assert len(answers or ()) == heard


async def test_an_answer_to_an_earlier_round_is_no_vote_in_the_next() -> None:
    """Two answers of one replica are one replica."""
    cluster = await form_cluster()
    cluster.network.treat(Fate.SILENT, target=2)
    cluster.network.treat(Fate.DELIVERED, target=1, answer_after_s=SLOW_REPLICA_S + 2 * DEADLINE_CHECK_S)

    def steps() -> Steps:
        yield _read(2, hedge=True)
        return (yield _read(3))

    assert await Talk(cluster, steps(), timeout_s=1).ended == ("expired", None)


async def test_nothing_is_sent_before_the_clocks_ceiling_is_on_disk_nor_after_the_deadline() -> None:
    """A ballot that was sent and lies above the ceiling could be given out again after a crash."""
    cluster = await form_cluster()
    node = cluster.nodes[0]
    asked = []
    node.disk.clear()
    promise = SendRequest(Prepare(b"key", node.ballots.next_ballot()), 2)
    cluster.network.treat(Fate.SILENT, Prepare, then=lambda: asked.append(_now_s()))
    in_time = Talk(cluster, _once(promise), timeout_s=2)
    too_late = Talk(cluster, _once(promise), timeout_s=0.5)
    assert await too_late.ended == ("expired", None)
    assert asked == []
    node.disk.set()
    await in_time.ended
    assert len(asked) == 2, "the conversation that was over asked too"


async def test_a_read_waits_for_no_ceiling() -> None:
    """It bears no ballot, and the disk may be full for ever."""
    cluster = await form_cluster()
    cluster.nodes[0].disk.clear()
    cluster.nodes[0].ballots.next_ballot()
    how, _ = await Talk(cluster, _once(_read(3)), timeout_s=2).ended
    assert how == "ended"


async def test_pauses_grow_and_end_with_the_conversation() -> None:
    """A conversation that expires while it pauses is not resumed."""
    cluster = await form_cluster()
    resumed_s: list[float] = []

    def steps() -> Steps:
        attempt = 0
        while True:
            attempt += 1
            yield Backoff(attempt)
            resumed_s.append(_now_s())

    assert await Talk(cluster, steps(), timeout_s=3).ended == ("expired", None)
    count = len(resumed_s)
    assert 10 < count < 40
    assert resumed_s[1] - resumed_s[0] < 0.05 < resumed_s[-1] - resumed_s[-2]
    await asyncio.sleep(1)
    assert len(resumed_s) == count
