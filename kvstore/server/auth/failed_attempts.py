"""Wrong tokens, by the address that they came from: the more there were, the later the next is answered. Pure.

Right ones are never slowed down: behind a proxy, all clients have the address of the one that is set up wrongly.
"""

from __future__ import annotations

from collections import Counter

UNDELAYED_FAILURES = 5
"""So many are slips, and answered at once."""
DELAY_S = 0.05
DELAY_S_MAX = 1.0
"""The first delay, which doubles up to the last."""
RESET_AFTER_S = 60.0
"""An address is, after so long without one."""
ADDRESSES_MAX = 10_000
DELAYED_PER_ADDRESS_MAX = 16
DELAYED_MAX = 256
"""Answers that wait, each of which keeps a connection."""


class FailedAttempts:
    """Those at one node."""

    def __init__(self) -> None:
        self._failures: dict[str, tuple[int, float]] = {}
        """How many, and when the last; the longest ago first."""
        self._delayed = Counter[str]()

    def record_failure(self, address: str, now_s: float) -> float | None:
        """Seconds to wait with the answer, and then call answered(); None where too many wait already."""
        count, last_s = self._failures.pop(address, (0, now_s))
        count = count if now_s - last_s < RESET_AFTER_S else 0
        self._failures[address] = count + 1, now_s
        if len(self._failures) > ADDRESSES_MAX:
            del self._failures[next(iter(self._failures))]
        if count < UNDELAYED_FAILURES:
            return 0.0
        if self._delayed[address] >= DELAYED_PER_ADDRESS_MAX or self._delayed.total() >= DELAYED_MAX:
            return None
        self._delayed[address] += 1
        return min(DELAY_S * (1 << min(count - UNDELAYED_FAILURES, 10)), DELAY_S_MAX)

    def finish_delay(self, address: str) -> None:
        """One that had to wait."""
        self._delayed -= Counter([address])
