"""Decides whether an overloaded node should delay its 503 responses, and by how much.

A few hundred clients that retry as soon as they are rejected can keep a node busy with nothing but rejections. Delaying
each rejection slows those clients down. It does not help against clients that send at a fixed rate, because they just
open more connections. The node cannot see which kind of clients it has, so it tries a delay and measures the effect.

rate_limits.py uses a further instance for the 429 responses of each access token.
"""

from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto

WINDOW_S = 0.1
"""The shortest interval over which rejected requests are counted, except while a delay of 503 responses is on trial.
The interval is at least as long as the current delay, because retries come in waves.
"""
OBSERVE_S = 1.0
"""How long the rate of rejected requests must be high before the node tries delaying its 503 responses."""
OBSERVE_AGAIN_S = 0.2
"""The shorter wait before the node tries delaying 503 responses again, if delaying helped last time. The same clients
are probably still there.
"""
TRIAL_RATIO = 6.0
"""The node tries delaying its 503 responses when it rejects more than this many requests for each one that it serves.

For comparison, a fixed rate of four times what a node can serve gives a ratio of 3 to 6.
"""
TARGET_RATIO = 2.0
"""The node adjusts the delay of its 503 responses so that it rejects about this many requests for each one that it
serves.
"""
HARMLESS_PER_S = 500.0
"""Rejecting up to this many requests per second costs so little that the node never delays its 503 responses for it."""
TRIAL_DELAY_S = 0.2
"""The delay that an overloaded node first tries for its 503 responses."""
TRIAL_WARMUP_S = 0.1
"""After it starts to delay 503 responses, the node waits this long, plus one delay, before it measures the effect.
Until then, clients that were rejected earlier are still retrying.
"""
TRIAL_DELAYS_MEASURED = 2
"""The effect of delaying 503 responses is measured over this many delay periods, because retries arrive in waves."""
TRIAL_WINDOW_S = 0.05
"""The interval over which rejected requests are counted while the node tests whether delaying 503 responses helps."""
SUCCESS_SHARE = 0.6
"""Delaying 503 responses counts as effective if the rate of rejected requests falls to this fraction of its earlier
value.
"""
DELAY_S_MIN = 0.01
"""When the delay of 503 responses shrinks below this value, they are sent immediately again."""
DELAY_S_MAX = 0.4
"""The longest delay of a 503 response. It is less than half of the shortest timeout that common clients use."""
INCREASE_FACTOR = 1.5
"""The delay of 503 responses grows by this factor after a measurement interval with too many rejected requests."""
DECREASE_FACTOR = 0.95
"""The delay of 503 responses shrinks by this factor after a measurement interval with few enough rejected requests."""
INEFFECTIVE_WINDOWS_MAX = 8
"""The node stops delaying 503 responses if even the longest delay has not reduced the rejected requests for this many
measurement intervals in a row.
"""
OPENED_PER_S_MAX = 500.0
"""The node stops delaying 503 responses if clients react by opening more connections per second than this. A lower rate
is normal turnover of clients.
"""
SETTLED_OPENED_PER_S = 100.0
"""After clients have opened more connections than this, the node tries no delay for BACKOFF_S. They are short of
connections already.
"""
BACKOFF_S = 5.0
"""If delaying 503 responses did not help, the node waits this long before it tries again. The wait doubles with each
failure, because an attempt can make clients open thousands of connections.
"""
BACKOFF_S_MAX = 20.0
"""The longest wait between two attempts to slow clients down by delaying 503 responses."""
STALE_S = 1.0
"""The node stops delaying 503 responses when it has rejected no request for this long, counted from the end of the last
measurement interval. Such a pause means that the overload is over.
"""


class _Stage(Enum):
    IMMEDIATE = auto()
    TRIAL = auto()
    DELAYING = auto()


@dataclass(slots=True)
class _WindowCounts:
    """The number of rejected and served requests in a period of time."""

    rejections: int = 0
    responses: int = 0
    seconds: float = 0.0
    opened: int = 0

    def add(self, other: _WindowCounts) -> None:
        self.rejections += other.rejections
        self.responses += other.responses
        self.seconds += other.seconds
        self.opened += other.opened

    @property
    def rejections_per_s(self) -> float:
        return self.rejections / self.seconds

    def exceeds(self, ratio: float) -> bool:
        """Return whether there were more than `ratio` rejections for each served request, and enough to matter."""
        return self.rejections > max(HARMLESS_PER_S * self.seconds, ratio * self.responses)


class RejectionDelay:
    """Computes how long an overloaded node delays each 503 response, to slow down clients that retry immediately.

    When the node rejects far more requests than it serves, it tries a short delay. If the rejection rate falls, the
    node keeps delaying for as long as there are too many rejections.

    If the rate does not fall, the node tries the longest delay, because a short one is not enough for a very large
    number of clients. If that fails too, or if clients react by opening more connections, the node stops delaying. It
    tries again after a pause that grows with each failure.

    This class does no I/O. Callers pass in monotonic times in seconds.
    """

    def __init__(self, connections_opened: Callable[[], int], served: Callable[[], int] = lambda: 0) -> None:
        """Start without a delay. The functions return the node's totals of accepted connections and served requests."""
        self._connections_opened = connections_opened
        self._opened_before = 0
        self._served = served
        self._served_before = 0
        self._ends_s = float("-inf")
        self._next_trial_s = float("-inf")
        self._rejections = 0
        """The number of rejected requests in the current measurement interval."""
        self._observe_s = OBSERVE_S
        self._backoff_s = BACKOFF_S
        self._rate_before_trial = 0.0
        """The rejected requests per second before the node last started to delay its 503 responses."""
        self.delayed_count = 0
        """The number of responses that are being delayed now. The code that delays them updates this count."""
        self.cached_count = 0
        """The number of further such responses that came from the cache, and so belong to no request in flight."""
        self.delay_s = 0.0
        self._enter(_Stage.IMMEDIATE, 0.0)

    def on_rejection(self, now_s: float, count: int = 1) -> float:
        """Count rejected requests, and return the seconds by which a response should be delayed."""
        if now_s >= self._ends_s:
            self._close_window(now_s)
        elif self._stage is _Stage.TRIAL and self._opened > OPENED_PER_S_MAX * WINDOW_S:
            self._give_up(now_s)  # Every further connection would slow down the requests that the node serves.
        self._rejections += count
        return self.delay_s

    def _enter(self, stage: _Stage, delay_s: float) -> None:
        self._stage = stage
        self.delay_s = delay_s
        self._stage_counts = _WindowCounts()
        self._ineffective_windows = 0

    @property
    def _opened(self) -> int:
        """The number of connections that the node has accepted in the current measurement interval."""
        return self._connections_opened() - self._opened_before

    @property
    def _window_s(self) -> float:
        return TRIAL_WINDOW_S if self._stage is _Stage.TRIAL else max(WINDOW_S, self.delay_s)

    def _close_window(self, now_s: float) -> None:
        """End the current measurement interval, and use its counts to start, adjust or stop the delay of 503 responses.

        This method runs only when a request is rejected, so the interval may have lasted longer than planned.
        """
        served = self._served() - self._served_before
        opened = self._opened
        counts = _WindowCounts(self._rejections, served, now_s - self._ends_s + self._window_s, opened)
        self._rejections = 0
        self._served_before += served
        self._opened_before += opened
        if now_s - self._ends_s > STALE_S:
            self._backoff_s = BACKOFF_S
            self._next_trial_s = min(self._next_trial_s, now_s + BACKOFF_S)
            self._enter(_Stage.IMMEDIATE, 0.0)
        elif self._stage is _Stage.IMMEDIATE:
            self._observe(counts, now_s)
        elif opened > OPENED_PER_S_MAX * max(WINDOW_S, counts.seconds):
            self._give_up(now_s)
        elif self._stage is _Stage.TRIAL:
            self._evaluate_trial(counts, now_s)
        else:
            self._adjust_delay(counts, now_s)
        self._ends_s = now_s + self._window_s

    def _observe(self, counts: _WindowCounts, now_s: float) -> None:
        self._stage_counts.add(counts)
        if self._stage_counts.seconds < self._observe_s:
            return
        if self._stage_counts.opened > SETTLED_OPENED_PER_S * self._stage_counts.seconds:
            self._next_trial_s = max(self._next_trial_s, now_s + BACKOFF_S)
        if self._stage_counts.exceeds(TRIAL_RATIO) and now_s >= self._next_trial_s:
            self._rate_before_trial = self._stage_counts.rejections_per_s
            self._begin_trial(TRIAL_DELAY_S)
        else:
            self._enter(_Stage.IMMEDIATE, 0.0)

    def _begin_trial(self, delay_s: float) -> None:
        self._enter(_Stage.TRIAL, delay_s)
        self._stage_counts.seconds = -(TRIAL_WARMUP_S + delay_s)  # The value is negative until the warm-up is over.

    def _evaluate_trial(self, counts: _WindowCounts, now_s: float) -> None:
        total = self._stage_counts
        if total.seconds < 0:
            total.seconds = max(0.0, total.seconds + counts.seconds)
            return
        total.add(counts)
        if total.seconds < TRIAL_DELAYS_MEASURED * self.delay_s:
            return
        if total.rejections_per_s <= SUCCESS_SHARE * self._rate_before_trial:
            self._observe_s = OBSERVE_AGAIN_S
            self._backoff_s = BACKOFF_S
            self._enter(_Stage.DELAYING, self.delay_s)
        elif self.delay_s < DELAY_S_MAX:
            self._begin_trial(DELAY_S_MAX)
        else:
            self._give_up(now_s)

    def _adjust_delay(self, counts: _WindowCounts, now_s: float) -> None:
        too_many = counts.exceeds(TARGET_RATIO)
        was_longest = self.delay_s == DELAY_S_MAX
        is_ineffective = too_many and was_longest and counts.rejections_per_s > SUCCESS_SHARE * self._rate_before_trial
        self.delay_s = min(self.delay_s * INCREASE_FACTOR, DELAY_S_MAX) if too_many else self.delay_s * DECREASE_FACTOR
        self._ineffective_windows = self._ineffective_windows + 1 if is_ineffective else 0
        if self._ineffective_windows == INEFFECTIVE_WINDOWS_MAX:
            self._give_up(now_s)
        elif self.delay_s < DELAY_S_MIN:
            self._enter(_Stage.IMMEDIATE, 0.0)

    def _give_up(self, now_s: float) -> None:
        """Stop delaying 503 responses because the delay does not help, and wait a while before trying again."""
        self._next_trial_s = now_s + self._backoff_s
        self._observe_s = OBSERVE_S
        self._backoff_s = min(2 * self._backoff_s, BACKOFF_S_MAX)
        self._enter(_Stage.IMMEDIATE, 0.0)
