"""Tests that ProtocolDriver and DeadlineTimer keep deadlines, and isolate callbacks that raise exceptions."""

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
from kvstore.cluster.protocol.messages.replication import Prepare, ReadRecord, RecordReply
from kvstore.cluster.protocol.steps import Backoff, Replies, SendRequest, Step
from tests.support.in_process_cluster import DEADLINE_SLACK_S, Cluster, Delivery, form_cluster
from tests.support.virtual_time import VirtualClock

ALL = (0, 1, 2)
Steps = Generator[Step, Replies, Any]


class TrackedItem(HasDeadline):
    """An item with a deadline that records when its callbacks run."""

    def __init__(self, deadline_s: float, slow_after_s: float = float("inf"), fails: bool = False) -> None:
        self.deadline_s = deadline_s
        self.slow_after_s = slow_after_s
        self.fails = fails
        self.expired_s: list[float] = []
        self.slow_s: list[float] = []

    def expire(self, now_s: float) -> None:
        self.expired_s.append(_now_s())
        if self.fails:
            raise RuntimeError("this callback fails")

    def on_slow_replicas(self) -> None:
        self.slow_s.append(_now_s())
        self.slow_after_s = float("inf")
        if self.fails:
            raise RuntimeError("this callback fails")


def _now_s() -> float:
    return asyncio.get_running_loop().time()


class ProtocolRun:
    """A protocol run on node 0. `ended` resolves to ("ended", result) or ("expired", None)."""

    def __init__(self, cluster: Cluster, steps: Steps, timeout_s: float = 5.0) -> None:
        self.ended: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        context = cluster.nodes[0].context
        ProtocolDriver(
            context,
            b"key",
            steps,
            _now_s() + timeout_s,
            self._finish("ended"),
            lambda: self._finish("expired")(None),
            node_ids=ALL,
        ).start()

    def _finish(self, status: str) -> Callable[[Any], None]:
        return lambda result: self.ended.set_result((status, result))  # A second call would raise.


def _read(needed: int, *, hedge: bool = False, linger: bool = False) -> SendRequest:
    return SendRequest(ReadRecord(b"key", value=True), needed, hedge=hedge, linger=linger)


def _single_step(step: SendRequest) -> Steps:
    return (yield step)


async def test_deadline_fires_once_and_at_most_one_check_interval_late() -> None:
    timer = DeadlineTimer(VirtualClock())
    items = [TrackedItem(deadline_s=0.1 + 0.013 * number) for number in range(50)]
    for item in items:
        timer.add(item)
    await asyncio.sleep(2)
    for item in items:
        (expired_s,) = item.expired_s
        assert item.deadline_s <= expired_s <= item.deadline_s + DEADLINE_CHECK_S + 1e-6
    assert len(timer) == 0


async def test_failing_callback_does_not_affect_other_deadlines() -> None:
    timer = DeadlineTimer(VirtualClock())
    for slow_after_s in (0.05, float("inf")):
        timer.add(TrackedItem(deadline_s=0.1, slow_after_s=slow_after_s, fails=True))
    neighbour = TrackedItem(deadline_s=0.1, slow_after_s=0.05)
    later = TrackedItem(deadline_s=0.5)
    timer.add(neighbour)
    timer.add(later)
    await asyncio.sleep(1)
    assert len(neighbour.slow_s) == len(neighbour.expired_s) == len(later.expired_s) == 1


async def test_discarded_item_does_not_expire() -> None:
    timer = DeadlineTimer(VirtualClock())
    item = TrackedItem(deadline_s=0.1)
    timer.add(item)
    timer.discard(item)
    await asyncio.sleep(0.2)
    assert item.expired_s == []


async def test_item_discarded_by_another_item_in_the_same_check_does_not_expire() -> None:
    timer = DeadlineTimer(VirtualClock())

    class DiscardingItem(TrackedItem):
        def expire(self, now_s: float) -> None:
            super().expire(now_s)
            timer.discard(other)

    first = DiscardingItem(deadline_s=_now_s() + 0.1)
    other = TrackedItem(deadline_s=_now_s() + 0.1, slow_after_s=_now_s())
    timer.add(first)
    timer.add(other)
    await asyncio.sleep(1)
    assert first.expired_s
    assert other.expired_s == []


async def test_run_expires_when_a_majority_replies_too_late() -> None:
    """The generator is closed, and later replies are ignored."""
    cluster = await form_cluster()
    cluster.network.add_rule(Delivery.DELIVERED, reply_delay_s=1.2)
    closed = []

    def steps() -> Steps:
        try:
            return (yield _read(2))
        finally:
            closed.append(_now_s())

    began_s = _now_s()
    run = ProtocolRun(cluster, steps(), timeout_s=1)
    assert await run.ended == ("expired", None)
    assert 1 <= closed[0] - began_s <= 1 + DEADLINE_SLACK_S
    await asyncio.sleep(1)


async def test_round_ends_at_once_when_a_quorum_is_impossible() -> None:
    cluster = await form_cluster()
    for node_id in (1, 2):
        cluster.network.add_rule(Delivery.LOST, target=node_id)
    began_s = _now_s()
    status, replies = await ProtocolRun(cluster, _single_step(_read(2))).ended
    assert status == "ended"
    assert {node_id for node_id, reply in replies if isinstance(reply, RecordReply)} <= {0}
    assert _now_s() - began_s < DEADLINE_CHECK_S


@pytest.mark.parametrize(
    ("step", "silent", "waits_s", "reply_count"),
    [
        pytest.param(_read(2), (2,), 0.0, 2, id="a quorum ends the round"),
        pytest.param(_read(2, linger=True), (2,), SLOW_REPLICA_S, 2, id="linger waits briefly for the rest"),
        pytest.param(_read(2, linger=True), (), 0.0, 3, id="linger ends when all have replied"),
        pytest.param(_read(2, hedge=True), (1, 2), SLOW_REPLICA_S, 1, id="hedge continues without a quorum"),
        pytest.param(_read(2), (1, 2), 5.0, 0, id="no quorum waits until the deadline"),
        pytest.param(_read(2, linger=True), (1, 2), 5.0, 0, id="linger without a quorum waits too"),
    ],
)
async def test_round_waits_according_to_its_hedge_and_linger_options(
    step: SendRequest, silent: tuple[int, ...], waits_s: float, reply_count: int
) -> None:
    cluster = await form_cluster()
    for node_id in silent:
        cluster.network.add_rule(Delivery.SILENT, target=node_id)
    began_s = _now_s()
    status, replies = await ProtocolRun(cluster, _single_step(step)).ended
    assert waits_s <= _now_s() - began_s <= waits_s + DEADLINE_SLACK_S
    assert status == ("ended" if reply_count else "expired")
    assert len(replies or ()) == reply_count


async def test_reply_to_an_earlier_round_does_not_count_in_the_next() -> None:
    """Otherwise one replica could count twice."""
    cluster = await form_cluster()
    cluster.network.add_rule(Delivery.SILENT, target=2)
    cluster.network.add_rule(Delivery.DELIVERED, target=1, reply_delay_s=SLOW_REPLICA_S + 2 * DEADLINE_CHECK_S)

    def steps() -> Steps:
        yield _read(2, hedge=True)
        return (yield _read(3))

    assert await ProtocolRun(cluster, steps(), timeout_s=1).ended == ("expired", None)


async def test_ballot_is_sent_only_after_the_clock_ceiling_is_on_disk_and_before_the_deadline() -> None:
    """A ballot above the ceiling on disk could be issued again after a crash."""
    cluster = await form_cluster()
    node = cluster.nodes[0]
    sent_s = []
    node.disk_ready.clear()
    prepare = SendRequest(Prepare(b"key", node.ballots.next_ballot()), 2)
    cluster.network.add_rule(Delivery.SILENT, Prepare, on_match=lambda: sent_s.append(_now_s()))
    in_time = ProtocolRun(cluster, _single_step(prepare), timeout_s=2)
    too_late = ProtocolRun(cluster, _single_step(prepare), timeout_s=0.5)
    assert await too_late.ended == ("expired", None)
    assert sent_s == []
    node.disk_ready.set()
    await in_time.ended
    assert len(sent_s) == 2, "the expired run must not send its prepare"


async def test_read_does_not_wait_for_the_clock_ceiling() -> None:
    """A read carries no ballot, and must work while the disk is full."""
    cluster = await form_cluster()
    cluster.nodes[0].disk_ready.clear()
    cluster.nodes[0].ballots.next_ballot()
    status, _ = await ProtocolRun(cluster, _single_step(_read(3)), timeout_s=2).ended
    assert status == "ended"


async def test_backoff_grows_and_stops_when_the_run_expires() -> None:
    cluster = await form_cluster()
    resumed_s: list[float] = []

    def steps() -> Steps:
        attempt = 0
        while True:
            attempt += 1
            yield Backoff(attempt)
            resumed_s.append(_now_s())

    assert await ProtocolRun(cluster, steps(), timeout_s=3).ended == ("expired", None)
    count = len(resumed_s)
    assert 10 < count < 40
    assert resumed_s[1] - resumed_s[0] < 0.05 < resumed_s[-1] - resumed_s[-2]
    await asyncio.sleep(1)
    assert len(resumed_s) == count
