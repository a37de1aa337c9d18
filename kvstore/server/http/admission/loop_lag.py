"""Measures how far the event loop is behind schedule."""

import asyncio
import time
from collections import deque
from collections.abc import Callable

LAG_INTERVAL_S = 0.05
"""The time between two measurements of the event loop's lag."""
LAG_SAMPLES = 5
"""The reported lag is the median of this many samples, so a single pause that is already over does not count."""


class LoopLagMonitor:
    """Measures event loop lag as the lateness of a periodic timer.

    While the loop is behind, requests wait unseen in socket buffers. Admission control adds the lag to its latencies.
    """

    def __init__(self, on_sample: Callable[[float], None] | None = None) -> None:
        """Create a monitor. `on_sample` is called with each measured lateness, in seconds."""
        self._on_sample = on_sample
        self._late_s: deque[float] = deque(maxlen=LAG_SAMPLES)
        self._timer: asyncio.TimerHandle | None = None
        self._due_s = 0.0
        self.lag_s = 0.0
        """The median lag of the event loop over the last quarter of a second."""

    def start(self) -> None:
        self._due_s = time.monotonic() + LAG_INTERVAL_S
        self._timer = asyncio.get_running_loop().call_later(LAG_INTERVAL_S, self._sample)

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _sample(self) -> None:
        self._late_s.append(max(0.0, time.monotonic() - self._due_s))
        self.lag_s = sorted(self._late_s)[len(self._late_s) // 2]
        if self._on_sample is not None:
            self._on_sample(self._late_s[-1])
        self.start()
