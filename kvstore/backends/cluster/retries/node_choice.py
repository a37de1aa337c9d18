"""Chooses the node for the next attempt of one request.

If there are several nodes, a write is sent only to one that has just responded. The nodes are probed in their order,
and a slow probe goes on while the next starts, because its node may only be far away.
"""

import math
from collections.abc import Callable, Collection
from typing import TYPE_CHECKING

from kvstore.backends.cluster.pool.liveness_probe import PROBE_TIMEOUT_S
from kvstore.backends.cluster.retries.retry_policy import RetryPolicy
from kvstore.errors import KvstoreError, NoNodeReachable
from kvstore.scheduling.race import Race

if TYPE_CHECKING:
    from kvstore.backends.cluster.routing.route import Destination

NEXT_PROBE_SHARE = 1 / 8
"""The fraction of a short timeout after which the next node is probed too, so that a write can pass several nodes."""
APPEND_PROBE_S = 2.0
"""How long a weak append waits for its node to respond. Leaving a node that is only slow would reorder the appends."""
APPEND_PROBE_SHARE = 0.4
"""The fraction of a short timeout that it waits instead."""


class NodeChoice:
    """The nodes that one request may still try. The owner must call stop() in the end."""

    def __init__(
        self, policy: RetryPolicy, route: Destination | None, on_failure: Callable[[str, KvstoreError], None]
    ) -> None:
        """`on_failure` receives each endpoint that fails its probe, and must record that with the policy."""
        self._pool = policy.pool
        self._route = route
        self._policy = policy
        self._prober = _Prober(policy, on_failure)
        next_probe_s = min(PROBE_TIMEOUT_S, policy.timeout_s * NEXT_PROBE_SHARE)
        if policy.append_endpoint is not None:
            next_probe_s = min(APPEND_PROBE_S, policy.timeout_s * APPEND_PROBE_SHARE)
        self._probes = Race(self._prober.probe, next_probe_s, on_overtaken=self._pool.deprioritize)

    def pause_s(self) -> float:
        """Return the seconds until some node may be tried."""
        if not (not_before_s := self._policy.not_before_s):
            return 0.0
        return min(not_before_s.get(endpoint, -math.inf) for endpoint in self._endpoints()) - self._pool.now_s()

    def delays_s(self, excluded: Collection[str] = ()) -> dict[str, float]:
        """Return the endpoints that may still be tried, best first, with the seconds until each may be tried."""
        now_s = self._pool.now_s()
        not_before_s = self._policy.not_before_s
        may_retry = self._policy.has_time_for_attempt()
        return {
            endpoint: not_before_s.get(endpoint, now_s) - now_s
            for endpoint in self._endpoints()
            if endpoint not in excluded
            and (endpoint not in not_before_s or (may_retry and not_before_s[endpoint] < math.inf))
        }

    async def responsive_endpoint(self, excluded: Collection[str] = ()) -> str | None:
        """Return an endpoint to which a write may be sent now, or None if all that may be tried now have failed."""
        first = next((endpoint for endpoint, delay_s in self.delays_s(excluded).items() if delay_s <= 0), None)
        has_no_choice = len(self._pool.node_endpoints) == 1 and self._policy.only_endpoint is None
        if first is None or has_no_choice or self._prober.needs_no_probe(first):
            return first
        self._pool.liveness.require_open()
        return await self._probes.first_result(lambda: self.delays_s(excluded))

    async def stop(self) -> None:
        await self._probes.stop()

    def _endpoints(self) -> list[str]:
        if self._policy.only_endpoint is not None:
            return [self._policy.only_endpoint]
        if (only := self._policy.request.only) is not None:
            return self._pool.endpoints_of(only)
        first = self._policy.append_endpoint
        if first is not None and self._policy.stays_at_append_endpoint:
            return [first]
        first = first or self._policy.outbox_endpoint
        return list(self._pool.endpoints_in_order(self._route, self._policy.request.stays_near, first))


class _Prober:
    """Checks that a node responds before a write is sent to it.

    It must not refer to its NodeChoice. That cycle would keep the request's body until the next garbage collection.
    """

    def __init__(self, policy: RetryPolicy, on_failure: Callable[[str, KvstoreError], None]) -> None:
        self._pool = policy.pool
        self._policy = policy
        self._on_failure = on_failure

    def needs_no_probe(self, endpoint: str) -> bool:
        if self._policy.only_endpoint is not None:
            return False  # A long wait for a connection would make `retry_after_ms` too low, and could hide a restart.
        follower = self._pool.follower
        return self._pool.liveness.responded_recently(endpoint) and (follower is None or follower.is_verified(endpoint))

    async def probe(self, endpoint: str) -> str | None:
        error: KvstoreError | None = None
        try:
            if not await self._pool.addresses.is_one_node(endpoint, self._policy.connect_s()):
                if self._policy.only_endpoint is not None:
                    raise NoNodeReachable("the name now has several addresses", is_lasting=True)
                return None
            if not self.needs_no_probe(endpoint):
                error = await self._pool.liveness.probe(endpoint, self._policy.connect_s())
        except NoNodeReachable as unresolved:
            error = unresolved
        if error is None:
            return endpoint
        self._on_failure(endpoint, error)
        return None
