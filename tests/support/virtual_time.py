"""An event loop with a virtual clock, which jumps to the next timer whenever all tasks are waiting.

A timeout of five seconds therefore takes no real time. Code on this loop must not wait for a socket or a thread,
because the clock would run far ahead in the meantime.
"""

import asyncio
import selectors

WALL_START_MS = 1_790_000_000_000
"""The Unix time at which every test starts."""


class _SkippingSelector(selectors.DefaultSelector):
    """A selector that advances the virtual clock to the next timer instead of sleeping."""

    elapsed_s = 0.0

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if timeout is None:
            raise RuntimeError("Deadlock: all tasks are waiting and no timer is set.")
        self.elapsed_s += max(timeout, 0.0)
        return super().select(0) if len(self.get_map()) > 1 else []  # The loop always registers its wake-up socket.


class VirtualTimeLoop(asyncio.SelectorEventLoop):
    """The standard asyncio event loop with a virtual clock."""

    def __init__(self) -> None:
        self._skipping_selector = _SkippingSelector()
        super().__init__(self._skipping_selector)

    def time(self) -> float:
        return self._skipping_selector.elapsed_s


class VirtualClock:
    """A node's Clock, driven by the running event loop. Set `wall_step_ms` to make the wall clock jump."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self.wall_step_ms = 0
        self.suspended_s = 0.0

    def wall_ms(self) -> int:
        return WALL_START_MS + int(self._loop.time() * 1000) + self.wall_step_ms

    def monotonic_s(self) -> float:
        return self._loop.time()

    def boot_time_s(self) -> float:
        return self._loop.time() + self.suspended_s
