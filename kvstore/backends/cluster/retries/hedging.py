"""Starts another attempt of a request while a slow one goes on (a hedged request). The first response wins.

- A read is also sent to the next node after a short delay.
- So is the renewal of a lock. Ending a slow attempt would lose the lock on a cluster that is only busy.
- A wait for a lock is also sent to the next node once its node is suspected to be down.
"""

import math
import weakref

from kvstore.api.paths import COUNT, LISTING
from kvstore.backends.cluster.pool.liveness_probe import QUIET_S
from kvstore.backends.cluster.retries.attempts import RequestAttempts
from kvstore.backends.cluster.retries.node_choice import NodeChoice
from kvstore.backends.cluster.retries.retry_policy import OPEN_ENDED_SHARE, RetryPolicy
from kvstore.backends.cluster.transport.messages import NodeResponse
from kvstore.scheduling.race import Race

PAGE_HEDGE_DELAY_S = 2.0
"""The delay before a listing or a count with a long timeout is also sent to a second node.

These requests are expensive, and a shorter delay would make busy nodes repeat each other's work.
"""
SNAPSHOT_HEDGE_SHARE = 0.4
"""A snapshot's delay as a fraction of its timeout, up to PAGE_HEDGE_DELAY_S. Parallel snapshots delay each other."""
RENEWAL_HEDGE_DELAY_S = 1.0
"""The delay before a lock's renewal is sent again. Renewals of one lock run in turn, so a shorter one would hurt."""
RENEWAL_HEDGE_SHARE = 0.25
"""The fraction of a short timeout that is used instead."""


async def hedge_read(attempts: RequestAttempts, choice: NodeChoice) -> NodeResponse | None:
    """Start an attempt at each node in turn, whenever the previous attempt is slow or fails.

    Return the first successful response, or None if all attempts failed and may be retried.
    """
    pool = attempts.policy.pool

    def delays_s() -> dict[str, float]:
        return choice.delays_s() if (started := attempts.started_at()) is None else {started: 0.0}

    if len(pool.node_endpoints) == 1 and attempts.policy.request.only is None:
        return await attempts.attempt(attempts.started_at() or pool.node_endpoints[0])
    race = Race(attempts.attempt, _read_hedge_delay_s(attempts.policy), on_overtaken=pool.note_unavailable)
    return await race.run(delays_s)


def _read_hedge_delay_s(policy: RetryPolicy) -> float:
    is_bulk = policy.request.path in (LISTING, COUNT) and policy.timeout_s >= 10 * PAGE_HEDGE_DELAY_S
    hedge_delay_s = PAGE_HEDGE_DELAY_S if is_bulk else QUIET_S
    if "snapshot" in policy.request.query:
        hedge_delay_s = min(PAGE_HEDGE_DELAY_S, policy.timeout_s * SNAPSHOT_HEDGE_SHARE)
    if policy.request.is_open_ended:  # A healthy node is silent for half of the attempt's timeout.
        limit_s = min(policy.node_timeout_s_max(), policy.remaining_s())
        hedge_delay_s = max(hedge_delay_s, limit_s * OPEN_ENDED_SHARE)
    return hedge_delay_s


async def hedge_lock_renewal(attempts: RequestAttempts, choice: NodeChoice) -> NodeResponse | None:
    """Start another attempt whenever the latest one is slow. A single endpoint, which may be a proxy, gets all."""
    pool = attempts.policy.pool
    started = 0
    busy: list[str] = []

    def candidates() -> dict[str, float]:
        return choice.delays_s(busy if len(pool.node_endpoints) > 1 else ())

    async def attempt(number: int) -> NodeResponse | None:
        nonlocal started
        started += 1
        ready = (endpoint for endpoint, delay_s in candidates().items() if delay_s <= 0)
        if (endpoint := attempts.started_at() or next(ready, None)) is None:
            return None
        endpoints[number] = endpoint
        busy.append(endpoint)
        try:
            return await attempts.attempt(endpoint)
        finally:
            busy.remove(endpoint)

    def delays_s() -> dict[int, float]:
        return {started: 0.0 if attempts.started_at() else min(candidates().values(), default=math.inf)}

    endpoints: dict[int, str] = {}
    hedge_delay_s = min(RENEWAL_HEDGE_DELAY_S, attempts.policy.timeout_s * RENEWAL_HEDGE_SHARE)
    race = Race(attempt, hedge_delay_s, on_overtaken=lambda number: pool.note_unavailable(endpoints[number]))
    return await race.run(delays_s)


async def hedge_lock_wait(attempts: RequestAttempts, choice: NodeChoice) -> NodeResponse | None:
    """Wait at one node, and also at another whenever the latest one fails or seems to be down."""
    pool = attempts.policy.pool
    used: set[str] = set()
    started = 0

    async def attempt(number: int) -> NodeResponse | None:
        nonlocal started
        started += 1
        if (endpoint := attempts.started_at() or await choice.responsive_endpoint(used)) is None:
            return None
        used.add(endpoint)

        def on_suspect() -> None:
            pool.note_unavailable(endpoint)
            weak_race.hurry(number)

        return await attempts.attempt(endpoint, on_suspect)

    def delays_s() -> dict[int, float]:
        return {started: 0.0 if attempts.started_at() else min(choice.delays_s(used).values(), default=math.inf)}

    race = Race(attempt, math.inf)
    weak_race = weakref.proxy(race)  # The race refers to attempt(), so a strong reference would form a cycle.
    return await race.run(delays_s)
