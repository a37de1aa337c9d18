"""A token bucket, kept as the time at which it is full again (GCRA). Callers pass in monotonic times in seconds."""

_ROUNDING_S = 1e-7


class TokenBucket:
    """Allows `rate_per_s` events per second on average, and those of `burst_s` seconds at once."""

    def __init__(self, rate_per_s: float, burst_s: float) -> None:
        self.rate_per_s = rate_per_s
        self.burst_s = burst_s
        self._full_at_s = 0.0

    def wait_s(self, now_s: float, count: int = 1) -> float:
        """Return the seconds until the bucket holds `count` events. The result is not positive if it does now."""
        return self._full_at_s + count / self.rate_per_s - self.burst_s - _ROUNDING_S - now_s

    def take(self, now_s: float, count: int = 1, *, needed: int = 1) -> bool:
        """Take `count` events if the bucket holds `needed`, and return whether it did. This may overdraw the bucket."""
        if self.wait_s(now_s, needed) > 0:
            return False
        self._full_at_s = max(self._full_at_s, now_s) + count / self.rate_per_s
        return True
