"""The hybrid logical clock that generates ballots.

As in Kulkarni et al., "Logical Physical Clocks" (2014), the next ballot is the larger of the physical time and one more
than any ballot seen so far. The low bits are a counter and the node id (storage/ballot.py), so no two nodes generate
the same ballot.

The clock gives two guarantees:

- The ballots of one data directory only increase, even across restarts. Before a ballot leaves the node, an upper bound
  for it (the *ceiling*) is on disk (`when_durable`), and a restarted node continues from that ceiling.
- The physical time advances with the monotonic clock, and is periodically synchronised with the wall clock. If the wall
  clock jumps by more than the allowed offset, the jump is followed only once the wall clocks of a majority of members
  agree with it.

The physical time also decides which values have expired. A listing that has skipped expired values makes the clocks of
the other nodes catch up with their expiry times (`catch_up`), so that a slower clock does not show those values again.
"""

from collections.abc import Callable
from functools import partial

from kvstore.cluster.runtime.clock import Clock
from kvstore.cluster.runtime.tasks import call_safely
from kvstore.storage.ballot import COUNTER_BITS, COUNTERS_MAX, EPOCH_MS, NODE_ID_BITS, NODE_IDS_MAX, NONE, unix_ms_of

BALLOT_MS_SHIFT = COUNTER_BITS + NODE_ID_BITS

CLOSED_MS = 1 << 62
"""A huge timestamp that marks the ballot clock as closed, so that it never writes another upper bound to disk."""
AHEAD_MS_MAX = 366 * 86_400_000
"""Ballots more than a year in the future are rejected, so that a wrong clock cannot use up the range of ballots."""
RESERVE_MS = 3_000
"""The most by which a node sets the upper bound for its ballots, which it stores on disk, ahead of its latest ballot.

A node restarts from that bound, so after a crash it waits up to this long for its clock. While ballots are being
generated, the bound is written twice in each such interval.
"""
RESERVE_MS_MIN = 1_000
"""The distance of the bound while the disk is fast. A restart takes about as long, so it needs no wait."""
CLOCK_JUMP_MS = 15_000
"""A larger step of the physical time resets watches. Their searches for expiries look far enough ahead for less."""
LEAD_MS_MAX = 500
"""While no clock is wrong, no ballot is further ahead of the fastest clock than this.

A retry-safe put can need such a lead (coordination/writing/unprepared.py). Whatever needs a higher ballot waits for the
clock, because versions that are ahead supersede later writes, and a restored cluster would issue lower fencing tokens.
"""
RESTART_LEAD_MS = 200
"""A restarted node waits until its ballots are at most this far ahead, or they would supersede later writes."""


def ballot_below(ballot: int, steps: int) -> int:
    """Return the ballot that is `steps` below `ballot`, among the extra ones that next_ballot() has reserved."""
    return ballot - (steps << NODE_ID_BITS)


class BallotClock:
    """Generates unique, increasing ballots for one node. The class is not thread-safe."""

    def __init__(
        self, clock: Clock, node_id: int, ceiling_ms: int, reserve: Callable[[int, Callable[[], None]], None]
    ) -> None:
        """Create the ballot clock.

        The ceiling is an upper bound for this node's ballots, from which the clock continues after a restart.

        Args:
            clock: The source of wall time and monotonic time.
            node_id: The id of this node, which becomes the low bits of every ballot.
            ceiling_ms: The ceiling that is stored on disk, or 0 for a new data directory.
            reserve: A function `reserve(ceiling_ms, done)` that writes a new ceiling to disk and then calls `done`.
        """
        self._clock = clock
        self._node_id = node_id
        self._reserve = reserve
        self._offset_ms = clock.wall_ms() - int(clock.monotonic_s() * 1000)
        self.floor_ms = 0
        """The physical time is never below this Unix time, which another node's clock has already passed."""
        self.skew_max_ms = 0
        """How far two clocks can be apart while both count as right. Its owner sets this from the allowed offset."""
        self.error_ms = 0
        """How far the physical time is ahead of the cluster's time. It is 0 while this node's clock is right."""
        self.on_set_back: Callable[[], None] = lambda: None
        """Is called when the physical time has gone back, or has proved to be ahead, by more than CLOCK_JUMP_MS."""
        self._ceiling_ms = ceiling_ms
        self._requested_ms = ceiling_ms
        self._promised_ms = 0
        self._reserve_ms = RESERVE_MS_MIN
        self._last = max(ceiling_ms - EPOCH_MS, 0) * COUNTERS_MAX
        self._waiting: list[Callable[[], None]] = []
        self.credible_max = self._credible_limit()
        """Ballots at or above this one are too far in the future to be valid. sync_with_wall_clock() updates it."""

    def now_ms(self) -> int:
        """Return the physical time of this clock in Unix milliseconds."""
        own_ms = self._offset_ms + int(self._clock.monotonic_s() * 1000)
        return own_ms if own_ms > self.floor_ms else self.floor_ms  # This is faster than max().

    def cluster_time_ms(self) -> int:
        """Return the Unix time by which values expire. monitors/clock_skew.py derives it from the members' clocks."""
        return self.now_ms() - self.error_ms

    def catch_up(self, unix_ms: int) -> None:
        """Make the physical time at least `unix_ms`, unless that is further ahead than a right clock can be."""
        if self.floor_ms < unix_ms <= self._own_ms() + self.skew_max_ms:
            self.floor_ms = unix_ms

    def advance(self, ms: int) -> None:
        """Move the physical time ahead of the wall clock, until a majority agrees with the wall clock again."""
        self._offset_ms += ms
        self.credible_max = self._credible_limit()

    def _own_ms(self) -> int:
        return self._offset_ms + int(self._clock.monotonic_s() * 1000)

    def ballot_at_age(self, ms: int) -> int:
        """Return the highest ballot whose timestamp is at least `ms` milliseconds old."""
        return ((self.now_ms() - ms + 1 - EPOCH_MS) << BALLOT_MS_SHIFT) - 1

    def _credible_limit(self) -> int:
        return (self.now_ms() + AHEAD_MS_MAX - EPOCH_MS) << BALLOT_MS_SHIFT

    def next_ballot(self, above: int = NONE, reserved: int = 0) -> int:
        """Return a new ballot that is higher than `above` and than every ballot that this clock has generated or seen.

        `reserved` sets aside that many additional new ballots directly below the returned one. The caller gets them
        with ballot_below().
        """
        physical = (self.now_ms() - EPOCH_MS) << COUNTER_BITS
        self._last = max(physical, self._last + 1, (above >> NODE_ID_BITS) + 1) + reserved
        return (self._last << NODE_ID_BITS) | self._node_id

    def next_ballots(self, count: int) -> range:
        """Return `count` new ballots in ascending order, all higher than every ballot that this clock has generated or
        seen.
        """
        last = self.next_ballot(reserved=count - 1)
        return range(ballot_below(last, count - 1), last + 1, 1 << NODE_ID_BITS)

    @property
    def highest(self) -> int:
        """Return an upper bound for all ballots that this clock has generated or has seen from other nodes."""
        return (self._last << NODE_ID_BITS) | (NODE_IDS_MAX - 1)

    def latest_ms(self) -> int:
        """Return the timestamp that the next ballot will have, in Unix milliseconds."""
        return max(self.now_ms(), unix_ms_of(self.highest))

    def restart_delay_s(self) -> float:
        """Return how long a starting node should wait for its clock.

        It waits out the lead that it has caused itself, but not that of a faster clock or the error of a wrong one.
        """
        lead_ms = self.latest_ms() - self.now_ms() - RESTART_LEAD_MS
        own_ms_max = RESERVE_MS + LEAD_MS_MAX
        return min(lead_ms, own_ms_max) / 1000 if 0 < lead_ms <= own_ms_max + self.skew_max_ms else 0.0

    def absorb(self, ballot: int) -> None:
        """Advance the clock past a ballot from another node, so that all later ballots are higher.

        A ballot that is implausibly far in the future is ignored, because it would use up the range of ballots.
        """
        if ballot >> NODE_ID_BITS > self._last and ballot < self.credible_max:
            self._last = ballot >> NODE_ID_BITS

    def absorb_time(self, unix_ms: int) -> None:
        """Advance the clock past the first ballot that has this timestamp."""
        self.absorb((unix_ms - EPOCH_MS) << BALLOT_MS_SHIFT)

    def horizon(self, ballot: int, allowed_offset_s: float) -> int:
        """Return the highest version that a write concurrent with `ballot` can have, given the allowed clock offset."""
        latest_ms = max(self.now_ms(), unix_ms_of(ballot)) + int(allowed_offset_s * 1000) + 1
        return (latest_ms - EPOCH_MS) << BALLOT_MS_SHIFT

    def check_durable(self) -> bool:
        """Return True if the upper bound for ballots that is stored on disk is above every ballot generated so far.

        Also start to write a higher bound if the ballots are about to reach the current one.
        """
        last_ms = (self._last >> COUNTER_BITS) + EPOCH_MS
        if last_ms + self._reserve_ms // 2 >= self._requested_ms:
            self._request_ceiling(last_ms + self._reserve_ms)
        return last_ms < self._ceiling_ms

    def check_next_durable(self) -> bool:
        """Do what check_durable() does, but for a ballot that is generated now."""
        self._last = max(self._last, ((self.now_ms() - EPOCH_MS) << COUNTER_BITS) - 1)
        return self.check_durable()

    def when_durable(self, callback: Callable[[], None]) -> None:
        """Call `callback` once the ballots generated so far may be sent to other nodes.

        They may be sent when an upper bound for them is on disk, so that a restart cannot generate them again.
        """
        if self.check_durable():
            callback()
        else:
            self._waiting.append(callback)

    def promise_ceiling(self, lead_ms_min: int, lead_ms: int) -> int:
        """Return a Unix time below which no later process of this node starts its ballots, even after a graceful stop.

        If that time is less than `lead_ms_min` ahead, also start to move it `lead_ms` ahead.
        """
        if (latest_ms := self.latest_ms()) + lead_ms_min > self._requested_ms:
            self._request_ceiling(latest_ms + lead_ms)
        self._promised_ms = self._ceiling_ms
        return self._promised_ms

    def _request_ceiling(self, ceiling_ms: int) -> None:
        self._requested_ms = ceiling_ms
        self._reserve(ceiling_ms, partial(self._on_ceiling_durable, ceiling_ms, self._clock.monotonic_s()))

    def _on_ceiling_durable(self, ceiling_ms: int, requested_s: float) -> None:
        if self._requested_ms == CLOSED_MS:
            return
        took_ms = int((self._clock.monotonic_s() - requested_s) * 1000)
        self._reserve_ms = min(max(RESERVE_MS_MIN, 8 * took_ms), RESERVE_MS)
        self._ceiling_ms = max(self._ceiling_ms, ceiling_ms)
        waiting = self._waiting
        self._waiting = []
        for callback in waiting:
            call_safely(self.when_durable, callback)

    def close(self) -> int:
        """Stop the ballot clock for a graceful shutdown, and return a timestamp just above all ballots generated so
        far.

        The caller stores that timestamp, and the clock continues from it after a restart. Tasks that are still running
        cannot send a higher ballot, because when_durable() never releases one.
        """
        ceiling_ms = max((self._last >> COUNTER_BITS) + EPOCH_MS + 1, self._promised_ms)
        self._ceiling_ms = min(self._ceiling_ms, ceiling_ms)
        self._requested_ms = CLOSED_MS
        return ceiling_ms

    def sync_with_wall_clock(self, allowed_offset_s: float, *, is_shared: bool = False) -> float:
        """Synchronise the ballot clock with the wall clock, unless the wall clock has jumped by more than
        `allowed_offset_s`.

        Return the difference between the two in seconds. Pass `is_shared` if the wall clocks of a majority of members
        agree with this node's wall clock; a jump of any size is then followed.
        """
        step_ms = self._clock.wall_ms() - self._own_ms()
        if is_shared or abs(step_ms) <= allowed_offset_s * 1000:
            self._offset_ms += step_ms
            if step_ms < -CLOCK_JUMP_MS:
                self.on_set_back()
        if self.floor_ms > self._own_ms() + self.skew_max_ms:  # The whole cluster's time has been corrected.
            self.floor_ms = 0
        self.credible_max = self._credible_limit()
        return step_ms / 1000
