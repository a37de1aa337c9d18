"""Measures how busy clients keep this node, so that background work can slow down in proportion."""

from kvstore.cluster.runtime.clock import Clock

BUSY_KEYS_PER_S = 400
"""A node counts as fully busy from this rate of keys read or written, about a fifth of what a small node can serve."""
WINDOW_S = 0.5
"""The shortest time over which the rate is measured."""


class TrafficMeter:
    """Counts the keys that this node's replica reads and writes for clients."""

    def __init__(self, clock: Clock) -> None:
        self._now_s = clock.monotonic_s
        self.keys = 0
        """The number of keys in the current measurement window. The code that receives a request increments it."""
        self._window_start_s = self._now_s()
        self._previous_keys_per_s = 0.0

    def load(self) -> float:
        """Return 0 for an idle node, 1 for a busy one, and a proportional value in between."""
        now_s = self._now_s()
        if (elapsed_s := now_s - self._window_start_s) >= WINDOW_S:
            self._previous_keys_per_s = self.keys / elapsed_s
            self._window_start_s = now_s
            self.keys = 0
        return min(1.0, max(self._previous_keys_per_s, self.keys / WINDOW_S) / BUSY_KEYS_PER_S)
