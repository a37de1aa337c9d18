"""Slows down token guessing: the more invalid tokens an address has sent, the longer its next rejection is delayed.

Requests with valid tokens are never delayed, because all clients behind a proxy share the address of a misconfigured
client. This module only computes the delays and does no I/O.
"""

from collections import Counter

UNDELAYED_FAILURES = 5
"""The number of invalid access tokens from one address that are rejected without delay, to allow for honest mistakes.
"""
DELAY_S = 0.05
"""The initial delay before an invalid access token is rejected. The delay doubles with each further failure, up to
DELAY_S_MAX.
"""
DELAY_S_MAX = 1.0
"""The longest delay before a request with an invalid access token is rejected."""
RESET_AFTER_S = 60.0
"""An address's count of failed authentications is reset after this long without an invalid access token."""
ADDRESSES_MAX = 10_000
"""The most client addresses whose invalid access tokens are counted. The limit bounds memory use, and the oldest
address is evicted first.
"""
DELAYED_PER_ADDRESS_MAX = 16
"""The most 401 responses to one client address that can be delayed at once, so that one address cannot use up the
node-wide limit DELAYED_MAX.
"""
DELAYED_MAX = 256
"""The most responses to invalid access tokens that can be delayed at once. Each delayed response keeps a connection
open.
"""


class FailedAttempts:
    """Counts the invalid access tokens that this node has received from each client address."""

    def __init__(self) -> None:
        self._failures: dict[str, tuple[int, float]] = {}
        """For each client address, the number of failed authentications and the time of the last one, least recent
        first.
        """
        self._delayed = Counter[str]()

    def record_failure(self, address: str, now_s: float) -> float | None:
        """Count an invalid access token, and return the number of seconds by which to delay the response.

        After a delay greater than zero, the caller must call `finish_delay`. Returns None if too many responses are
        already being delayed.
        """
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
        """Record that the delay of a 401 response to this client address has ended."""
        self._delayed -= Counter([address])
