"""The interface through which code reads the time. The clock is injected, so that the simulator can control time."""

from __future__ import annotations

import time
from typing import Protocol

from kvstore.storage.unpatched import monotonic


class Clock(Protocol):
    """A source of wall time, which can jump, and monotonic time, which never goes back but is unrelated to the date."""

    def wall_ms(self) -> int:
        """Return the Unix time in milliseconds."""

    def monotonic_s(self) -> float:
        """Return the seconds since an arbitrary moment that is fixed for the life of the process."""


class SystemClock:
    def wall_ms(self) -> int:
        return time.time_ns() // 1_000_000

    monotonic_s = staticmethod(monotonic)
