"""The interface through which code reads the time. The clock is injected, so that the simulator can control time."""

import asyncio
import time
from typing import Protocol

from kvstore.process.unpatched import boot_time, monotonic


class Clock(Protocol):
    """A source of wall time, which can jump, and monotonic time, which never goes back but is unrelated to the date."""

    def wall_ms(self) -> int:
        """Return the Unix time in milliseconds."""

    def monotonic_s(self) -> float:
        """Return the seconds since an arbitrary moment that is fixed for the life of the process."""

    def boot_time_s(self) -> float:
        """Return a monotonic time that, unlike monotonic_s(), also advances while the machine is suspended."""


class SystemClock:
    def wall_ms(self) -> int:
        return time.time_ns() // 1_000_000

    monotonic_s = staticmethod(monotonic)
    boot_time_s = staticmethod(boot_time)


async def sleep_to_tick(clock: Clock, interval_s: float) -> float:
    """Sleep until the monotonic time is the next multiple of `interval_s`, and return how late it ended.

    Waking up costs an idle process more than its periodic checks do, so they all run at the same moments.
    """
    now_s = clock.monotonic_s()
    remaining_s = -now_s % interval_s
    remaining_s += interval_s if remaining_s < interval_s / 10 else 0.0
    await asyncio.sleep(remaining_s)
    return max(clock.monotonic_s() - now_s - remaining_s, 0.0)
