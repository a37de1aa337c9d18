"""Tests that the ballot clock never issues a ballot twice, despite restarts, a slow disk and wall clock steps."""

from collections.abc import Callable

from kvstore.cluster.runtime.ballot_clock import AHEAD_MS_MAX, BALLOT_MS_SHIFT, RESERVE_MS, BallotClock
from kvstore.storage.ballot import BALLOT_MAX, COUNTERS_MAX, ballot_of, node_id_of, unix_ms_of
from tests.support.memory_register import FakeClock
from tests.support.virtual_time import WALL_START_MS

NODE_ID = 7


class FakeDisk:
    """A disk that queues ceiling writes until the test commits them."""

    def __init__(self) -> None:
        self.ceiling_ms = 0
        self._pending: list[tuple[int, Callable[[], None]]] = []

    def reserve(self, ceiling_ms: int, done: Callable[[], None]) -> None:
        self._pending.append((ceiling_ms, done))

    def commit(self, count: int | None = None) -> None:
        """Complete the first `count` pending writes, or all of them by default."""
        pending = self._pending[:count]
        self._pending = self._pending[len(self._pending[:count]) :]
        for ceiling_ms, done in pending:
            self.ceiling_ms = ceiling_ms
            done()


def test_ballots_increase_and_contain_the_node_id() -> None:
    """The clock stands still, so the counter of a single millisecond overflows several times."""
    ballots = BallotClock(FakeClock(), NODE_ID, 0, FakeDisk().reserve)
    issued = [ballots.next_ballot() for _ in range(3 * COUNTERS_MAX)]
    assert issued == sorted(set(issued))
    assert {node_id_of(ballot) for ballot in issued} == {NODE_ID}
    assert unix_ms_of(issued[0]) == WALL_START_MS


def test_next_ballot_exceeds_absorbed_and_requested_ballots() -> None:
    """This also holds if the other ballot has a higher node id."""
    ballots = BallotClock(FakeClock(), NODE_ID, 0, FakeDisk().reserve)
    absorbed = ballot_of(WALL_START_MS + 40, 5, 1000)
    ballots.absorb(absorbed)
    first = ballots.next_ballot()
    assert first > absorbed
    assert ballots.next_ballot(above := ballot_of(WALL_START_MS + 90, 0, 1000)) > above


def test_callbacks_run_once_and_in_order_after_the_ceiling_is_on_disk() -> None:
    disk = FakeDisk()
    called = []
    ballots = BallotClock(FakeClock(), NODE_ID, 0, disk.reserve)
    ballots.next_ballot()
    assert not ballots.check_durable()
    ballots.when_durable(lambda: called.append("first"))
    ballots.when_durable(lambda: called.append("second"))
    assert called == []
    disk.commit()
    assert called == ["first", "second"]
    assert ballots.check_durable()
    ballots.when_durable(lambda: called.append("at once"))
    assert called[-1] == "at once"
    disk.commit()
    assert len(called) == 3


def test_ballots_above_the_committed_ceiling_wait_for_the_next_one() -> None:
    """The clock passes the requested ceiling while the slow disk is still writing it."""
    disk = FakeDisk()
    called = []
    clock = FakeClock()
    ballots = BallotClock(clock, NODE_ID, 0, disk.reserve)
    early = ballots.next_ballot()
    ballots.when_durable(lambda: called.append(early))
    clock.advance(2 * RESERVE_MS / 1000)
    late = ballots.next_ballot()
    disk.commit(1)
    assert called == [], "a callback must also wait for ballots that were issued after it"
    disk.commit(1)
    assert called == [early]
    assert disk.ceiling_ms > unix_ms_of(late)


def test_next_ceiling_is_reserved_before_it_is_needed() -> None:
    """A node that issues ballots steadily then never waits for the disk."""
    disk = FakeDisk()
    clock = FakeClock()
    ballots = BallotClock(clock, NODE_ID, 0, disk.reserve)
    ballots.next_ballot()
    ballots.check_durable()
    disk.commit()
    for _ in range(200):
        clock.advance(0.1)
        ballots.next_ballot()
        assert ballots.check_durable()
        disk.commit()


def test_ballots_increase_across_a_restart_with_the_wall_clock_set_back() -> None:
    disk = FakeDisk()
    before = BallotClock(FakeClock(), NODE_ID, 0, disk.reserve)
    last = before.next_ballot()
    before.check_durable()
    disk.commit()
    after = BallotClock(FakeClock(WALL_START_MS - 3_600_000), NODE_ID, disk.ceiling_ms, disk.reserve)
    assert after.next_ballot() > last
    assert not after.check_durable(), "a ballot above the old ceiling needs a new ceiling"


def test_no_new_ballot_becomes_durable_after_close() -> None:
    """A graceful shutdown stores the exact ceiling, so the next start could issue any higher ballot again."""
    disk = FakeDisk()
    clock = FakeClock()
    called = []
    ballots = BallotClock(clock, NODE_ID, 0, disk.reserve)
    issued = ballots.next_ballot()
    ballots.check_durable()
    disk.commit()
    final_ceiling_ms = ballots.close()
    clock.advance(1.0)
    late = ballots.next_ballot()
    assert not ballots.check_durable()
    ballots.when_durable(lambda: called.append(late))
    disk.commit()
    assert called == []
    restarted = BallotClock(FakeClock(WALL_START_MS - 1000), NODE_ID, final_ceiling_ms, disk.reserve)
    assert restarted.next_ballot() > issued


def test_ceiling_write_that_completes_after_close_is_ignored() -> None:
    """The lower ceiling that `close` returns overwrites that ceiling on disk."""
    disk = FakeDisk()
    ballots = BallotClock(FakeClock(), NODE_ID, 0, disk.reserve)
    ballots.next_ballot()
    ballots.check_durable()
    ballots.close()
    disk.commit()
    ballots.next_ballot(ballot_of(WALL_START_MS + RESERVE_MS // 2, 0, 0))
    assert not ballots.check_durable()


def test_failing_callback_does_not_prevent_later_callbacks() -> None:
    disk = FakeDisk()
    called = []
    ballots = BallotClock(FakeClock(), NODE_ID, 0, disk.reserve)
    ballots.next_ballot()
    ballots.when_durable(lambda: called.append(1 // 0))
    ballots.when_durable(lambda: called.append(1))
    disk.commit()
    assert called == [1]


def test_ballot_far_in_the_future_is_not_credible() -> None:
    """A node that absorbed a ballot near the maximum could never issue another one."""
    ballots = BallotClock(FakeClock(), NODE_ID, 0, FakeDisk().reserve)
    year_ahead = ballots.next_ballot() + ((AHEAD_MS_MAX + 1) << BALLOT_MS_SHIFT)
    assert ballots.credible_max < BALLOT_MAX
    assert year_ahead >= ballots.credible_max
    assert year_ahead - (2000 << BALLOT_MS_SHIFT) < ballots.credible_max
    assert ballots.next_ballot() < BALLOT_MAX


def test_small_wall_clock_step_is_followed_and_a_large_one_is_ignored() -> None:
    clock = FakeClock()
    ballots = BallotClock(clock, NODE_ID, 0, FakeDisk().reserve)
    clock.start_ms += 2_000
    assert ballots.sync_with_wall_clock(5.0) == 2.0
    assert ballots.now_ms() == clock.wall_ms()
    for step_ms in (5_001, -3_600_000):
        before_ms = ballots.now_ms()
        clock.start_ms += step_ms
        assert ballots.sync_with_wall_clock(5.0) == step_ms / 1000
        assert ballots.now_ms() == before_ms
        clock.start_ms -= step_ms
    clock.advance(10)
    assert ballots.now_ms() == clock.wall_ms()
    clock.start_ms -= 5_000
    last = ballots.next_ballot()
    assert ballots.sync_with_wall_clock(5.0) == -5.0
    assert ballots.next_ballot() > last, "ballots must increase when the wall clock goes back"


def test_large_wall_clock_step_is_followed_if_a_majority_agrees() -> None:
    """A node that started with the wrong time must correct it without a restart."""
    clock = FakeClock(WALL_START_MS + 3_600_000)
    ballots = BallotClock(clock, NODE_ID, 0, FakeDisk().reserve)
    last = ballots.next_ballot()
    clock.start_ms -= 3_600_000
    assert ballots.sync_with_wall_clock(5.0) == -3600.0
    assert ballots.now_ms() == WALL_START_MS + 3_600_000
    assert ballots.sync_with_wall_clock(5.0, is_shared=True) == -3600.0
    assert ballots.now_ms() == WALL_START_MS
    assert ballots.next_ballot() > last, "ballots must increase when the wall clock goes back"


def test_ballot_that_is_not_credible_is_not_absorbed() -> None:
    ballots = BallotClock(FakeClock(), NODE_ID, 0, FakeDisk().reserve)
    ballots.absorb(BALLOT_MAX)
    assert unix_ms_of(ballots.next_ballot()) == WALL_START_MS


def test_horizon_is_the_allowed_offset_above_the_later_of_the_clock_and_the_ballot() -> None:
    ballots = BallotClock(FakeClock(), NODE_ID, 0, FakeDisk().reserve)
    ballot = ballots.next_ballot()
    assert ballot_of(WALL_START_MS + 5_000, COUNTERS_MAX - 1, 1023) < ballots.horizon(ballot, 5.0)
    assert ballot_of(WALL_START_MS + 5_002, 0, 0) > ballots.horizon(ballot, 5.0)
    ahead = ballot_of(WALL_START_MS + 3_600_000, 0, NODE_ID)
    assert ballots.horizon(ahead, 5.0) > ahead
    ballots.absorb(ahead)
    assert ballots.horizon(ballot, 5.0) < ahead, "an absorbed ballot must not raise the horizon"
