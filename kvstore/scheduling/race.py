"""Starts alternative attempts one after another without ending the slow ones, and takes the first result."""

import math
from collections.abc import Callable, Coroutine, Iterable, Mapping
from typing import Any

from kvstore.scheduling import waits


class Race[K, T]:
    """Concurrent attempts at several candidates, such as addresses or nodes.

    An attempt returns None if it has failed and the others should go on. If it raises, the race ends with its error.
    """

    def __init__(
        self,
        attempt: Callable[[K], Coroutine[Any, Any, T | None]],
        delay_s: float,
        *,
        on_overtaken: Callable[[K], None] | None = None,
    ) -> None:
        self._attempt = attempt
        """Makes the attempt at one candidate."""
        self._delay_s = delay_s
        """How long an attempt runs before the next one starts beside it."""
        self._on_overtaken = on_overtaken
        """Receives each candidate whose attempt was still running when a later one decided the race."""
        self._running: dict[K, waits.Task[T | None]] = {}
        self._newest: K | None = None
        self._next_start_s = -math.inf
        self._hurry: waits.Signal | None = None

    async def run(self, delays_s: Callable[[], Mapping[K, float]]) -> T | None:
        """Return what first_result() returns, and stop the other attempts."""
        try:
            return await self.first_result(delays_s)
        finally:
            await self.stop()

    async def first_result(self, delays_s: Callable[[], Mapping[K, float]]) -> T | None:
        """Return the first result, or None once all attempts have failed. The other attempts go on until stop().

        `delays_s` returns the candidates, best first, with the seconds until each may be tried. A candidate that has
        failed is tried again only while another attempt is running, so that a hanging attempt does not hold it up.
        """
        tried: set[K] = set()
        while True:
            if (result := self._collect()) is not None:
                return result
            wait_s = self._next_start_s - waits.now_s() if self._newest in self._running else 0.0
            if wait_s <= 0:
                idle = {each: delay_s for each, delay_s in delays_s().items() if each not in self._running}
                ready = sorted((each for each in idle if idle[each] <= 0), key=tried.__contains__)
                if ready and (self._running or ready[0] not in tried):
                    tried.add(ready[0])
                    self._start(ready[0])
                    wait_s = self._delay_s
                elif self._running:
                    wait_s = min(idle.values(), default=math.inf)
                else:
                    return None
            self._hurry = waits.new_signal()
            await waits.wait([*self._running.values(), self._hurry], wait_s)

    def hurry(self, candidate: K) -> None:
        """Start the next attempt now, if the newest one is at this candidate."""
        if candidate == self._newest and self._hurry is not None and not self._hurry.done():
            self._next_start_s = -math.inf
            self._hurry.set_result(None)

    async def stop(self) -> None:
        """Cancel the attempts that are still running, and wait until they have cleaned up."""
        await waits.stop(list(self._running.values()))

    def _start(self, candidate: K) -> None:
        self._running[candidate] = waits.start(self._attempt(candidate))
        self._newest = candidate
        self._next_start_s = waits.now_s() + self._delay_s

    def _collect(self) -> T | None:
        """Remove the finished attempts, up to the first that returned a result or raised an error."""
        earlier = []
        for candidate, task in list(self._running.items()):
            if not task.done():
                earlier.append(candidate)
                continue
            del self._running[candidate]
            has_failed = False
            try:
                if (result := task.result()) is not None:
                    return result
                has_failed = True
            finally:
                if not has_failed and self._on_overtaken is not None:
                    for each in earlier:
                        self._on_overtaken(each)
        return None


async def first_result_of[K, T](
    candidates: Iterable[K], attempt: Callable[[K], Coroutine[Any, Any, T | None]], delay_s: float
) -> T | None:
    """Run a whole race in which each candidate is tried at most once."""
    untried = dict.fromkeys(candidates, 0.0)

    def try_once(candidate: K) -> Coroutine[Any, Any, T | None]:
        del untried[candidate]
        return attempt(candidate)

    return await Race(try_once, delay_s).run(lambda: untried)
