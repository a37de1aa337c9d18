"""The values in which the rate limit storage keeps its windows, and the rules by which they admit hits.

The values are stored as JSON, so the names of their fields must not change.
"""

import math

import msgspec

HIT_TIMES_MAX = 1_000
"""The number of exact hit times that a moving window keeps.

Further times are rounded up to this fraction of the window, so that the value stays small however high the limit is.
"""


class FixedWindow(msgspec.Struct):
    """A counter with its end time. It is stored in this form only if the window is shorter than the shortest TTL."""

    count: int = 0
    end: float = 0.0


class MovingWindow(msgspec.Struct):
    """The cost of the admitted hits, by their Unix time."""

    hits: dict[float, int] = {}

    def advance(self, now: float, expiry: int) -> None:
        """Drop the hits that have left the window."""
        self.hits = {at: cost for at, cost in self.hits.items() if at > now - expiry}

    def acquire(self, now: float, limit: int, expiry: int, cost: int) -> bool:
        """Record a hit if it fits into the limit, and return whether it did."""
        self.advance(now, expiry)
        if sum(self.hits.values()) + cost > limit:
            return False
        step = expiry / HIT_TIMES_MAX
        at = now if len(self.hits) < HIT_TIMES_MAX else math.ceil(now / step) * step
        if cost:
            self.hits[at] = self.hits.get(at, 0) + cost
        return True


class SlidingWindow(msgspec.Struct):
    """The counts of two consecutive windows, and the Unix time at which the current one ends."""

    previous: int = 0
    current: int = 0
    end: float = 0.0

    def advance(self, now: float, expiry: int) -> float:
        """Move to the window that contains `now`, and return the seconds that are left of it."""
        if now >= self.end + expiry:
            self.previous, self.current, self.end = 0, 0, now + expiry
        elif now >= self.end:
            self.previous, self.current, self.end = self.current, 0, self.end + expiry
        return min(self.end - now, expiry)  # The process that started the window may have a clock that is ahead.

    def acquire(self, now: float, limit: int, expiry: int, cost: int) -> bool:
        """Count a hit if it fits into the limit, and return whether it did."""
        left_s = self.advance(now, expiry)
        if math.floor(self.previous * left_s / expiry) + self.current + cost > limit:
            return False
        self.current += cost
        return True
