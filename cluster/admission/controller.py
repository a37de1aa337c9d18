"""Admission: whether one more of a kind may begin, told from how long those before it took. Pure, on a clock of others.

A server that takes all that comes does its work for clients that have gone: once the wait is longer than their
patience, goodput falls to nothing, and it stays there until the queue is empty. So the wait is kept short.

    the wait    What those that ended lately took is what one that begins now will take, times how many more are under
                way by now than when those began (Little's law: the wait is the number under way by the rate). Not the
                number by the rate at once: those that hang on a dead peer are under way, too, and in nobody's way.
                From there to the next window: expectation.py.
    a burst     Many at once are no overload: a queue is good if it goes away again. So up to BURST may be under way
                without a question; more, if they are quick. What stands against that is the shortest wait of the last
                fifth of a second (CoDel; Nichols and Jacobson, "Controlling Queue Delay", 2012): above the target all
                that time, it is a standing queue.
    the limit   Then so many may be under way as make a wait of the target. It is looked at anew once that has had its
                effect, moved by what was seen then, and given up when it has not been needed for a while.

    the late    Who ran out of time has waited for his turn where others take long, too, or where nobody makes it any
                more; where others are quick, he hung on something that is in nobody's way.

Where nothing ends at all there is no evidence: that is a lost majority, or a paused peer, and has its own answers.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from math import inf

from kvstore.cluster.admission.latency_estimator import GROUP, LatencyEstimator

WINDOW_S = 0.05
"""Waits are averaged over so long; some hundred of them under load."""
STANDING_QUEUE_WINDOWS = 4
"""All of so many windows above the target are a standing queue."""
TARGET_S = 0.2
"""The wait that is kept. 512 clients that each wait for their answer make 60 to 110 ms on a small machine and are all
welcome. The shortest patience among common clients is a second, and a request waits at either end of it, too."""
BURST = 640
"""So many may be under way at once while nothing stands against it; clients that start together are as many."""
LONG_WAIT_S = 2.5
"""Half of the time that a request tries, unless it names another. Who waits longer is likely to wait in vain."""
COUNT_MIN = 256
"""So many may be under way whatever the target, if that makes no long wait: they are work for a tenth of a second, and
a machine on which they are much more is not to refuse the few clients that it has."""
BYTES_MIN = 64 << 20
"""The same of bytes: values large enough to take long by themselves. Some dozens of clients that each write a megabyte
and wait for their answer are no overload."""
SHORT_QUEUE = 16
"""So few under way are no queue: whose time was up among them hung on something else, on a peer that is paused, say."""
SHORT_QUEUE_BYTES = 16 << 20
"""The largest value there can be is let in, too."""
SAFE_SHARE = 0.6
"""Of its time, what the expected wait may be: it is an average, and half of them take longer."""
NO_WAIT_S = 0.0015
"""What took less did not wait for anything, and says nothing of those that do. (Clocks of loops stand still in a turn.)
"""
STALE_S = 2.0
"""What was seen so long ago says nothing."""
STALE_WAIT_FACTOR = 1.5
"""Nor does what was seen so many times its own wait ago: until then nobody may have had the time to end."""
GROWTH = 1.1
ADJUST_INTERVAL_S_MIN = 0.1


class AdmissionController:
    """The requests of one kind. Times are of one monotonic clock, in seconds."""

    def __init__(
        self,
        *,
        target_s: float = TARGET_S,
        lag_s: Callable[[], float] = lambda: 0.0,
        bytes_in_flight: Callable[[], int] = lambda: 0,
    ) -> None:
        """lag_s: how long a request lies unseen before it can begin. bytes_in_flight: of their bodies."""
        self._target_s = target_s
        self._lag_s = lag_s
        self._bytes_in_flight = bytes_in_flight
        self.in_flight = 0
        self.rejected = 0
        """Counted by whoever refuses."""
        self.is_overloaded = False
        """Whether there is a standing queue, or was one just now."""
        self.limit = float(BURST)
        """How many may be under way now."""
        self.bytes_limit = inf
        """How many bytes of bodies may be."""
        self._window_ends_s = -inf
        self._count = 0
        self._quick = 0
        self._total_s = 0.0
        self._late = 0
        self._late_total_s = 0.0
        """Of this window, those whose time was up."""
        self._in_time_s = 0.0
        self._seen_in_time_s = -inf
        """What those took that were last in time, and when that was."""
        self._sampled_s = -inf
        self._next_adjustment_s = self._needed_s = -inf
        self._history: deque[tuple[float, int]] = deque()
        self._delays: deque[float] = deque(maxlen=STANDING_QUEUE_WINDOWS)
        self._estimator = LatencyEstimator()

    def advance(self, now_s: float) -> None:
        """To be called before each question: what was seen in the last window counts from its end on."""
        if now_s >= self._window_ends_s:
            self._close_window(now_s)

    def is_full(self, now_s: float) -> bool:
        """Whether one more had better not begin."""
        self.advance(now_s)
        return self.in_flight >= self.limit

    def begin(self, count: int = 1) -> None:
        """One more is under way, or so many."""
        self.in_flight += count

    def begin_batch(self, count: int, now_s: float) -> None:
        """So many at once: each has all of them beside it from its first moment on, whenever the next look is."""
        self.begin(count)
        self._history.append((now_s, self.in_flight))

    def end(self, took_s: float, is_done: bool, is_late: bool = False) -> None:
        """One is over. is_done: as it should be; what failed may have waited for more than its turn.

        is_late: it failed because its time was up; see _late_ones().
        """
        self.in_flight -= 1
        if is_late and self.in_flight >= SHORT_QUEUE:
            self._late += 1
            self._late_total_s += took_s
        elif is_done:
            if took_s >= NO_WAIT_S:
                self._count += 1
                self._total_s += took_s
            else:
                self._quick += 1

    def expected_s(self) -> float:
        """How long one that begins now will take; 0 where nothing is known."""
        return self._estimator.low_estimate_s(self.in_flight)

    def can_finish_within(self, timeout_s: float) -> bool:
        """Whether one that begins now is likely to end in that time. Behind few there is no queue to wait in: what took
        long among them hung on something that may be over, and a refusal would be all that is left of it."""
        return self.in_flight < SHORT_QUEUE or self._estimator.high_estimate_s(self.in_flight) <= SAFE_SHARE * timeout_s

    def _close_window(self, now_s: float) -> None:
        """The end of a window: what was seen in it."""
        count = self._count
        total_s = self._total_s
        quick = self._quick
        if now_s - self._window_ends_s > STALE_S:  # nobody came: those that ended in between say nothing of now
            count = self._late = 0
        elapsed_s = now_s - self._window_ends_s + WINDOW_S
        self._window_ends_s = now_s + WINDOW_S
        self._count = 0
        self._total_s = 0.0
        self._quick = 0
        if count:
            self._in_time_s = total_s / count
            self._seen_in_time_s = now_s
        elif quick:
            self._in_time_s = 0.0
            self._seen_in_time_s = now_s
        late, late_total_s = self._take_timeouts(now_s)
        count = count + late
        total_s = total_s + late_total_s
        self._history.append((now_s, self.in_flight))
        while now_s - self._history[0][0] > STALE_S:
            self._history.popleft()
        if not count:
            last_s = self._delays[-1] if self._delays else 0.0
            if now_s - self._sampled_s > max(STALE_S, STALE_WAIT_FACTOR * last_s):
                self._forget()
            self._estimator.record_empty_window()
            if quick and not self.is_overloaded:  # whatever the others hang on, it is no queue
                self.limit = max(self.limit, self.in_flight + BURST)
            return
        self._sampled_s = now_s
        took_s = total_s / count
        began_s = now_s - took_s
        group = GROUP
        if took_s > self._target_s and self.in_flight <= COUNT_MIN:  # each takes long: few wait for one another, too
            began_s = began_s + WINDOW_S
            group = SHORT_QUEUE
        in_flight_at_start = max(self._in_flight_at(began_s), group)
        self._delays.append(took_s * max(self.in_flight, group) / in_flight_at_start + self._lag_s())
        self._estimator.record_window(self._delays[-1], self.in_flight, (count + quick) / elapsed_s)
        self._adjust(now_s)

    def _take_timeouts(self, now_s: float) -> tuple[int, float]:
        """How many ran out of time in this window, and what they count for together.

        Were they left out, the others, who all made it, would always seem to show that there is time enough. But they
        may have hung on a dead peer: where others make it, they count for no more than those do, or than the target,
        and so make no standing queue of their own. Where nobody has made it for a while, they have waited for nothing.
        """
        late = self._late
        total_s = self._late_total_s
        self._late = 0
        self._late_total_s = 0.0
        if late and now_s - self._seen_in_time_s <= STALE_S:
            total_s = min(total_s, late * max(self._target_s, self._in_time_s))
        return late, total_s

    def _in_flight_at(self, moment_s: float) -> int:
        for at_s, in_flight in reversed(self._history):
            if at_s <= moment_s:
                return in_flight
        return self._history[0][1]

    def _adjust(self, now_s: float) -> None:
        standing_s = min(self._delays) if len(self._delays) == STANDING_QUEUE_WINDOWS else 0.0
        if standing_s > self._target_s:
            if now_s >= self._next_adjustment_s:
                self._lower_limits(standing_s)
                self._next_adjustment_s = now_s + standing_s
            self._needed_s = now_s
        elif self.is_overloaded:
            if self.in_flight >= self.limit / 2 or self._bytes_in_flight() >= self.bytes_limit / 2:
                self._needed_s = now_s
            if now_s - self._needed_s > STALE_S:
                self._reset_limits()
            elif now_s >= self._next_adjustment_s:
                count_min, bytes_min = self._minimum_limits(max(self._delays))
                self.limit = max(self.limit * GROWTH, count_min)
                self.bytes_limit = max(self.bytes_limit * GROWTH, bytes_min)
                self._next_adjustment_s = now_s + max(ADJUST_INTERVAL_S_MIN, self._delays[-1])
        else:
            self.limit = max(BURST, self.in_flight * self._target_s / self.expected_s())

    def _lower_limits(self, standing_s: float) -> None:
        """A share of what is under way makes a wait of the target; what is under way may be above the limit still."""
        share = self._target_s / standing_s
        count_min, bytes_min = self._minimum_limits(standing_s)
        self.is_overloaded = True
        self.limit = max(count_min, min(self.in_flight, self.limit) * share)
        self.bytes_limit = max(bytes_min, min(self._bytes_in_flight(), self.bytes_limit) * share)

    def _minimum_limits(self, wait_s: float) -> tuple[float, float]:
        """How many, and how many bytes, may be under way in any case, where what is there now waits so long."""
        share = LONG_WAIT_S / wait_s
        return (
            min(COUNT_MIN, max(SHORT_QUEUE, self.in_flight * share)),
            min(BYTES_MIN, max(SHORT_QUEUE_BYTES, self._bytes_in_flight() * share)),
        )

    def _reset_limits(self) -> None:
        self.is_overloaded = False
        self.limit = float(BURST)
        self.bytes_limit = inf

    def _forget(self) -> None:
        self._delays.clear()
        self._estimator.forget()
        self._reset_limits()
