"""Counts and logs the acknowledged changes that are not applied."""

import structlog

from kvstore.cluster.model.outbox import WaitingChange
from kvstore.cluster.model.problems import DroppedKey
from kvstore.process.redaction import redact_key

TOO_LATE = "ttl-expired"
SHORT_LIVED_MS = 2_000
"""A healthy cluster delivers within this time. A TTL that runs out before then is no sign of trouble, and happens at
the end of any busy window of a rate limit.
"""
LINES_PER_S_MAX = 100
"""A partition can leave a hundred thousand changes to drop, which would flood the log."""
RECENT_MS = 600_000
"""The list of problems shows a dropped change for as long as the alert KvstoreChangesDropped does."""
RECENT_KEYS_MAX = 256
"""This many of the longest keys still fit into a small message."""
log = structlog.get_logger()


class DroppedChanges:
    def __init__(self) -> None:
        self.count = 0
        """The number of requests whose change was dropped, since this node started."""
        self.short_lived = 0
        """How many of them expired during an ordinary delivery."""
        self._second = 0
        self._lines = 0
        self._recent: dict[bytes, DroppedKey] = {}

    def recent(self, now_ms: int) -> list[DroppedKey]:
        """Return the keys that have lost changes lately, oldest first. Short-lived changes do not count."""
        return [drop for drop in self._recent.values() if abs(now_ms - drop.dropped_ms) < RECENT_MS]

    def _remember(self, change: WaitingChange, reason: str, now_ms: int) -> None:
        previous = self._recent.pop(change.key, None)
        earlier = previous.requests if previous and now_ms - previous.dropped_ms < RECENT_MS else 0
        self._recent[change.key] = DroppedKey(change.key, earlier + change.requests, reason, now_ms)
        if len(self._recent) > RECENT_KEYS_MAX:
            del self._recent[next(iter(self._recent))]

    def add(self, change: WaitingChange, reason: str, now_ms: int) -> None:
        self.count += change.requests
        is_short_lived = reason == TOO_LATE and now_ms - change.created_ms < SHORT_LIVED_MS
        if not is_short_lived:
            self._remember(change, reason, now_ms)
        if is_short_lived:
            self.short_lived += change.requests
        elif now_ms // 1000 != self._second:
            self._second, self._lines = now_ms // 1000, 1
        elif self._lines < LINES_PER_S_MAX:
            self._lines += 1
        else:
            return
        (log.debug if is_short_lived else log.warning)(
            "Dropped a weak increment, append or patch that came too late or does not fit the key's value",
            key=redact_key(change.key),
            reason=reason,
            requests=change.requests,
            dropped_in_total=self.count,
        )
