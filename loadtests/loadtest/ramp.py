"""Applies Locust's --spawn-rate to a profile.

Locust's master does not consult a load shape until a ramp has ended, so a slow ramp of its own would overrun the test.
"""


class Ramp:
    """Limits how fast the number of users rises during one test."""

    def __init__(self) -> None:
        self._users = 0.0
        self._elapsed_s = -1.0  # The users of the first second start at once.
        self._peak = 0
        self._wanted_peak = 0

    def users(self, wanted: int, spawn_rate: float, elapsed_s: float) -> int:
        """Return how many of the wanted users may run at this time."""
        self._users = min(wanted, max(1, self._users + spawn_rate * max(0, elapsed_s - self._elapsed_s)))
        self._elapsed_s = elapsed_s
        self._peak, self._wanted_peak = max(self._peak, int(self._users)), max(self._wanted_peak, wanted)
        return int(self._users)

    def warning(self) -> str | None:
        if self._peak == self._wanted_peak:
            return None
        return f"Only {self._peak:,} of {self._wanted_peak:,} users ran at a time, because --spawn-rate was too low."
