"""Exponential back-off with jitter, for retry loops.

"Timeouts, retries, and backoff with jitter" (M. Brooker, Amazon Builders' Library, 2019) explains why the delays are
random: callers that failed at the same moment should not all retry at the same moment.
"""

from collections.abc import Callable
from typing import NamedTuple


class BackoffSchedule(NamedTuple):
    """The schedule of delays of a retry loop. A schedule has no state: each loop keeps its current delay itself."""

    first_s: float
    """The first delay of a retry loop, before jitter is applied."""
    max_s: float
    """The retry delay stops doubling at this value. Jitter is applied afterwards."""
    jitter: tuple[float, float] = (1.0, 1.0)
    """The lowest and the highest random factor by which a retry delay is multiplied."""

    def next_delay_s(self, delay_s: float) -> float:
        """Return the delay that follows `delay_s`: twice as long, up to the maximum."""
        return min(2 * delay_s, self.max_s)

    def with_jitter(self, delay_s: float, uniform: Callable[[float, float], float]) -> float:
        """Return `delay_s` multiplied by a random factor, which is drawn with one call of `uniform`."""
        return delay_s * uniform(*self.jitter)
