"""Decides whether a request's first attempt may go out at once, without a task, a timer or a check of its node.

That saves much of the client's processor time. Such an attempt does not join a lock's queue, so it can go to the lock's
primary and be combined with other calls in one HTTP request.
"""

from typing import TYPE_CHECKING

from kvstore.api.operations import ATOMIC_PATHS
from kvstore.api.paths import KEYS, LOCKS, TXN
from kvstore.backends.cluster.pool.liveness_probe import QUIET_S
from kvstore.backends.cluster.retries.idempotency_keys import IdempotencyKeys
from kvstore.backends.cluster.retries.retry_policy import ATTEMPT_S_MIN, RetryPolicy
from kvstore.backends.cluster.transport.small_client import SLOW_S

if TYPE_CHECKING:
    from kvstore.backends.cluster.routing.route import Destination

TIMEOUT_S_MIN = 0.5
"""The shortest timeout for which an attempt may be sent without a timer."""
FIRST_PROBE_S = SLOW_S + QUIET_S
"""How long after its first attempt was sent a write starts to probe the node."""
LONG_ATTEMPT_S = 1.5
"""An attempt with this much time can set its timer as late as FIRST_PROBE_S, and still leave time for a retry."""
_SHORT_REQUESTS = (KEYS, *ATOMIC_PATHS, TXN, LOCKS)


def choose_target(
    policy: RetryPolicy, route: Destination | None, keys: IdempotencyKeys | None
) -> tuple[str, float] | None:
    """Return the endpoint and the deadline of the first attempt, or None if it cannot take the fast path."""
    request = policy.request
    pool = policy.pool
    if request.only is not None or policy.timeout_s < TIMEOUT_S_MIN:
        return None
    deadline_s = policy.attempt_deadline_s()
    if request.wait_s > 0:
        if pool.is_contended(request.path):
            return None
        route = pool.route_of(request, may_wait=False)
        deadline_s = pool.now_s() + policy.timeout_s - ATTEMPT_S_MIN
    endpoint = policy.append_endpoint or policy.outbox_endpoint or pool.first_endpoint(route, request.stays_near)
    if not _may_send_unchecked(policy, endpoint, keys) or policy.remaining_s() < TIMEOUT_S_MIN:
        return None
    return endpoint, deadline_s


def slow_after_s(policy: RetryPolicy, attempt_s: float) -> float:
    """Return how long a first attempt that may take `attempt_s` stays on the fast path.

    A write with an idempotency key is not hedged, so it has nothing to do before its first probe. Most transactions on
    a busy cluster take longer than SLOW_S, and each would otherwise need a task and two timers.
    """
    return FIRST_PROBE_S if policy.key and attempt_s >= LONG_ATTEMPT_S else SLOW_S


def may_pipeline(policy: RetryPolicy, endpoint: str) -> bool:
    request = policy.request
    pool = policy.pool
    is_known = pool.ids.supports_request_ids(endpoint)
    if not (is_known and request.path.startswith(_SHORT_REQUESTS) and pool.connections.uses_token(endpoint)):
        return False
    return not request.headers or "".join(request.headers.values()).isprintable()  # send() does not check them.


def _may_send_unchecked(policy: RetryPolicy, endpoint: str, keys: IdempotencyKeys | None) -> bool:
    pool = policy.pool
    if not may_pipeline(policy, endpoint) or endpoint in pool.stopping:
        return False
    if pool.follower is not None and not pool.follower.is_verified(endpoint):
        return False
    if policy.request.is_read:
        return True
    if pool.keyless.until_s and keys and keys.is_rejected_by(endpoint):
        return False
    if pool.liveness.responded_recently(endpoint):
        return True
    return len(pool.node_endpoints) == 1 and not (keys and keys.needs_clock(endpoint))
