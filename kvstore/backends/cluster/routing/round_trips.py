"""Measures the round-trip time to each endpoint during a refresh of the routing table, and decides which are far.

Connecting and a busy machine can only make a sample longer. An endpoint's time is therefore the minimum of its samples
in the last two refreshes.

A synchronous client runs a refresh only during its calls, so a sample could include the application's time between two
calls. To prevent that, a call that has started a sample returns only when the sample has ended or is long enough to
make its endpoint far.
"""

import math
from collections.abc import Awaitable, Callable, Collection

from kvstore.scheduling import waits

FAR_FACTOR = 2
"""An endpoint is far if its time exceeds the nearest endpoint's time multiplied by this factor, plus FAR_MARGIN_S."""
FAR_MARGIN_S = 0.01
"""Differences below this are usual between the nodes of one site."""
SAMPLE_WAIT_S_MAX = 0.1
"""The longest time by which a blocking call is extended for its samples, even if no endpoint has responded yet."""
SAMPLE_POLL_S = 0.001
"""How often a blocking call checks whether its samples have ended. This does not affect their accuracy."""


def near_limit_s(nearest_s: float) -> float:
    """Return the longest round-trip time that counts as near, given the time of the nearest endpoint."""
    return FAR_FACTOR * nearest_s + FAR_MARGIN_S


class RoundTrips:
    """The round-trip times from one client to its endpoints."""

    def __init__(self) -> None:
        self._current_s: dict[str, float] = {}
        """The best sample of each endpoint that has responded in the latest refresh."""
        self._previous_s: dict[str, float] = {}
        """The best sample of each endpoint in the last earlier refresh in which it responded."""
        self.blocking_samples: dict[object, tuple[object, float]] = {}
        """The caller and the start time of each sample that blocking calls have in progress."""

    def begin_refresh(self, endpoints: Collection[str]) -> None:
        """Start a new set of samples, and forget the endpoints that are no longer in use."""
        known_s = self._previous_s | self._current_s
        self._previous_s = {endpoint: time_s for endpoint, time_s in known_s.items() if endpoint in endpoints}
        self._current_s = {}

    def forget(self, endpoint: str) -> None:
        """Discard the samples of an endpoint that does not lead to a member of the cluster."""
        self._current_s.pop(endpoint, None)
        self._previous_s.pop(endpoint, None)

    async def sample[T](self, endpoint: str, request: Callable[[], Awaitable[T]]) -> T:
        """Make a request and return its result. Record its duration if the result is true."""
        marker = object()
        try:
            if waits.is_blocking():
                # The current call may be about to end. The sample then starts in the next call, which waits for it.
                self.blocking_samples[marker] = None, math.inf
                await waits.sleep(0)
                self.blocking_samples[marker] = waits.caller(), waits.now_s()
            began_s = waits.now_s()
            if result := await request():
                self._current_s[endpoint] = min(waits.now_s() - began_s, self._current_s.get(endpoint, math.inf))
            return result
        finally:
            self.blocking_samples.pop(marker, None)

    async def wait_for_samples(self, deadline_s: float) -> None:
        """Keep a blocking call running for as long as one of its samples could still show a near endpoint."""
        deadline_s = min(deadline_s, waits.now_s() + SAMPLE_WAIT_S_MAX)
        callers = (None, waits.caller())
        while starts_s := [began_s for caller, began_s in self.blocking_samples.copy().values() if caller in callers]:
            if waits.now_s() >= min(deadline_s, max(starts_s) + self._limit_s()):
                return
            await waits.sleep(SAMPLE_POLL_S)

    def times_s(self) -> dict[str, float]:
        """Return the time of each endpoint that has ever responded."""
        previous_s = self._previous_s.copy()
        current_s = self._current_s.copy()
        return previous_s | {
            endpoint: min(time_s, previous_s.get(endpoint, math.inf)) for endpoint, time_s in current_s.items()
        }

    def far(self) -> set[str]:
        """Return the endpoints that are far, whether or not they still respond."""
        limit_s = self._limit_s()
        return {endpoint for endpoint, time_s in self.times_s().items() if time_s > limit_s}

    def doubtful(self) -> set[str]:
        """Return the responding endpoints that need another sample.

        These are the ones that look far, and slow ones that are measured for the first time. A sample of the nearest
        endpoint that is too long would make the far ones look near.
        """
        new = {endpoint for endpoint, time_s in self.times_s().items() if time_s > FAR_MARGIN_S} - {*self._previous_s}
        return (self.far() | new) & set(self._current_s)

    def _limit_s(self) -> float:
        return near_limit_s(min(self.times_s().values(), default=math.inf))
