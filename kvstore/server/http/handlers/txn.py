"""Handles POST /v1/txn, which compares, reads and changes several keys atomically.

This module parses and authorises the request. The transaction protocol is in cluster/transactions/.
"""

from __future__ import annotations

from msgspec import UNSET

from kvstore.api import validation
from kvstore.api.limits import BATCH_BODY_BYTES_MAX, DEFAULT_CONTENT_TYPE, VALUE_BYTES_CEILING
from kvstore.api.operation_json import TxnBody, TxnComparison, TxnOperation
from kvstore.api.size_limits import bytes_sent, check_sent
from kvstore.api.validation import invalid_parameter
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.operations import AddAction, AppendAction, AtomicOperation, GetAction, SetAction, TouchAction
from kvstore.cluster.model.requests import ALWAYS
from kvstore.cluster.transactions.outcomes import TxnCompleted
from kvstore.errors import KvstoreError
from kvstore.server.auth.permissions import Permission
from kvstore.server.http.handlers.atomic_operations import (
    JsonObject,
    result_fields,
    results_of,
    success_headers,
    transact,
)
from kvstore.server.http.handlers.operation_fields import parse_condition, parse_fence_field, parse_value, reject_fields
from kvstore.server.http.idempotency import atomic_writes
from kvstore.server.http.idempotency.atomic_writes import Edits
from kvstore.server.http.idempotency.replays import Replay
from kvstore.server.http.parsing.conditions import IF_ABSENT, IF_EXISTS, parse_if_match, reject_conditions
from kvstore.server.http.parsing.json_bodies import decode_strictly
from kvstore.server.http.parsing.parameters import parse_ttl
from kvstore.server.http.pipeline import sessions
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.server.http.responses.problems import Problem
from kvstore.server.http.responses.response import Response, json_response

_VALUE_FIELDS = ("value", "value_base64", "content_type", "ttl")
_ALLOWED_FIELDS = {
    "get": (),
    "delete": (),
    "put": (*_VALUE_FIELDS, "keep_ttl"),
    "getset": (*_VALUE_FIELDS, "keep_ttl"),
    "append": _VALUE_FIELDS,
    "touch": ("ttl",),
    "incr": ("by", "min", "max", "ttl"),
}
"""The optional JSON fields of each type of operation, besides `if_match`, `create` and `fence`."""
_FORBIDDEN_FIELDS = {
    op: tuple(sorted(set().union(*_ALLOWED_FIELDS.values()) - set(own))) for op, own in _ALLOWED_FIELDS.items()
}


def _parse_comparison(comparison: TxnComparison, value_bytes_max: int) -> AtomicOperation:
    if [comparison.version, comparison.exists, comparison.value, comparison.value_base64].count(UNSET) != 3:
        raise invalid_parameter(
            "compare", "a comparison must have exactly one of version, exists, value and value_base64"
        )
    if comparison.exists is not UNSET or comparison.version is None:
        return AtomicOperation(None, IF_EXISTS if comparison.exists is True else IF_ABSENT)
    if comparison.version is UNSET:
        return AtomicOperation(None, ALWAYS, parse_value(comparison.value, comparison.value_base64, value_bytes_max))
    try:
        return AtomicOperation(None, parse_if_match(comparison.version))
    except ValueError as error:
        raise invalid_parameter("version", f"{error}; send the version that a read returned") from None


def _parse_operation(operation: TxnOperation, value_bytes_max: int) -> AtomicOperation:
    reject_fields(operation, _FORBIDDEN_FIELDS[operation.op])
    ttl_ms = 0 if operation.ttl is UNSET else parse_ttl(operation.ttl, may_be_never=operation.op == "touch")
    action = _parse_action(operation, value_bytes_max)
    return AtomicOperation(action, parse_condition(operation), None, parse_fence_field(operation, Level.STRONG), ttl_ms)


def _parse_action(
    operation: TxnOperation, value_bytes_max: int
) -> GetAction | SetAction | AddAction | AppendAction | TouchAction:
    match operation.op:
        case "get":
            return GetAction()
        case "delete":
            return SetAction(None)
        case "touch" if operation.ttl is UNSET:
            raise invalid_parameter(
                "ttl", "a touch operation requires a ttl, either a duration such as 30s or the word never"
            )
        case "touch":
            return TouchAction()
        case "incr":
            least, most = (None if limit is UNSET else limit for limit in (operation.min, operation.max))
            return validation.addition(1 if operation.by is UNSET else operation.by, least, most)
    value = parse_value(operation.value, operation.value_base64, value_bytes_max)
    content_type = validation.content_type(operation.content_type or DEFAULT_CONTENT_TYPE)
    if operation.op == "append":
        return AppendAction(value, content_type, value_bytes_max)
    return SetAction(value, content_type, operation.keep_ttl is True, returns_old=operation.op == "getset")


async def post_txn(context: RequestContext) -> Response:
    """Run a transaction, and respond with one result for each operation. Comparisons have no result."""
    validation.require_strong("transaction", context.params.level, "written")
    edits, locations = await _parse_request(context, context.service.value_bytes_max)
    completed = await transact(context, edits, atomic_writes.fingerprints_of_transaction(context, edits))
    return _response(context, edits, locations, completed)


async def look_up_txn(context: RequestContext) -> Replay:
    """Find the stored response to a transaction. Its values may be as large as any node allows."""
    edits, locations = await _parse_request(context, VALUE_BYTES_CEILING)
    fingerprints = atomic_writes.fingerprints_of_transaction(context, edits)
    sessions.attach(context)
    found = await atomic_writes.read(context, min(key for key, _ in edits))
    return lambda: _response(context, edits, locations, atomic_writes.replay(context, found, fingerprints, len(edits)))


def _response(context: RequestContext, edits: Edits, locations: list[JsonObject], completed: TxnCompleted) -> Response:
    results = results_of(context, edits, completed, locations)
    reported = [
        result_fields(*pair, result) for pair, result in zip(edits, results, strict=True) if pair[1].action is not None
    ]
    return json_response({"results": reported}, headers=success_headers(context, completed))


async def _parse_request(context: RequestContext, value_bytes_max: int) -> tuple[Edits, list[JsonObject]]:
    """Validate and authorise a transaction. Return its comparisons and operations, each with its index for errors.

    The decoded JSON is not kept after this function returns, because it holds a second copy of all values.
    """
    reject_conditions(context.request.headers)
    txn = decode_strictly(await context.read_body(BATCH_BODY_BYTES_MAX), TxnBody)
    elements: list[TxnComparison | TxnOperation] = [*txn.compare, *txn.operations]
    validation.operations(len(elements))
    locations: list[JsonObject] = [
        {"compare": position, "key": element.key} for position, element in enumerate(txn.compare)
    ]
    locations += [{"operation": position, "key": element.key} for position, element in enumerate(txn.operations)]
    edits = [_parse_element(element, at, value_bytes_max) for element, at in zip(elements, locations, strict=True)]
    validation.transaction(edits)
    check_sent(bytes_sent(edit for _, edit in edits))
    names = ["compare"] * len(txn.compare) + [operation.op for operation in txn.operations]
    context.audit_entries = [
        {"method": name.upper(), "right": _required_permissions(name)[0], "key": element.key}
        for name, element in zip(names, elements, strict=True)
    ]
    if (access := context.service.access) is not None:
        for name, (key, edit) in zip(names, edits, strict=True):
            for right in _required_permissions(name):
                access.require(context.caller, right, key, edit.fence)
    return edits, locations


def _parse_element(
    element: TxnComparison | TxnOperation, location: JsonObject, value_bytes_max: int
) -> tuple[bytes, AtomicOperation]:
    """Parse one comparison or operation of a transaction, and return its key and its internal form.

    Raises a Problem that includes `location`, the element's position in the request.
    """
    try:
        key = validation.key(element.key.encode())
        if isinstance(element, TxnComparison):
            return key, _parse_comparison(element, value_bytes_max)
        return key, _parse_operation(element, value_bytes_max)
    except KvstoreError as error:
        raise Problem(error.code, error.detail, **error.fields, **location) from None


def _required_permissions(op: str) -> tuple[Permission, ...]:
    if op in ("compare", "get"):
        return (Permission.READ,)
    return (Permission.WRITE, Permission.READ) if op in ("incr", "getset") else (Permission.WRITE,)
