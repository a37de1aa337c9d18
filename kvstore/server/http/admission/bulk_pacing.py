"""Slows down work on many keys while this node also serves many requests for single keys.

A bulk job sends its next request as soon as it has a response, so it takes all spare processor and disk time, and the
single requests queue up behind it. While those are frequent, the node therefore runs only one step of bulk work at a
time, keeps the steps small, and pauses after each. An otherwise idle node runs bulk work at full speed.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

BUSY_REQUESTS_PER_S = 400
"""A node is busy from this rate of single requests, which is about a fifth of what a small node can serve."""
WINDOW_S = 0.25
"""The shortest time over which the rate of single requests is measured."""
PAUSE_SHARE = 3.0
"""The pause after a step, as a multiple of the time that the step took."""
PAUSE_S_MAX = 0.1
"""The longest pause. A step that took longer was mostly waiting, for example for a slow replica."""
TURN_S_MAX = 0.5
"""A step that runs for longer than this gives up its turn, so that one stalled request does not hold up all others."""
WAIT_SHARE = 0.2
"""A step waits for its turn for at most this fraction of its request's timeout, and then starts anyway."""
BULK_KEYS_MIN = 32
"""A request for fewer keys than this is not bulk work, and never waits."""
BUSY_STEP_KEYS = 128
"""The number of keys in one step of a prefix delete on a busy node."""
BUSY_PAGE_KEYS = 400
"""The number of keys in one page of a backup, or of a listing for the Python client, on a busy node."""


class BulkPacer:
    """Measures the rate of single requests, and makes the steps of bulk work take turns while that rate is high."""

    def __init__(self) -> None:
        self.single_requests = 0
        """The number of requests for a single key or lock in the current window. OverloadController counts them."""
        self.window_start_s = 0.0
        self._was_busy = False
        self._turn = asyncio.Lock()

    @property
    def is_busy(self) -> bool:
        """True if single requests have recently arrived at a high rate."""
        return self._was_busy and asyncio.get_running_loop().time() < self.window_start_s + 2 * WINDOW_S

    def close_window(self, now_s: float) -> None:
        """Decide whether the node is busy, from a window that has lasted for at least WINDOW_S."""
        self._was_busy = self.single_requests >= BUSY_REQUESTS_PER_S * (now_s - self.window_start_s)
        self.window_start_s = now_s
        self.single_requests = 0

    @asynccontextmanager
    async def step(self, keys: int, timeout_s: float) -> AsyncIterator[float]:
        """Run one step of bulk work on `keys` keys. Yield what is left of the timeout after waiting for its turn."""
        if keys < BULK_KEYS_MIN or not self.is_busy:
            yield timeout_s
            return
        loop = asyncio.get_running_loop()
        arrived_s = loop.time()
        has_turn = False
        with suppress(TimeoutError):
            async with asyncio.timeout(WAIT_SHARE * timeout_s):
                has_turn = await self._turn.acquire()
        began_s = loop.time()

        def end_turn(pause_s: float) -> None:
            nonlocal has_turn
            if has_turn:
                has_turn = False
                loop.call_later(pause_s, self._turn.release)

        turn_limit = loop.call_later(TURN_S_MAX, end_turn, 0.0)
        try:
            yield max(timeout_s - (began_s - arrived_s), timeout_s / 2)
        finally:
            turn_limit.cancel()
            end_turn(min(PAUSE_SHARE * (loop.time() - began_s), PAUSE_S_MAX))
