"""Decides whether an overloaded node should delay its 503 responses, and by how much.

A few hundred clients that retry as soon as they are rejected can keep a node busy with nothing but rejections. Delaying
each rejection slows those clients down. It does not help against clients that send at a fixed rate, because they just
open more connections. The node cannot see which kind of clients it has, so it tries a delay and measures the effect.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto

WINDOW_S = 0.1
"""The shortest measurement window outside a trial. A window covers a whole delay, because retries come in waves."""
OBSERVE_S = 1.0
"""How long the rejection rate must be high before a trial delay starts."""
OBSERVE_AGAIN_S = 0.2
"""Replaces OBSERVE_S after a successful trial, because the same clients are probably still there."""
TRIAL_RATIO = 3.0
"""A trial delay starts when there are more than this many rejections for each served request.

Twice the load that a node can serve gives a ratio of about 2, or about 4 if the clients run on the node's machine.
"""
TARGET_RATIO = 2.0
"""While rejections are delayed, the delay is adjusted to leave about this many rejections for each served request."""
HARMLESS_PER_S = 500.0
"""Up to this many rejections per second cost the node so little that they are never a reason to delay."""
TRIAL_DELAY_S = 0.2
"""The delay that is tried first."""
TRIAL_WARMUP_S = 0.1
"""A trial ignores this much time plus one delay at its start, while clients that were rejected earlier still retry."""
TRIAL_DELAYS_MEASURED = 2
"""A trial measures the rejection rate for this many times the delay, because retries arrive in waves."""
TRIAL_WINDOW_S = 0.05
"""The length of a measurement window during a trial."""
SUCCESS_SHARE = 0.6
"""A trial succeeds if the rejection rate falls to this share of the rate before the trial."""
DELAY_S_MIN = 0.01
"""When the delay shrinks below this value, rejections are sent immediately again."""
DELAY_S_MAX = 0.4
"""The longest delay. It is less than half of the shortest timeout that common clients use."""
INCREASE_FACTOR = 1.5
"""The delay grows by this factor after a window with too many rejections."""
DECREASE_FACTOR = 0.95
"""The delay shrinks by this factor after a window without too many rejections."""
INEFFECTIVE_WINDOWS_MAX = 8
"""Delaying stops after this many consecutive windows in which even the longest delay did not reduce the rejections."""
OPENED_PER_S_MAX = 500.0
"""Delaying stops if clients open connections faster than this. A lower rate is normal turnover of clients."""
BACKOFF_S = 5.0
"""The pause after a failed trial. It doubles with each failure, since a trial can cost thousands of new connections."""
BACKOFF_S_MAX = 20.0
"""The longest pause between two trials."""
STALE_S = 1.0
"""If no request was rejected for this long after the end of a window, the overload is over and the state is reset."""


class _Stage(Enum):
    IMMEDIATE = auto()
    TRIAL = auto()
    DELAYING = auto()


class _WindowCounts:
    """The number of rejected and served requests in a period of time."""

    __slots__ = ("rejections", "responses", "seconds")

    def __init__(self) -> None:
        self.rejections = 0
        self.responses = 0
        self.seconds = 0.0

    def add(self, other: _WindowCounts) -> None:
        self.rejections += other.rejections
        self.responses += other.responses
        self.seconds += other.seconds

    @property
    def rejections_per_s(self) -> float:
        return self.rejections / self.seconds

    def exceeds(self, ratio: float) -> bool:
        """Return whether there were more than `ratio` rejections for each served request, and enough to matter."""
        return self.rejections > max(HARMLESS_PER_S * self.seconds, ratio * self.responses)


class RejectionDelay:
    """Computes how long to delay each 503 response. It does no I/O, and callers pass in monotonic times in seconds.

    When rejections far outnumber served requests, a trial delay starts. If the rejection rate falls, delaying continues
    for as long as there are too many rejections. If it does not fall, the longest delay is tried as well, because a
    very large number of clients retries often even with a short delay. If that fails too, or if clients respond by
    opening connections, delaying stops. The next trial follows after a pause that grows with each failure.
    """

    __slots__ = ("_backoff_s", "_connections_opened", "_counts", "_ends_s", "_ineffective_windows", "_next_trial_s",
                 "_observe_s", "_opened_before", "_rate_before_trial", "_stage", "_stage_counts", "delay_s",
                 "delayed_count")  # fmt: skip

    def __init__(self, connections_opened: Callable[[], int]) -> None:
        """Start without a delay. `connections_opened` returns how many connections the node has accepted so far."""
        self._connections_opened = connections_opened
        self._opened_before = 0
        self._ends_s = float("-inf")
        self._next_trial_s = float("-inf")
        self._counts = _WindowCounts()
        """The counts of the current measurement window."""
        self._observe_s = OBSERVE_S
        self._backoff_s = BACKOFF_S
        self._rate_before_trial = 0.0
        """The rejections per second before the latest trial began."""
        self.delayed_count = 0
        """The number of responses that are being delayed now. The code that delays them updates this count."""
        self.delay_s = 0.0
        self._enter(_Stage.IMMEDIATE, 0.0)

    def on_rejection(self, now_s: float) -> float:
        """Count a rejected request, and return the seconds by which its response should be delayed."""
        if now_s >= self._ends_s:
            self._close_window(now_s)
        self._counts.rejections += 1
        return self.delay_s

    def on_response(self) -> None:
        """Count a request that was served, with any status other than 503."""
        self._counts.responses += 1

    def _enter(self, stage: _Stage, delay_s: float) -> None:
        self._stage = stage
        self.delay_s = delay_s
        self._stage_counts = _WindowCounts()
        self._ineffective_windows = 0

    @property
    def _window_s(self) -> float:
        return TRIAL_WINDOW_S if self._stage is _Stage.TRIAL else max(WINDOW_S, self.delay_s)

    def _close_window(self, now_s: float) -> None:
        """Evaluate the current measurement window. Only a rejection closes a window, so it may have run overtime."""
        counts = self._counts
        self._counts = _WindowCounts()
        counts.seconds = now_s - self._ends_s + self._window_s
        opened = self._connections_opened() - self._opened_before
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
        """Stop delaying rejections because the delay does not help, and back off before the next trial."""
        self._next_trial_s = now_s + self._backoff_s
        self._observe_s = OBSERVE_S
        self._backoff_s = min(2 * self._backoff_s, BACKOFF_S_MAX)
        self._enter(_Stage.IMMEDIATE, 0.0)
