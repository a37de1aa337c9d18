"""Counts and logs the acknowledged changes that are not applied."""

from __future__ import annotations

import structlog

from kvstore.cluster.model.keys import escape_key
from kvstore.cluster.model.outbox import WaitingChange

TOO_LATE = "ttl-expired"
SHORT_LIVED_MS = 2_000
"""A healthy cluster delivers within this time. A TTL that runs out before then is no sign of trouble, and happens at
the end of any busy window of a rate limit.
"""
LINES_PER_S_MAX = 100
"""A partition can leave a hundred thousand changes to drop, which would flood the log."""
log = structlog.get_logger()


class DroppedChanges:
    def __init__(self) -> None:
        self.count = 0
        """The number of requests whose change was dropped, since this node started."""
        self.short_lived = 0
        """How many of them expired during an ordinary delivery."""
        self._second = 0
        self._lines = 0

    def add(self, change: WaitingChange, reason: str, now_ms: int) -> None:
        self.count += change.requests
        is_short_lived = reason == TOO_LATE and now_ms - change.created_ms < SHORT_LIVED_MS
        if is_short_lived:
            self.short_lived += change.requests
        elif now_ms // 1000 != self._second:
            self._second, self._lines = now_ms // 1000, 1
        elif self._lines < LINES_PER_S_MAX:
            self._lines += 1
        else:
            return
        (log.debug if is_short_lived else log.warning)(
            "Dropped a weak increment or append that came too late or does not fit the key's value",
            key=escape_key(change.key),
            reason=reason,
            requests=change.requests,
            dropped_in_total=self.count,
        )
