"""Decides whether a new request may start, based on the latency of recent requests. The caller supplies the time.

A server that accepts everything ends up working for clients that have given up. Once the queueing delay exceeds the
clients' timeout, goodput falls to zero and stays there until the queue is empty. So the controller keeps the delay
short:

- Estimating the delay. The estimate is the latency of recently finished requests, scaled by how much the number of
  requests in flight has grown since they started (Little's law). Dividing the number in flight by the throughput would
  be wrong, because requests that hang on a dead peer are in flight but delay no other request. latency_estimator.py
  extrapolates the estimate until the next window ends.
- Bursts. A queue that drains again is not overload. Up to BURST requests may be in flight, and more if they are fast.
  If even the shortest delay of the last 0.2 seconds is above the target, there is a standing queue (CoDel; Nichols and
  Jacobson, "Controlling Queue Delay", 2012).
- The limit. With a standing queue, the number of requests in flight is limited to what gives the target delay. The
  limit is adjusted again once it has had time to take effect, and is lifted when it has not been needed for a while.
- Timeouts. A request that timed out counts as queueing delay if other requests are slow too, or if none succeeds. If
  the others are fast, the request hung on something that does not affect them.
- Stalled disks. The time for which the disks of a quorum have stalled is no queueing delay, and is left out. Otherwise
  a node would reject requests just when the disks are back.

If no request finishes at all, the controller has no evidence and does nothing. The cause is then a lost quorum or a
paused peer, which other code handles.
"""

from collections import deque
from collections.abc import Callable
from math import inf

from kvstore.cluster.admission.latency_estimator import GROUP, LatencyEstimator

WINDOW_S = 0.05
"""The length of the time window over which request latencies are averaged. Under load, it has a few hundred samples."""
STANDING_QUEUE_WINDOWS = 4
"""The server counts as overloaded if the queueing delay is above its target in this many consecutive time windows."""
TARGET_S = 0.2
"""The request latency that admission control aims for.

On a small machine, 512 clients with one request each in flight cause 60 to 110 ms, and should all be admitted. The
shortest timeout of common clients is one second, and a request also spends time before and after the part that is
measured here.
"""
BURST = 640
"""The number of requests that may be in flight while there is no sign of overload. It allows for a large group of
clients that start at the same time.
"""
LONG_WAIT_S = 2.5
"""Half of the default request timeout. A request that waits longer than this is likely to time out."""
COUNT_MIN = 256
"""Under overload, the limit on requests in flight normally does not fall below this number.

This many requests are usually a tenth of a second of work, and a much slower machine should not reject the few clients
that it has. The limit falls further only if this many requests would cause a delay of LONG_WAIT_S.
"""
BYTES_MIN = 64 << 20
"""Under overload, the limit on the total size of the request bodies in flight normally does not fall below this.

Large values are slow by themselves, and a few dozen clients that each write a megabyte at a time are not overload. The
limit falls further only if this many bytes would cause a delay of LONG_WAIT_S.
"""
SHORT_QUEUE = 16
"""With fewer requests in flight than this, a timeout is not blamed on overload. It has another cause, such as a paused
peer.
"""
SHORT_QUEUE_BYTES = 16 << 20
"""The lowest possible limit on the total size of the request bodies in flight. It still admits the largest value."""
SAFE_SHARE = 0.6
"""A request counts as likely to finish in time if its estimated latency is at most this fraction of its timeout.

The margin is needed because the estimate is an average, so about half of the requests take longer.
"""
NO_WAIT_S = 0.0015
"""A request that was faster than this did not wait in a queue, so its latency is left out of the overload estimate.

The value allows for event loop clocks that do not advance within one iteration.
"""
STALE_S = 2.0
"""Latency samples that are older than this are ignored."""
STALE_WAIT_FACTOR = 1.5
"""A latency sample does not expire before its age is this multiple of the latency that it measured.

Any earlier, newer requests may not have had time to finish and to provide a new sample.
"""
GROWTH = 1.1
"""The factor by which the limits on requests and bytes in flight are raised at each adjustment once overload is over.
"""
ADJUST_INTERVAL_S_MIN = 0.1
"""The minimum time between two increases of the limits on requests and bytes in flight."""


class AdmissionController:
    """Limits how many requests of one kind, such as reads or writes, are in flight.

    All times are in seconds, and must come from the same monotonic clock.
    """

    def __init__(
        self,
        *,
        target_s: float = TARGET_S,
        lag_s: Callable[[], float] = lambda: 0.0,
        stall_s: Callable[[], float] = lambda: 0.0,
        bytes_in_flight: Callable[[], int] = lambda: 0,
    ) -> None:
        """Create the controller.

        Args:
            target_s: The delay to aim for.
            lag_s: Returns how long a request currently waits before the event loop notices it.
            stall_s: Returns how long stalled disks have just held up requests.
            bytes_in_flight: Returns the total size of the bodies of the requests in flight.
        """
        self._target_s = target_s
        self._lag_s = lag_s
        self._stall_s = stall_s
        self._bytes_in_flight = bytes_in_flight
        self.in_flight = 0
        self.rejected = 0
        """The number of rejected requests. The code that rejects a request increments this counter."""
        self.is_overloaded = False
        """True while the limits on requests in flight are lowered, because the queueing delay is or recently was too
        high.
        """
        self.limit = float(BURST)
        """The current maximum number of requests in flight."""
        self.bytes_limit = inf
        """The current maximum total size of the request bodies in flight."""
        self._window_ends_s = -inf
        self._count = 0
        self._quick = 0
        self._total_s = 0.0
        self._late = 0
        self._late_total_s = 0.0
        """The total latency of the requests that timed out in the current measurement window."""
        self._in_time_s = 0.0
        """The mean request latency in the latest measurement window in which requests succeeded."""
        self._seen_in_time_s = -inf
        """The end time of the latest measurement window in which requests succeeded."""
        self._sampled_s = -inf
        self._next_adjustment_s = -inf
        self._needed_s = -inf
        self._in_flight_samples: deque[tuple[float, int]] = deque()
        self._delays: deque[float] = deque(maxlen=STANDING_QUEUE_WINDOWS)
        self._estimator = LatencyEstimator()

    def advance(self, now_s: float) -> None:
        """Update the admission limits and latency estimates if the measurement window has ended. Call this before
        reading them.
        """
        if now_s >= self._window_ends_s:
            self._close_window(now_s)

    def is_full(self, now_s: float) -> bool:
        """Return True if the limit on requests in flight is reached, so that a new request should be rejected."""
        self.advance(now_s)
        return self.in_flight >= self.limit

    def begin(self, count: int = 1) -> None:
        self.in_flight += count

    def begin_batch(self, count: int, now_s: float) -> None:
        """Record that `count` requests have started together.

        The new number in flight is sampled immediately, so that the batch is not later mistaken for growth of the
        queue.
        """
        self.begin(count)
        self._in_flight_samples.append((now_s, self.in_flight))

    def end(self, took_s: float, is_done: bool, is_late: bool = False, count: int = 1) -> None:
        """Record that a request has finished.

        Args:
            took_s: The latency of the request.
            is_done: True if the request succeeded. Other failures than timeouts are not sampled, because they may have
                waited for something other than the queue.
            is_late: True if the request timed out. See _take_timeouts().
            count: The number of requests that finished in this way.
        """
        self.in_flight -= count
        if is_late and self.in_flight >= SHORT_QUEUE:
            self._late += count
            self._late_total_s += took_s * count
        elif is_done:
            if took_s >= NO_WAIT_S:
                self._count += count
                self._total_s += took_s * count
            else:
                self._quick += count

    def expected_s(self) -> float:
        """Return the expected latency of a request that starts now, or 0 if there are no recent samples."""
        return self._estimator.low_estimate_s(self.in_flight)

    def can_finish_within(self, timeout_s: float) -> bool:
        """Return True if a request that starts now is likely to finish within `timeout_s`.

        The result is always True if only a few requests are in flight. So few requests cannot overload the server, so
        any recent slowness had another cause, which may already be gone.
        """
        return self.in_flight < SHORT_QUEUE or self._estimator.high_estimate_s(self.in_flight) <= SAFE_SHARE * timeout_s

    def _close_window(self, now_s: float) -> None:
        """End the current measurement window, and update the latency estimate and the admission limits from its
        samples.
        """
        count = self._count
        total_s = self._total_s
        quick = self._quick
        if now_s - self._window_ends_s > STALE_S:
            # No request has arrived for a while, so the samples are out of date.
            count = 0
            self._late = 0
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
        self._in_flight_samples.append((now_s, self.in_flight))
        while now_s - self._in_flight_samples[0][0] > STALE_S:
            self._in_flight_samples.popleft()
        if not count:
            last_s = self._delays[-1] if self._delays else 0.0
            if now_s - self._sampled_s > max(STALE_S, STALE_WAIT_FACTOR * last_s):
                self._forget()
            self._estimator.record_empty_window()
            if quick and not self.is_overloaded:  # Fast requests prove that the slow ones are not in a queue.
                self.limit = max(self.limit, self.in_flight + BURST)
            return
        self._sampled_s = now_s
        took_s = total_s / count
        if took_s > self._target_s:
            took_s = max(took_s - self._stall_s(), self._target_s)
        began_s = now_s - took_s
        group = GROUP
        if took_s > self._target_s and self.in_flight <= COUNT_MIN:
            # Each request is slow by itself, so even a small number of requests delay each other.
            began_s = began_s + WINDOW_S
            group = SHORT_QUEUE
        in_flight_at_start = max(self._in_flight_at(began_s), group)
        self._delays.append(took_s * max(self.in_flight, group) / in_flight_at_start + self._lag_s())
        self._estimator.record_window(self._delays[-1], self.in_flight, (count + quick) / elapsed_s)
        self._adjust(now_s)

    def _take_timeouts(self, now_s: float) -> tuple[int, float]:
        """Return and reset the number of requests that timed out in this measurement window, and their total latency.

        Timeouts must count, because the successful requests alone would make the server look fast enough. But a request
        may also time out on a dead peer, which is not overload. So while other requests succeed, the latency of a
        timeout is capped at their latency or at the target delay, whichever is higher. If no request has succeeded for
        a while, there is no cap.
        """
        late = self._late
        total_s = self._late_total_s
        self._late = 0
        self._late_total_s = 0.0
        if late and now_s - self._seen_in_time_s <= STALE_S:
            total_s = min(total_s, late * max(self._target_s, self._in_time_s))
        return late, total_s

    def _in_flight_at(self, moment_s: float) -> int:
        for at_s, in_flight in reversed(self._in_flight_samples):
            if at_s <= moment_s:
                return in_flight
        return self._in_flight_samples[0][1]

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
        """Lower the limits on requests and bytes in flight, in proportion to how far the delay exceeds its target.

        The new limit is scaled from the previous limit or from the amount now in flight, whichever is smaller.
        """
        share = self._target_s / standing_s
        count_min, bytes_min = self._minimum_limits(standing_s)
        self.is_overloaded = True
        self.limit = max(count_min, min(self.in_flight, self.limit) * share)
        self.bytes_limit = max(bytes_min, min(self._bytes_in_flight(), self.bytes_limit) * share)

    def _minimum_limits(self, wait_s: float) -> tuple[float, float]:
        """Return the lowest allowed limits on requests and on bytes in flight, when requests take `wait_s`."""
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
