"""Builds the HTTP request for one attempt. The timeout, the TTL and the lock wait shrink from attempt to attempt."""

import math
from functools import lru_cache
from urllib.parse import quote, urlencode, urlsplit

from kvstore.api.bodies.shared_calls import Call
from kvstore.api.idempotency import request_ids
from kvstore.api.limits import TTL_S_MIN
from kvstore.api.parsers.durations import duration_text
from kvstore.api.paths import BATCH, GENERATED_KEY_PREFIX, LISTING
from kvstore.backends.cluster.retries.retry_policy import RetryPolicy
from kvstore.backends.cluster.transport.messages import trace_headers
from kvstore.backends.cluster.transport.node_endpoints import address_of

MARGIN_SHARE = 0.1
"""The timeout sent to a node is shorter than the client's by this fraction, so that the response arrives in time."""
MARGIN_S_MAX = 0.5
"""The upper limit of the margin between the client's timeout and the timeout that is sent to a node."""
NODE_TIMEOUT_S_MAX = 60.0
"""The longest timeout that a node accepts."""
WAITED_S_MIN = 0.05
"""A shorter wait for a lock is reported as 0, so that a new request joins the end of the lock's queue."""


def build_call(policy: RetryPolicy, now_s: float, deadline_s: float) -> Call:
    """Return the HTTP request for an attempt that ends at `deadline_s`."""
    request = policy.request
    query = {**request.query}
    headers = {**request.headers, **trace_headers()}
    remaining_s = deadline_s - now_s
    if key := policy.key:
        query["idempotency"] = _kind_of_key(key)
        headers["Idempotency-Key"] = key
    # A retry at the end of a wait still has one, so that its error does not tell the caller to wait.
    wait_s = max(remaining_s - policy.timeout_s, min(request.wait_s, 0.001 if deadline_s >= policy.deadline_s else 0.0))
    if request.waiting_since_s is not None and wait_s > 0:
        # This header also keeps a request that waits for a lock out of shared requests.
        waited_s = now_s - request.waiting_since_s
        headers["KV-Waited"] = duration_text(waited_s if waited_s > WAITED_S_MIN else 0)
    if request.ttl_s is not None:  # All attempts with one idempotency key must have the same TTL.
        spent_s = 0 if key else int((now_s - policy.began_s) * 10) / 10
        query["ttl"] = duration_text(max(request.ttl_s - spent_s, min(request.ttl_s, TTL_S_MIN)))
    if request.is_timed:
        runs_once = key and request.path in (BATCH, LISTING)  # A retry would only wait for this attempt's result.
        limit_s = policy.node_timeout_s_max() if request.is_open_ended else policy.timeout_s
        left_s = policy.deadline_s - now_s if runs_once else remaining_s
        query["timeout"] = _node_timeout(int(min(left_s, limit_s) * 1000))
    target = f"{request.path}?{_query_text(tuple(query.items()))}" if query else request.path
    if request.change_id is not None:  # These parameters never repeat, so they stay out of the cache of queries.
        target += f"&change_id={request.change_id}"
        if (endpoint := policy.only_endpoint) is not None:
            address = quote(address_of(endpoint) or urlsplit(endpoint).netloc)
            target += f"&retry_after_ms={math.ceil((now_s - policy.began_s) * 1000)}&retry_at={address}"
    body = request.body
    if not isinstance(body, bytes):
        body = body(wait_s)
    return Call(request.method, target, headers, body)


@lru_cache(256)
def _query_text(parameters: tuple[tuple[str, str], ...]) -> str:
    return urlencode(parameters, quote_via=quote)


def _kind_of_key(key: str) -> str:
    """Return the value of the `idempotency` query parameter for this idempotency key."""
    if key.startswith(request_ids.PREFIX):
        return request_ids.LOGGED
    return "auto" if key.startswith(GENERATED_KEY_PREFIX) else "required"


@lru_cache(256)
def _node_timeout(remaining_ms: int) -> str:
    """Return the `timeout` query parameter, rounded to coarse steps because nodes cache parsed queries."""
    remaining_s = remaining_ms / 1000
    node_timeout_s = min(remaining_s - min(remaining_s * MARGIN_SHARE, MARGIN_S_MAX), NODE_TIMEOUT_S_MAX)
    step_s = 0.1 if node_timeout_s >= 1 else 0.01 if node_timeout_s >= 0.1 else 0.001
    return duration_text(max(int(node_timeout_s / step_s) * step_s, 0.001))
