"""Collects the members' reports, the usage of the quotas, the tokens and the promotion, all concurrently."""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from kvstore.api.bodies.copy_state import PROMOTION_KEY, Promotion
from kvstore.api.bodies.stats_report import StatsReport
from kvstore.cluster.model.consistency import majority
from kvstore.cluster.model.keys import REGISTER_PREFIX
from kvstore.cluster.model.locks.register import RegisterError
from kvstore.cluster.model.problems import MemberReport
from kvstore.cluster.model.quotas import NOTHING, Usage
from kvstore.cluster.runtime.tasks import Tasks
from kvstore.server.auth.keyring import Keyring
from kvstore.server.auth.tokens import Token
from kvstore.server.member.cluster_operations import ClusterOperations
from kvstore.server.problems.quotas import QuotaState
from kvstore.server.stats.collector import REPLY_TIMEOUT_S

INTERVAL_S = 0.25
"""The shortest time between two collections. It bounds their cost, because no rate limit applies to the route."""
RECOUNTED_QUOTAS_MAX = 16
"""Adding up more quotas takes too long, so the list then uses the figures that the node refreshes every second."""
WAITERS_MAX = 16
"""Further callers get the previous result, so that they cannot use up the node's limit on requests in flight."""


class ClusterFacts(NamedTuple):
    stats: StatsReport
    reports: Mapping[str, MemberReport]
    quotas: Sequence[QuotaState]
    tokens: Sequence[Token]
    are_tokens_current: bool
    is_promoted: bool | None
    """None if no majority has replied."""

    def staged_steps(self) -> list[str] | None:
        """Return the staged membership steps, or None if no majority has reported them.

        Unlike a request for the plan, this needs no consensus round and measures no partitions.
        """
        accepted = [report.staged for report in self.reports.values() if report.staged is not None]
        if len(accepted) < majority(len(self.stats.members)):
            return None
        return max(accepted, key=lambda staged: (staged.epoch, staged.ballot)).steps

    def stored_keys(self) -> dict[str, dict[str, int]]:
        """Return the number of keys and their bytes for each member that has counted them."""
        amounts = {name: report.stored for name, report in self.reports.items() if report.stored is not None}
        return {name: {"keys": amount.count, "bytes": amount.bytes} for name, amount in amounts.items()}


class ProblemCollector:
    def __init__(
        self, cluster: ClusterOperations, keyring: Keyring | None, tasks: Tasks, wall_ms: Callable[[], int]
    ) -> None:
        self._cluster = cluster
        self._keyring = keyring
        self._tasks = tasks
        self._wall_ms = wall_ms
        self._next: asyncio.Future[ClusterFacts] | None = None
        self._next_start_s = float("-inf")
        self._previous: ClusterFacts | None = None
        self._waiters = 0

    @property
    def is_full(self) -> bool:
        """True if collect() may return the previous result instead of one that begins after the call."""
        return self._waiters >= WAITERS_MAX

    async def collect(self) -> ClusterFacts:
        """Wait for the next collection, which concurrent callers share."""
        if self.is_full and self._previous is not None:
            return self._previous
        if self._next is None:
            self._next = self._tasks.spawn(self._run(), "collect the problems")
        self._waiters += 1
        try:
            return await asyncio.shield(self._next)
        finally:
            self._waiters -= 1

    async def _run(self) -> ClusterFacts:
        now_s = asyncio.get_running_loop().time
        await asyncio.sleep(max(0.0, self._next_start_s - now_s()))
        self._next, self._next_start_s = None, now_s() + INTERVAL_S
        (stats, reports), usage, (tokens, are_current), is_promoted = await asyncio.gather(
            self._cluster.member_reports(),
            self._read_usage(),
            self._read_tokens(),
            self._read_promotion(),
        )
        self._previous = ClusterFacts(stats, reports, self._quotas(usage, reports), tokens, are_current, is_promoted)
        return self._previous

    def _quotas(self, usage: Mapping[bytes, Usage], reports: Mapping[str, MemberReport]) -> list[QuotaState]:
        refused = sorted(write for report in reports.values() for write in report.refused_writes)
        largest = {(prefix, unit): needed for prefix, unit, needed in refused}
        states = []
        for prefix, quota in self._cluster.quotas().items():
            counted = usage.get(prefix, NOTHING)
            for unit, used, limit in (("keys", counted.keys, quota.keys_max), ("bytes", counted.size, quota.bytes_max)):
                if limit:
                    states.append(QuotaState(prefix.decode(), unit, used, limit, largest.get((prefix, unit), 0)))
        return states

    async def _read_usage(self) -> Mapping[bytes, Usage]:
        usage = self._cluster.last_quota_usage()
        return usage if len(usage) > RECOUNTED_QUOTAS_MAX else await self._cluster.quota_usage(REPLY_TIMEOUT_S)

    async def _read_tokens(self) -> tuple[Sequence[Token], bool]:
        if self._keyring is None:
            return (), True
        await asyncio.wait([self._keyring.request_refresh()], timeout=REPLY_TIMEOUT_S)
        return self._keyring.tokens, self._keyring.is_fresh(self._wall_ms())

    async def _read_promotion(self) -> bool | None:
        try:
            stored = await self._cluster.register(REGISTER_PREFIX + PROMOTION_KEY).read(REPLY_TIMEOUT_S)
        except RegisterError:
            return None
        return Promotion.decode(stored).is_promoted
