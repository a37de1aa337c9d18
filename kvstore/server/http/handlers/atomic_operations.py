"""Handles the atomic operations on one key: /v1/incr, /v1/append, /v1/touch and /v1/getset.

A PUT or DELETE also runs here if it keeps the TTL or needs an idempotency record. All of these writes use the strong
consistency level and go through transact(), which also runs transactions (txn.py).
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import chain
from math import inf
from time import monotonic
from typing import Any

from msgspec import Raw
from msgspec.structs import replace

from kvstore.api import validation
from kvstore.api.error_mapping import operation_error, outcome_verb, rfc3339
from kvstore.api.idempotency.fingerprints import Fingerprints
from kvstore.api.paths import value_fields
from kvstore.api.validation import invalid_parameter
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.operations import (
    AddAction,
    AppendAction,
    AtomicOperation,
    GetAction,
    OperationFailed,
    OperationResult,
    SetAction,
    TouchAction,
    fits_request_log,
)
from kvstore.cluster.model.requests import (
    Condition,
    Conflict,
    InvalidFence,
    NoDiskSpace,
    ReadOk,
    ReadRequest,
    ReplicasUnavailable,
    Unknown,
)
from kvstore.cluster.protocol.writes.retries import RETENTION_MS
from kvstore.cluster.transactions.outcomes import (
    NotYetSupported,
    TransactionOutcome,
    TransactionRequest,
    TxnCompleted,
    TxnKeyReused,
)
from kvstore.server.http.backend import await_outcome
from kvstore.server.http.idempotency import atomic_writes, keys
from kvstore.server.http.parsing.conditions import (
    NEVER,
    Preconditions,
    fence_from_headers,
    queue_ticket_from_headers,
    retry_condition,
    write_condition,
)
from kvstore.server.http.parsing.media_types import content_type_to_store, reject_content_encoding
from kvstore.server.http.pipeline import sessions
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.server.http.responses.failures import READ_BEFORE_RETRY, failure_problem
from kvstore.server.http.responses.problems import Problem
from kvstore.server.http.responses.receipts import format_receipt
from kvstore.server.http.responses.response import REPLAYED, Response, json_response
from kvstore.storage.ballot import version_text
from kvstore.storage.request_log import RequestId

JsonObject = dict[str, Any]
_OPERATION_NAMES = {SetAction: b"set", AddAction: b"add", AppendAction: b"append", TouchAction: b"touch"}
"""The name under which each atomic operation enters the checksum that identifies a retried request. Replicas store that
checksum, so do not change these names.
"""


async def incr(context: RequestContext) -> Response:
    """Handle POST /v1/incr/{key}, which adds to a counter."""
    if await context.read_body(context.service.value_bytes_max):
        raise invalid_parameter("body", "an increment takes no request body; give the amount in the query, as in ?by=5")
    return await write(context, validation.addition(context.params.by, context.params.min, context.params.max))


async def append(context: RequestContext) -> Response:
    """Handle POST /v1/append/{key}, which appends the request body to a value."""
    return await write(context, AppendAction(*await _read_value(context), context.service.value_bytes_max))


async def touch(context: RequestContext) -> Response:
    """Handle POST /v1/touch/{key}, which sets a new TTL on a value."""
    await context.read_body(0)
    return await write(context, TouchAction())


async def getset(context: RequestContext) -> Response:
    """Handle POST /v1/getset/{key}, which writes a value and returns the previous one."""
    return await write(context, SetAction(*await _read_value(context), context.params.keep_ttl, returns_old=True))


async def put(context: RequestContext) -> Response:
    """Return the recorded response to a retried PUT with an Idempotency-Key. kv.py handles the first attempt."""
    return await write(context, SetAction(*await _read_value(context), context.params.keep_ttl))


async def delete(context: RequestContext) -> Response:
    """Return the recorded response to a retried DELETE with an Idempotency-Key. kv.py handles the first attempt."""
    await context.read_body(0)
    return await write(context, SetAction(None))


async def _read_value(context: RequestContext) -> tuple[bytes, str]:
    """Read the request body, and return it with the content type to store."""
    if context.is_replay_only:  # a body above the node's limit is read only if there is a record to compare it with
        await atomic_writes.read(context, context.name)
    reject_content_encoding(context.request.headers)
    content_type = content_type_to_store(context.request.headers)
    return await context.read_body(context.value_bytes_max), content_type


async def write(context: RequestContext, action: SetAction | AddAction | AppendAction | TouchAction) -> Response:
    """Run an atomic operation on the key in the request's path, if the conditions in the request's headers hold."""
    key = context.name
    headers = context.request.headers
    params = context.params
    condition, preconditions = write_condition(headers, params.level)
    edit = AtomicOperation(
        action, condition, None, fence_from_headers(headers, params.level, is_read=False), params.ttl_ms
    )
    request_id = _request_id_of(context, action) if preconditions is None else None
    fingerprints = None if request_id else atomic_writes.fingerprints_of_write(context, key, edit, preconditions)
    if not ((fingerprints or request_id) and isinstance(action, SetAction)):
        validation.require_strong("change that depends on the value", params.level, "written")
    if preconditions is not None and not context.is_replay_only:
        condition = await _resolve_preconditions(context, preconditions)
    edit = replace(
        edit, condition=condition, queue_ticket=queue_ticket_from_headers(headers) or 0, request_id=request_id
    )
    try:
        (result,), completed = await transact(context, [(key, edit)], fingerprints)
    except Problem as error:
        if not (request_id and _is_getset(action) and context.has_idempotency_record and error.code == "too-large"):
            raise
        (result,), completed = await _getset_as_transaction(context, edit, request_id)
    fields = result_fields(key, edit, result)
    fields |= {
        "consistency": Level.STRONG,
        "acks": len(completed.replicas),
        "replicas": context.service.view.topology.n,
    }
    etag = "" if action == SetAction(None) else f'ETag: "{fields["version"]}"\r\n'
    return json_response(fields, headers=etag + success_headers(context, completed))


def _is_getset(action: object) -> bool:
    return isinstance(action, SetAction) and action.returns_old


def _request_id_of(
    context: RequestContext, action: SetAction | AddAction | AppendAction | TouchAction
) -> RequestId | None:
    """Return the client-generated id by which replicas detect a retry of this write.

    Return None if the write has no such id, or if its value is so large that it must run as a transaction.
    """
    if isinstance(action, SetAction) and action.returns_old:
        # A large value usually replaces a large one. Every attempt has the same body, so all choose the same path.
        is_small = fits_request_log(action.value, action.content_type)
        return keys.request_id_of(context, b"getset", action.value) if is_small else None
    operand = action.by.encode() if isinstance(action, AddAction) else getattr(action, "value", None)
    return keys.request_id_of(context, _OPERATION_NAMES[type(action)], operand)


async def _getset_as_transaction(
    context: RequestContext, edit: AtomicOperation, request_id: RequestId
) -> tuple[list[OperationResult], TxnCompleted]:
    """Run a getset as a transaction, because the previous value is too large for the key's log of recent requests.

    That log has recorded that the value did not fit, so every retry of the request also ends up here. The transaction's
    idempotency record ensures that only one attempt is applied, and stores the previous value separately from the key.
    """
    context.has_idempotency_record = False
    if context.service.wall_ms() - request_id.created_ms > RETENTION_MS:  # The log can outlive the idempotency record.
        raise failure_problem(Unknown(context.params.writes_needed, 0, (), None), "written")
    left_s = context.params.timeout_s - (monotonic() - context.started_s)
    edit = replace(edit, request_id=None)
    fingerprints = atomic_writes.fingerprints_of_write(context, context.name, edit, None)
    return await transact(context, [(context.name, edit)], fingerprints, timeout_s=left_s)


async def _resolve_preconditions(context: RequestContext, preconditions: Preconditions) -> Condition:
    """Read the key, and turn complex conditional headers into a condition on the key's current version.

    If the current version does not satisfy the headers, return a condition that always fails.
    """
    read = ReadRequest(context.name, Level.STRONG, context.service.view.topology.majority, context.params.timeout_s)
    found = await await_outcome(context.service.backend.begin_read, read)
    if not isinstance(found, ReadOk):
        raise failure_problem(ReplicasUnavailable(read.needed, 0, ()), "written")
    version = found.record.version if found.record is not None and found.record.value is not None else None
    return retry_condition(preconditions, Conflict(version, 0, ())) or NEVER


async def transact(
    context: RequestContext,
    edits: Sequence[tuple[bytes, AtomicOperation]],
    fingerprints: Fingerprints | None,
    locations: Sequence[JsonObject] = ({},),
    timeout_s: float = inf,
) -> tuple[list[OperationResult], TxnCompleted]:
    """Run operations as one transaction, or replay its recorded outcome. Raises Problem if it is not applied.

    Return the result of each operation, and the outcome of the transaction. `fingerprints` is None if the request needs
    no idempotency record. `locations` has, for each operation, the fields that identify that operation in an error
    response.
    """
    sessions.attach(context)
    is_optional = context.params.idempotency == "auto"
    keys.reject_weak_automatic_key(context)
    params = context.params = context.params.at_strong_level(context.service.view.topology.majority)
    idempotency_key = None if fingerprints is None else keys.idempotency_key_of(context, fingerprints)
    outcome: TransactionOutcome
    if context.is_replay_only:
        outcome = await atomic_writes.read(context, min(key for key, _ in edits))
    else:
        too_large, sizes, left_s = await context.service.budget.reserve_transaction(context, edits, idempotency_key)
        began_s = monotonic()
        recorded = await atomic_writes.read_if_likely_retry(context, edits) if idempotency_key else None
        request = TransactionRequest(
            edits,
            params.writes_needed,
            min(left_s, timeout_s) - (monotonic() - began_s),
            idempotency_key,
            rejection=too_large,
            stored_sizes=sizes,
        )
        context.traced_keys = chain((key for key, _ in edits), request.record_keys)
        outcome = recorded or await context.service.backend.transact(request)
    if isinstance(outcome, TxnKeyReused):
        assert fingerprints is not None
        outcome = atomic_writes.replay(context, outcome, fingerprints, len(edits))
    match outcome:
        case TxnCompleted(txn_result, replicas, is_replay):
            # List no more replicas than were required, so that every replay gets the same receipt.
            completed = TxnCompleted(txn_result, replicas[: params.writes_needed], is_replay)
            context.has_idempotency_record = True
        case NotYetSupported(members):
            reason = f"an older release is running on {', '.join(members)}"
            detail = f"Not supported yet: {reason}. Nothing was written. Upgrade all nodes first."
            raise (
                invalid_parameter("idempotency", f"{reason}; retry without an Idempotency-Key")
                if is_optional
                else Problem("not-yet-supported", detail)
            )
        case NoDiskSpace() if is_optional and request.only_deletes:
            raise invalid_parameter(
                "idempotency",
                "the disk is too full for an idempotency record; retry the delete without an Idempotency-Key",
            )
        case failure:
            verb = outcome_verb(edit for _, edit in edits) if isinstance(failure, InvalidFence) else "written"
            problem = failure_problem(
                failure,
                verb,
                unknown_advice=keys.RETRY_WITH_SAME_KEY if idempotency_key else READ_BEFORE_RETRY,
            )
            problem.receipt_header = _receipt(context, getattr(failure, "replicas", ()))
            raise problem
    if isinstance(txn_result, OperationFailed):
        raise _failure_of_operation(context, edits, txn_result, completed, locations[txn_result.index])
    if context.session is not None:
        for (key, _), result in zip(edits, txn_result.results, strict=True):
            context.session.record(key, result.version)
    return txn_result.results, completed


def _failure_of_operation(
    context: RequestContext,
    edits: atomic_writes.Edits,
    failed: OperationFailed,
    completed: TxnCompleted,
    location: JsonObject,
) -> Problem:
    """Build the error response for a transaction in which one comparison or operation failed."""
    reason = failed.reason
    problem = Problem.from_error(
        operation_error(edits[failed.index][1], reason, outcome_verb(edit for _, edit in edits))
    )
    problem.receipt_header = _receipt(context, completed.replicas)
    problem.headers = REPLAYED * completed.is_replay
    if isinstance(reason, Conflict) and reason.queue_ticket:
        location = location | {"turn": reason.queue_ticket}
        context.has_waited = True
    problem.fields = {**problem.fields, **location}
    return problem


def success_headers(context: RequestContext, completed: TxnCompleted) -> str:
    """Return the header lines of the response to a transaction that was applied."""
    return f"KV-Receipt: {_receipt(context, completed.replicas)}\r\n{REPLAYED * completed.is_replay}"


def _receipt(context: RequestContext, replicas: Sequence[str]) -> str:
    return format_receipt(context.service.view, Level.STRONG, context.params.writes_needed, len(replicas), replicas)


def result_fields(key: bytes, edit: AtomicOperation, result: OperationResult) -> JsonObject:
    """Return the JSON fields that describe the result of one operation.

    The expiry is an absolute time, so that a replayed response is identical to the first one and still correct.
    """
    fields: JsonObject = {"key": key.decode(), "version": version_text(result.version)}
    found: JsonObject | None = None
    if (record := result.returned_value) is not None:
        found = {"version": version_text(record.version), "content_type": record.content_type}
        found |= value_fields(record.value or b"") | _expiry_field(record.expires_at_ms)
    match edit.action:
        case GetAction():
            return fields | (found or {"version": None})
        case SetAction(returns_old=True):
            fields["old"] = found
        case AddAction() if found is not None:
            fields["value"] = Raw(found["value"])
        case AppendAction():
            fields["size"] = result.size
    return fields | _expiry_field(result.expires_at_ms)


def _expiry_field(at_ms: int) -> JsonObject:
    return {"expires_at": rfc3339(at_ms)} if at_ms else {}
