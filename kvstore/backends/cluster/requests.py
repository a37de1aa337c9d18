"""From operations on keys to what a node takes."""

from __future__ import annotations

import os
import re
from base64 import b64encode
from collections.abc import Callable, Sequence
from typing import Any
from urllib.parse import quote

import msgspec
import orjson
from msgspec.structs import replace

from kvstore.api import paths
from kvstore.api.durations import duration_text
from kvstore.api.limits import DEFAULT_CONTENT_TYPE
from kvstore.api.paths import value_members
from kvstore.backends.arguments import bytes_of
from kvstore.backends.cluster.nodes import Request
from kvstore.backends.store import CallOptions
from kvstore.errors import ConditionFailed
from kvstore.values import Append, Compare, Delete, Fence, Get, GetSet, Incr, Put, Step, Touch

JSON = {"Content-Type": "application/json"}
_CONTROL_BYTES = bytes(set(range(32)) - set(b"\b\t\n\f\r"))
"""JSON writes each of these as six bytes."""
_SHORT_VALUE_BYTES = 1_024
_OLDER_BODY_BYTES_MAX = 16 << 20
"""The largest batch body that older nodes accept."""
_NEEDS_NO_QUOTING = re.compile(r"[A-Za-z0-9_.~/-]*").fullmatch
_WITH_VALUE = (Put, Append, GetSet)
_ROUTES = {
    Get: ("GET", paths.KEYS),
    Put: ("PUT", paths.KEYS),
    Delete: ("DELETE", paths.KEYS),
    Incr: ("POST", paths.INCR),
    Append: ("POST", paths.APPEND),
    Touch: ("POST", paths.TOUCH),
    GetSet: ("POST", paths.GETSET),
}


def query_of(terms: CallOptions, **more: str | int | None) -> dict[str, str]:
    """The parameters that were chosen."""
    has_versions = terms.at_least is not None or terms.newer_than is not None
    if not (more or has_versions) and terms.r is None and terms.w is None:
        return {} if terms.consistency is None else {"consistency": str(terms.consistency)}
    told = {**more, "consistency": terms.consistency, "r": terms.r, "w": terms.w}
    told |= {"at-least": terms.at_least, "newer-than": terms.newer_than}
    return {name: str(value) for name, value in told.items() if value is not None}


def request_of(step: Step, terms: CallOptions, *, may_repeat: bool = False) -> Request:
    """What reads or writes one key."""
    method, before = _ROUTES[type(step)]
    path = before + (step.key if _NEEDS_NO_QUOTING(step.key) else quote(step.key, safe="/"))
    query = query_of(terms)
    headers = _conditions(step)
    body = b""
    if isinstance(step, Get):
        return Request(method, path, query, headers)
    for name, value in _particulars(step).items():
        query[name.replace("_", "-")] = str(value).lower()
    if isinstance(step, _WITH_VALUE):
        headers["Content-Type"], body = step.content_type or DEFAULT_CONTENT_TYPE, bytes_of(step.value)
    # Over one version it is made once at most, however often it is sent: that version is gone for good then.
    may_repeat = may_repeat or (isinstance(step.if_match, str) and step.if_match != "*")
    ttl_s = None if isinstance(step, Delete) else step.ttl
    return Request(
        method, path, query, headers, body, may_repeat, ttl_s=ttl_s, unknown_if=ConditionFailed, may_have_id=True
    )


def transaction_of(compare: Sequence[Compare], steps: Sequence[Step], terms: CallOptions) -> Request:
    """Build the request for a transaction. One that only reads may be repeated. Raises TooLarge."""
    from kvstore.api.size_limits import check_sent  # noqa: PLC0415 - it loads parts of the node, which `kvstore get` avoids

    values = (getattr(part, "value", None) for part in (*compare, *steps))
    check_sent(sum(len(bytes_of(value)) for value in values if value is not None))
    said = {"compare": [*map(_comparison_json, compare)], "operations": [*map(operation_json, steps)]}
    only_reads = all(isinstance(step, Get) for step in steps)
    lowest_key = min([part.key for part in (*compare, *steps)], default="").encode()
    body = msgspec.json.encode(said)
    return Request("POST", paths.TXN, query_of(terms), JSON, body, only_reads, lowest_key=lowest_key)


def keyed(request: Request, terms: CallOptions, *, by_itself: bool = True) -> Request:
    """The write with the caller's idempotency key. by_itself: else with a random one, if it may be strong."""
    if terms.idempotency_key is not None:
        return replace(request, idempotency_key=terms.idempotency_key)
    if by_itself and terms.consistency in (None, "strong"):
        return replace(request, idempotency_key=paths.RANDOM_KEY + os.urandom(16).hex(), is_key_optional=True)
    return request


def fence_text(fence: Fence) -> str:
    """As the header KV-Fence and a batch have it."""
    return f"{quote(fence.lock, safe='')}={fence.fence}"


def _conditions(operation: Step) -> dict[str, str]:
    """What it depends on, as headers."""
    headers = {}
    if not isinstance(operation, Get):
        if isinstance(operation.if_match, str):
            headers["If-Match"] = operation.if_match if operation.if_match == "*" else f'"{operation.if_match}"'
        elif operation.if_match is None:
            headers["If-None-Match"] = "*"
    if isinstance(operation.fence, Fence):
        headers["KV-Fence"] = fence_text(operation.fence)
    return headers


def batch_body(operations: Sequence[Step]) -> bytes:
    """Encode a batch. A node fingerprints the body, so it is the same as an older client's wherever that one fits."""
    body = orjson.dumps({"operations": [*map(operation_json, operations)]})
    if b'"value_base64"' not in body:
        return body
    if len(body) > _OLDER_BODY_BYTES_MAX:  # the older encoding is never shorter
        return body
    older = orjson.dumps({"operations": [operation_json(one, value_members) for one in operations]})
    return older if len(older) <= _OLDER_BODY_BYTES_MAX else body


def operation_json(operation: Step, encode: Callable[[bytes], dict[str, str]] | None = None) -> dict[str, Any]:
    """An operation as batches and transactions have it."""
    told: dict[str, Any] = {"op": type(operation).__name__.lower(), "key": operation.key, **_particulars(operation)}
    if not isinstance(operation, (Get, Delete)) and operation.ttl is not None:
        told["ttl"] = duration_text(operation.ttl)
    if isinstance(operation, _WITH_VALUE):
        told |= (encode or _shortest_members)(bytes_of(operation.value))
        if operation.content_type is not None:
            told["content_type"] = operation.content_type
    if not isinstance(operation, Get):
        if isinstance(operation.if_match, str):
            told["if_match"] = operation.if_match
        elif operation.if_match is None:
            told["create"] = True
    if isinstance(operation.fence, Fence):
        told["fence"] = fence_text(operation.fence)
    return told


def _shortest_members(value: bytes) -> dict[str, str]:
    """Encode a value for JSON. Text with many control characters, such as zero bytes, is shorter in base64."""
    if len(value) > _SHORT_VALUE_BYTES and _escape_bytes(value) > len(value) // 3:
        return {"value_base64": b64encode(value).decode()}
    return value_members(value)


def _escape_bytes(value: bytes) -> int:
    """Return the bytes that JSON adds for the control characters in this value, if it is text."""
    return 5 * (len(value) - len(value.translate(None, _CONTROL_BYTES)))


def _particulars(step: Step) -> dict[str, int | str]:
    """What only some kinds have, by its name in JSON."""
    if isinstance(step, (Put, GetSet)):
        return {"keep_ttl": True} if step.keep_ttl else {}
    if isinstance(step, Incr):
        numbers = {"by": step.by, "min": step.min, "max": step.max}
        return {name: number for name, number in numbers.items() if number is not None}
    return {"ttl": "never"} if isinstance(step, Touch) and step.ttl is None else {}


def _comparison_json(comparison: Compare) -> dict[str, Any]:
    if comparison.value is not None:
        return {"key": comparison.key, **_shortest_members(bytes_of(comparison.value))}
    return {
        "key": comparison.key,
        **({"exists": True} if comparison.version == "*" else {"version": comparison.version}),
    }
