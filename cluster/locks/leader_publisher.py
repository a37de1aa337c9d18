"""Reports the changes of leader that this node commits to the nodes that have observers. See observers.py."""

import asyncio
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.model.locks.leadership import Leadership
from kvstore.cluster.model.locks.state import decode
from kvstore.cluster.protocol.messages.locks import LeaderChanged, ObserveElections

SUBSCRIPTION_S = 6.0
"""A subscription that is not renewed ends after one to two such periods. It outlasts two lost renewals."""
RECENT_S = 3.0
"""For how long changes are kept for late subscribers. A restarted node can elect leaders before its peers notice it."""
RECENT_MAX = 2_000
"""This many changes take about half a megabyte."""


@dataclass(slots=True)
class _Subscribers:
    renewed_s: dict[int, float] = field(default_factory=dict)
    """The time of the last renewal, by node id."""
    reported: Leadership | None = None


class LeaderPublisher:
    def __init__(self, services: NodeServices) -> None:
        self._services = services
        self._now_s = services.context.clock.monotonic_s
        self._by_key: dict[bytes, _Subscribers] = {}
        self._recent: deque[tuple[float, LeaderChanged]] = deque(maxlen=RECENT_MAX)
        self._task: asyncio.Task[None] | None = None

    def __len__(self) -> int:
        return len(self._by_key) + len(self._recent)

    def subscribe(self, request: ObserveElections) -> None:
        """Start or renew a node's subscriptions. A new one first gets the recent changes."""
        new_keys = set()
        for key in request.keys:
            renewed_s = self._by_key.setdefault(key, _Subscribers()).renewed_s
            if request.node_id not in renewed_s:
                new_keys.add(key)
            renewed_s[request.node_id] = self._now_s()
        self._trim_recent()
        for report in dict.fromkeys(report for _, report in self._recent if report.key in new_keys):
            self._send([request.node_id], report)
        self._ensure_expiry()

    def publish(self, key: bytes, value: bytes | None) -> None:
        """Report the committed state of a lock to its subscribers, if the leader has changed."""
        report = LeaderChanged(key, Leadership.of(decode(value)))
        self._recent.append((self._now_s(), report))
        self._ensure_expiry()
        if (subscribers := self._by_key.get(key)) is not None and report.leadership != subscribers.reported:
            subscribers.reported = report.leadership
            self._send(subscribers.renewed_s, report)

    def _send(self, node_ids: Iterable[int], report: LeaderChanged) -> None:
        self._services.notify(list(filter(self._services.context.transport.is_alive, node_ids)), report)

    def _trim_recent(self) -> None:
        while self._recent and self._recent[0][0] < self._now_s() - RECENT_S:
            self._recent.popleft()

    def _ensure_expiry(self) -> None:
        self._task = self._services.tasks.keep_running(self._task, self._expire, "expire election subscriptions")

    async def _expire(self) -> None:
        while self._by_key or self._recent:
            since_s = self._now_s()
            await asyncio.sleep(SUBSCRIPTION_S)
            for each in self._by_key.values():
                each.renewed_s = {node_id: at_s for node_id, at_s in each.renewed_s.items() if at_s >= since_s}
            self._by_key = {key: each for key, each in self._by_key.items() if each.renewed_s}
            self._trim_recent()
