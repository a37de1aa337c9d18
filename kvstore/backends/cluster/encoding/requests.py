"""Builds the HTTP requests for operations on single keys."""

import os
import re
from typing import Any
from urllib.parse import quote

from msgspec.structs import replace

from kvstore.api import paths
from kvstore.api.headers.rate_limits import RENEWAL
from kvstore.api.limits import DEFAULT_CONTENT_TYPE
from kvstore.api.operations import NEVER, OperationSpec, spec_of
from kvstore.api.parsers.durations import duration_text
from kvstore.api.paths import REGISTRATION
from kvstore.backends.arguments import integers_of, to_bytes, ttl_seconds
from kvstore.backends.cluster.node_request import UNDRAWN_KEY, Request
from kvstore.backends.store import CallOptions
from kvstore.errors import ConditionFailed
from kvstore.values import Fence, Get, TxnStep

JSON = {"Content-Type": "application/json"}
_NEEDS_NO_QUOTING = re.compile(r"[A-Za-z0-9_.~/-]*").fullmatch


def query_of(options: CallOptions, **extra: str | int | None) -> dict[str, str]:
    """Return the query parameters for the call options and for `extra`, leaving out those that are None."""
    if options.max_staleness_s is not None:
        extra["max-staleness"] = duration_text(options.max_staleness_s)
    has_versions = options.at_least is not None or options.newer_than is not None
    if not (extra or has_versions) and options.r is None and options.w is None:
        return {} if options.consistency is None else {"consistency": str(options.consistency)}
    parameters = {**extra, "consistency": options.consistency, "r": options.r, "w": options.w}
    parameters |= {"at-least": options.at_least, "newer-than": options.newer_than}
    return {name: str(value) for name, value in parameters.items() if value is not None}


def read_query_of(options: CallOptions, **extra: str | int | None) -> dict[str, str]:
    """Return the same as query_of(), for a request that only reads."""
    query = query_of(options, **extra)
    if options.ignores_policy_r and options.max_staleness_s is None:
        query.setdefault("r", "one" if options.consistency in ("weak", "eventual") else "quorum")
    return query


def request_of(step: TxnStep, options: CallOptions, *, may_repeat: bool = False) -> Request:
    """Build the request that reads or writes one key."""
    spec = spec_of(step)
    path = spec.path + (step.key if _NEEDS_NO_QUOTING(step.key) else quote(step.key, safe="/"))
    query = read_query_of(options) if options.ignores_policy_r and isinstance(step, Get) else query_of(options)
    headers = _condition_headers(step)
    if options.is_renewal:
        headers[RENEWAL] = "true"
    if options.is_registration:
        headers[REGISTRATION] = "true"
    body = b""
    if isinstance(step, Get):
        return Request(spec.method, path, query, headers, waits_for_rate_limit=options.waits_for_rate_limit)
    for name, value in specific_fields(spec, step).items():
        query[name.replace("_", "-")] = str(value).lower()
    if spec.has_value:
        fields: Any = step
        headers["Content-Type"] = spec.media_type or fields.content_type or DEFAULT_CONTENT_TYPE
        body = to_bytes(fields.value)
    # A write that is conditional on one version is safe to retry: once it is applied, that version never matches again.
    may_repeat = may_repeat or (isinstance(step.if_match, str) and step.if_match != "*")
    ttl_s = ttl_seconds(step)
    return Request(
        spec.method,
        path,
        query,
        headers,
        body,
        may_repeat,
        ttl_s=ttl_s,
        unknown_if=ConditionFailed,
        may_have_id=True,
        waits_for_rate_limit=options.waits_for_rate_limit,
    )


def with_idempotency_key(request: Request, options: CallOptions, *, generate: bool = True) -> Request:
    """Return the write request with the caller's idempotency key.

    If the caller gave no key and `generate` is set, use a random key, unless the write is explicitly weak or eventual.
    """
    if options.idempotency_key is not None:
        if paths.is_generated_key(options.idempotency_key):  # A node accepts such a key only at the strong level.
            request = replace(request, query={**request.query, "consistency": "strong"})
        return replace(request, idempotency_key=options.idempotency_key)
    if generate and options.consistency in (None, "strong"):
        return replace(request, idempotency_key=UNDRAWN_KEY, is_key_optional=True)
    return request


def with_change_id(request: Request, options: CallOptions) -> Request:
    """Give a weak increment or append a random id, unless the caller's idempotency key makes it strong."""
    if request.is_weak and options.idempotency_key is None:
        return replace(request, change_id=os.urandom(12).hex())
    return request


def fence_text(fence: Fence) -> str:
    """Format a fencing token as LOCK=NUMBER, the form used in the KV-Fence header and in batches."""
    return f"{quote(fence.lock, safe='')}={fence.fence}"


def _condition_headers(operation: TxnStep) -> dict[str, str]:
    """Return the HTTP headers for an operation's version condition and fencing token."""
    headers = {}
    if not isinstance(operation, Get):
        if isinstance(operation.if_match, str):
            headers["If-Match"] = operation.if_match if operation.if_match == "*" else f'"{operation.if_match}"'
        elif operation.if_match is None:
            headers["If-None-Match"] = "*"
    if isinstance(operation.fence, Fence):
        headers["KV-Fence"] = fence_text(operation.fence)
    return headers


def specific_fields(spec: OperationSpec[Any], step: TxnStep) -> dict[str, Any]:
    """Return the JSON fields that are specific to the type of an operation, such as the `by` of an increment."""
    fields: dict[str, Any] = integers_of(step, spec.integers) if spec.integers else {}
    if getattr(step, "keep_ttl", False):
        fields["keep_ttl"] = True
    if spec.required == "ttl" and ttl_seconds(step) is None:
        fields["ttl"] = NEVER
    return fields
