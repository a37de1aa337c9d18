"""Wrong tokens, by the address that they came from: the more there were, the later the next is answered. Pure.

Right ones are never slowed down: behind a proxy, all clients have the address of the one that is set up wrongly.
"""

from __future__ import annotations

from collections import Counter

FREE = 5
"""So many are slips, and answered at once."""
DELAY_S = 0.05
DELAY_S_MAX = 1.0
"""The first delay, which doubles up to the last."""
FORGOTTEN_S = 60.0
"""An address is, after so long without one."""
ADDRESSES_MAX = 10_000
HELD_OF_ONE_MAX = 16
HELD_MAX = 256
"""Answers that wait, each of which keeps a connection."""


class Attempts:
    """Those at one node."""

    def __init__(self) -> None:
        self._failed: dict[str, tuple[int, float]] = {}
        """How many, and when the last; the longest ago first."""
        self._held = Counter[str]()

    def failed(self, address: str, now_s: float) -> float | None:
        """Seconds to wait with the answer, and then call answered(); None where too many wait already."""
        count, last_s = self._failed.pop(address, (0, now_s))
        count = count if now_s - last_s < FORGOTTEN_S else 0
        self._failed[address] = count + 1, now_s
        if len(self._failed) > ADDRESSES_MAX:
            del self._failed[next(iter(self._failed))]
        if count < FREE:
            return 0.0
        if self._held[address] >= HELD_OF_ONE_MAX or self._held.total() >= HELD_MAX:
            return None
        self._held[address] += 1
        return min(DELAY_S * (1 << min(count - FREE, 10)), DELAY_S_MAX)

    def answered(self, address: str) -> None:
        """One that had to wait."""
        self._held -= Counter([address])
