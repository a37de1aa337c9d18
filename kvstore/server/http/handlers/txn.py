"""POST /v1/txn: compare some keys, then read and change some, all or nothing. How: cluster/transactions/."""

from __future__ import annotations

from msgspec import UNSET

from kvstore.api import validation
from kvstore.api.limits import BATCH_BODY_BYTES_MAX, DEFAULT_CONTENT_TYPE
from kvstore.api.operation_json import TxnBody, TxnComparison, TxnOperation
from kvstore.api.size_limits import bytes_sent, check_sent
from kvstore.api.validation import bad
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.operations import AddAction, AppendAction, AtomicOperation, GetAction, SetAction, TouchAction
from kvstore.cluster.model.requests import ALWAYS
from kvstore.errors import KvstoreError
from kvstore.server.auth.rights import Right
from kvstore.server.http.handlers.atomic_operations import Members, header_lines, members_of, transact
from kvstore.server.http.handlers.batch import condition_in, fence_in, refuse_fields, value_in
from kvstore.server.http.idempotency import atomic_writes
from kvstore.server.http.parsing.bodies import decode_strictly
from kvstore.server.http.parsing.conditions import IF_ABSENT, IF_EXISTS, parse_if_match, reject_conditions
from kvstore.server.http.parsing.parameters import parse_ttl
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.server.http.responses.response import Problem, Response, json_response

_VALUE = ("value", "value_base64", "content_type", "ttl")
_FIELDS = {
    "get": (),
    "delete": (),
    "put": (*_VALUE, "keep_ttl"),
    "getset": (*_VALUE, "keep_ttl"),
    "append": _VALUE,
    "touch": ("ttl",),
    "incr": ("by", "min", "max", "ttl"),
}
"""Of each operation, beside its conditions."""
_NOT_FOR = {op: tuple(sorted(set().union(*_FIELDS.values()) - set(own))) for op, own in _FIELDS.items()}


def _parse_comparison(comparison: TxnComparison, value_bytes_max: int) -> AtomicOperation:
    if [comparison.version, comparison.exists, comparison.value, comparison.value_base64].count(UNSET) != 3:
        raise bad("compare", "each has one of version, exists, value and value_base64")
    if comparison.exists is not UNSET or comparison.version is None:
        return AtomicOperation(None, IF_EXISTS if comparison.exists is True else IF_ABSENT)
    if comparison.version is UNSET:
        return AtomicOperation(None, ALWAYS, value_in(comparison.value, comparison.value_base64, value_bytes_max))
    try:
        return AtomicOperation(None, parse_if_match(comparison.version))
    except ValueError as wrong:
        raise bad("version", f"{wrong}; send the one that was read") from None


def _parse_operation(operation: TxnOperation, value_bytes_max: int) -> AtomicOperation:
    refuse_fields(operation, _NOT_FOR[operation.op])
    ttl_ms = 0 if operation.ttl is UNSET else parse_ttl(operation.ttl, may_be_never=operation.op == "touch")
    action = _parse_action(operation, value_bytes_max)
    return AtomicOperation(action, condition_in(operation), None, fence_in(operation, Level.STRONG), ttl_ms)


def _parse_action(
    operation: TxnOperation, value_bytes_max: int
) -> GetAction | SetAction | AddAction | AppendAction | TouchAction:
    match operation.op:
        case "get":
            return GetAction()
        case "delete":
            return SetAction(None)
        case "touch" if operation.ttl is UNSET:
            raise bad("ttl", "a touch needs it: a time, or never")
        case "touch":
            return TouchAction()
        case "incr":
            least, most = (None if limit is UNSET else limit for limit in (operation.min, operation.max))
            return validation.addition(1 if operation.by is UNSET else operation.by, least, most)
    value = value_in(operation.value, operation.value_base64, value_bytes_max)
    content_type = validation.content_type(operation.content_type or DEFAULT_CONTENT_TYPE)
    if operation.op == "append":
        return AppendAction(value, content_type, value_bytes_max)
    return SetAction(value, content_type, operation.keep_ttl is True, returns_old=operation.op == "getset")


async def post_txn(visit: RequestContext) -> Response:
    """POST."""
    validation.require_strong("transaction", visit.params.level, "written")
    reject_conditions(visit.request.headers)
    edits, places = _parse(visit, await visit.read_body(BATCH_BODY_BYTES_MAX))
    results, ended = await transact(visit, edits, atomic_writes.fingerprints_of_transaction(visit, edits), places)
    told = [members_of(*one, result) for one, result in zip(edits, results, strict=True) if one[1].action is not None]
    return json_response({"results": told}, headers=header_lines(visit, ended))


def _parse(visit: RequestContext, body: bytes) -> tuple[list[tuple[bytes, AtomicOperation]], list[Members]]:
    """Return the checked edits and the position of each. Nothing keeps the parsed body, which has the values again."""
    said = decode_strictly(body, TxnBody)
    written: list[TxnComparison | TxnOperation] = [*said.compare, *said.operations]
    validation.operations(len(written))
    places: list[Members] = [{"compare": place, "key": one.key} for place, one in enumerate(said.compare)]
    places += [{"operation": place, "key": one.key} for place, one in enumerate(said.operations)]
    edits = [_edit(visit, one, place) for one, place in zip(written, places, strict=True)]
    validation.transaction(edits)
    check_sent(bytes_sent(edit for _, edit in edits))
    names = ["compare"] * len(said.compare) + [operation.op for operation in said.operations]
    visit.audit_entries = [
        {"method": name.upper(), "right": _rights(name)[0], "key": one.key}
        for name, one in zip(names, written, strict=True)
    ]
    if (access := visit.service.access) is not None:
        for name, (key, edit) in zip(names, edits, strict=True):
            for right in _rights(name):
                access.require(visit.caller, right, key, edit.fence)
    return edits, places


def _edit(
    visit: RequestContext, written: TxnComparison | TxnOperation, place: Members
) -> tuple[bytes, AtomicOperation]:
    try:
        key = validation.key(written.key.encode())
        if isinstance(written, TxnComparison):
            return key, _parse_comparison(written, visit.value_bytes_max)
        return key, _parse_operation(written, visit.value_bytes_max)
    except KvstoreError as refusal:
        raise Problem(refusal.code, refusal.detail, **refusal.fields, **place) from None


def _rights(op: str) -> tuple[Right, ...]:
    if op in ("compare", "get"):
        return (Right.READ,)
    return (Right.WRITE, Right.READ) if op in ("incr", "getset") else (Right.WRITE,)
