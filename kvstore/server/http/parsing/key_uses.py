"""For each kind of route, tells from a request's path, query and headers what it does with its keys.

These functions run only in a cluster that has a policy with a consistency setting.
"""

from collections.abc import Callable
from typing import Any

from aiohttp import hdrs

from kvstore.api.idempotency import request_ids
from kvstore.cluster.model.consistency_policies import ConsistencyPolicies
from kvstore.server.http.parsing.conditions import IDEMPOTENCY_KEY, KV_FENCE
from kvstore.server.http.parsing.parameters import QueryParams
from kvstore.server.http.parsing.policy_defaults import KeyUse
from kvstore.server.http.request_types import Headers

FindKeyUse = Callable[[Any, QueryParams, Headers, ConsistencyPolicies], KeyUse | None]
"""Takes the key in the path, if there is one. Returns None if the keys are in the body, which the handler reads."""


def of_get(key: bytes, params: QueryParams, headers: Headers, index: ConsistencyPolicies) -> KeyUse:
    return KeyUse((key,), needs_strong=KV_FENCE in headers)


def of_put_or_delete(key: bytes, params: QueryParams, headers: Headers, index: ConsistencyPolicies) -> KeyUse:
    needs_strong = params.keep_ttl or _is_conditional(headers) or has_callers_idempotency_key(params, headers)
    return KeyUse((), (key,), needs_strong=needs_strong)


def of_change(key: bytes, params: QueryParams, headers: Headers, index: ConsistencyPolicies) -> KeyUse:
    has_range = any(name in ("min", "max") for name, _ in params.integers)
    has_key = has_callers_idempotency_key(params, headers)
    return KeyUse((), (key,), (key,), has_range or has_key or _is_conditional(headers))


def of_patch(key: bytes, params: QueryParams, headers: Headers, index: ConsistencyPolicies) -> KeyUse:
    """A patch with a `w` above 1 is strong, so it does not wait in an outbox."""
    use = of_change(key, params, headers, index)
    return KeyUse((), (key,), () if params.writes_needed > 1 else (key,), use.needs_strong or params.return_document)


def of_atomic_operation(key: bytes, params: QueryParams, headers: Headers, index: ConsistencyPolicies) -> KeyUse:
    return KeyUse((), (key,), needs_strong=True)


def of_listing(_: None, params: QueryParams, headers: Headers, index: ConsistencyPolicies) -> KeyUse:
    return KeyUse(needs_strong=bool(params.snapshot), is_listing=True)


def of_prefix_delete(_: None, params: QueryParams, headers: Headers, index: ConsistencyPolicies) -> KeyUse:
    prefixes = index.prefixes_under(params.prefix.encode())
    return KeyUse(prefixes, prefixes, needs_strong=has_callers_idempotency_key(params, headers))


def of_transaction(_: None, params: QueryParams, headers: Headers, index: ConsistencyPolicies) -> KeyUse:
    """A transaction is always strong. Its handler applies the policies again once it knows the keys."""
    return KeyUse()


def in_body(_: None, params: QueryParams, headers: Headers, index: ConsistencyPolicies) -> None:
    return None


def has_callers_idempotency_key(params: QueryParams, headers: Headers) -> bool:
    """Return True for an idempotency key that no client library has generated. A library retries without its key."""
    key = headers.get(IDEMPOTENCY_KEY)
    if key is None or params.idempotency == "auto":
        return False
    key = key.strip('"')
    is_generated = key.startswith(request_ids.PREFIX) or request_ids.is_uuid7(key)
    return not (params.idempotency == request_ids.LOGGED and is_generated)


def _is_conditional(headers: Headers) -> bool:
    return hdrs.IF_MATCH in headers or hdrs.IF_NONE_MATCH in headers or KV_FENCE in headers
