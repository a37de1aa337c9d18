"""Remembers which nodes took a client's latest weak changes, which may still wait in their outboxes.

Only that node lists a waiting change, and keeps a put or delete later than it. So those requests try that node first.
"""

import math
from collections.abc import Iterable

from kvstore.scheduling import waits

RECENT_S = 5.0
"""How long a change is remembered. A node normally delivers it within 0.2 s and two round trips."""
KEYS_MAX = 1_024
"""The client remembers at least this many of the latest keys, and at most twice as many."""

_Change = tuple[float, str]
"""The time at which a change was acknowledged, and the endpoint that acknowledged it."""


class RecentChanges:
    """Any thread may use it."""

    def __init__(self) -> None:
        self._newer: dict[str, _Change] = {}
        self._older: dict[str, _Change] = {}
        self._last_s = -math.inf

    def __bool__(self) -> bool:
        return bool(self._newer)

    def note(self, keys: Iterable[str], endpoint: str) -> None:
        self._last_s = now_s = waits.now_s()
        for key in keys:
            if len(self._newer) >= KEYS_MAX:
                self._older, self._newer = self._newer, {}
            self._newer[key] = now_s, endpoint

    def endpoint_for_keys(self, keys: Iterable[str]) -> str | None:
        """Return the endpoint that took the latest change of any of these keys, if that is recent."""
        return self._latest(change for key in keys if (change := self._newer.get(key) or self._older.get(key)))

    def endpoint_for_prefix(self, prefix: str) -> str | None:
        """Return the endpoint that took the latest change of a key with this prefix, if that is recent."""
        tables = self._older, self._newer
        return self._latest(change for each in tables for key, change in each.copy().items() if key.startswith(prefix))

    def _latest(self, changes: Iterable[_Change]) -> str | None:
        if not self._newer or self._last_s < (since_s := waits.now_s() - RECENT_S):
            return None
        changed_s, endpoint = max(changes, default=(-math.inf, ""))
        return endpoint if changed_s >= since_s else None
