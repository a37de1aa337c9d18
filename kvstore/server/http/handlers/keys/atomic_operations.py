"""Handles the atomic operations on one key, such as POST /v1/incr/{key}. kvstore/api/operations.py lists them.

A PUT or DELETE also runs here if it keeps the TTL or needs an idempotency record. All of these writes use the strong
consistency level and go through transact(), which also runs transactions (txn.py).
"""

from collections.abc import Sequence
from itertools import chain
from math import inf
from time import monotonic
from typing import Any, assert_never
from zlib import crc32

from msgspec import Raw
from msgspec.structs import replace

from kvstore.api.failures.error_mapping import operation_error, outcome_verb, rfc3339
from kvstore.api.idempotency.fingerprints import atomic_write_fingerprint
from kvstore.api.idempotency.request_ids import REQUEST_ID_NAMES, from_uuid7
from kvstore.api.limits import VALUE_BYTES_CEILING
from kvstore.api.operations import Operands, OperationSpec, fingerprint_fields, spec_of_action
from kvstore.api.paths import value_fields
from kvstore.api.rules import validation
from kvstore.api.rules.validation import invalid_parameter
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.operations import (
    Action,
    AddAction,
    AppendAction,
    AtomicOperation,
    InvalidValue,
    OperationFailed,
    OperationResult,
    SetAction,
    fits_request_log,
)
from kvstore.cluster.model.requests import (
    Condition,
    Conflict,
    InvalidFence,
    NoDiskSpace,
    ReadOk,
    ReplicasUnavailable,
)
from kvstore.cluster.transactions.outcomes import TransactionRequest, TxnCompleted, TxnKeyReused
from kvstore.server.http.handlers.copies import reject_copy_if_promoted
from kvstore.server.http.idempotency import atomic_writes, erased_values, key_age, keys, record_pointers, uuids
from kvstore.server.http.idempotency.atomic_writes import Edits
from kvstore.server.http.idempotency.replays import Replay
from kvstore.server.http.parsing.conditions import (
    NEVER,
    Preconditions,
    fence_from_headers,
    queue_ticket_from_headers,
    retry_condition,
    write_condition,
)
from kvstore.server.http.parsing.media_types import content_type_to_store
from kvstore.server.http.pipeline import sessions
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.server.http.pipeline.service import HttpService
from kvstore.server.http.responses.failures import (
    RETRY_WITH_SAME_KEY,
    RETRY_WITHOUT_KEY,
    failure_problem,
)
from kvstore.server.http.responses.problems import Problem
from kvstore.server.http.responses.receipts import format_receipt
from kvstore.server.http.responses.response import REPLAYED, Response, json_response
from kvstore.storage.ballot import version_text
from kvstore.storage.request_log import RequestId

JsonObject = dict[str, Any]


async def parse_action(spec: OperationSpec[Any], context: RequestContext) -> Action:
    """Read the request body, and build the operation's action. Invalid headers are rejected before the body is read."""
    content_type = content_type_to_store(context.request.headers) if spec.has_value else ""
    body = await context.read_body(context.service.value_bytes_max if spec.has_value or spec.integers else 0)
    if body and spec.integers and not spec.has_value:
        advice = f"give the amount in the query, as in ?{next(iter(spec.integers))}=5"
        raise invalid_parameter("body", f"{spec.noun} takes no request body; {advice}")
    params, limit = context.params, context.service.value_bytes_max
    return validation.action(spec, Operands(body, content_type, params.keep_ttl, dict(params.integers), limit))


async def serve(spec: OperationSpec[Any], context: RequestContext) -> Response:
    """Handle a request to the route of an atomic operation."""
    action = await parse_action(spec, context)
    await reject_copy_if_promoted(context)
    return await write(context, action)


async def look_up(spec: OperationSpec[Any], context: RequestContext) -> Replay:
    """Find the stored response to an atomic operation, a PUT or a DELETE."""
    found = None
    if spec.has_value:  # A body above this node's limit is read only if there is a record to compare it with.
        found = await atomic_writes.read(context, context.name)
        await context.read_body(VALUE_BYTES_CEILING)  # The context keeps the body for parse_action().
    edit, preconditions = edit_of(context, await parse_action(spec, context))
    fingerprint = atomic_writes.fingerprint_of(context, [(context.name, edit)], preconditions)
    queue_ticket_from_headers(context.request.headers)  # An invalid request gets no replay.
    sessions.attach(context)
    record = found or await atomic_writes.read(context, context.name)

    async def replay() -> Response:
        completed = await atomic_writes.replay(context, record, fingerprint, [(context.name, edit)])
        return await _response(context, edit, completed)

    return replay


async def write(context: RequestContext, action: Action) -> Response:
    """Run an atomic operation on the key in the request's path, if the conditions in the request's headers hold."""
    key = context.name
    edit, preconditions = edit_of(context, action)
    level = context.params.level
    request_id = await _request_id_of(context, edit, preconditions)
    fingerprint = None if request_id else atomic_writes.fingerprint_of(context, [(key, edit)], preconditions)
    if not ((fingerprint or request_id) and isinstance(action, SetAction | AddAction | AppendAction)):
        validation.require_strong("change that depends on the value", level, "written")
    if preconditions is not None:
        await sessions.follow_changes(context, [key])
        edit = replace(edit, condition=await _resolve_preconditions(context, preconditions))
    edit = replace(edit, queue_ticket=queue_ticket_from_headers(context.request.headers) or 0, request_id=request_id)
    completed = await transact(context, [(key, edit)], fingerprint)
    if request_id and _needs_transaction(edit, completed.result):
        completed = await _getset_as_transaction(context, edit)
    return await _response(context, edit, completed)


def edit_of(context: RequestContext, action: Action) -> tuple[AtomicOperation, Preconditions | None]:
    """Combine an action with the request's headers. Also return the conditions that the cluster cannot check."""
    headers, params = context.request.headers, context.params
    condition, preconditions = write_condition(headers, params.level)
    fence = fence_from_headers(headers, params.level, is_read=False)
    return AtomicOperation(action, condition, None, fence, params.ttl_ms), preconditions


async def _response(context: RequestContext, edit: AtomicOperation, completed: TxnCompleted) -> Response:
    assert edit.action is not None
    (result,) = await results_of(context, [(context.name, edit)], completed)
    headers = success_headers(context, completed)
    return success_response(context, edit.action, result, Level.STRONG, len(completed.replicas), headers)


def success_response(
    context: RequestContext, action: Action, result: OperationResult, level: Level, acks: int, headers: str
) -> Response:
    fields = result_fields(context.name, action, result)
    fields |= {"consistency": level, "acks": acks, "replicas": context.service.view.topology.n}
    is_delete = type(action) is SetAction and action.value is None
    return json_response(fields, headers=headers if is_delete else f'ETag: "{fields["version"]}"\r\n{headers}')


def _needs_transaction(edit: AtomicOperation, result: object) -> bool:
    """Return True if the write is a getset that failed because the previous value does not fit in the request log."""
    is_too_large = isinstance(result, OperationFailed) and operation_error(edit, result.reason).code == "too-large"
    return is_too_large and isinstance(edit.action, SetAction) and edit.action.returns_old


async def _request_id_of(
    context: RequestContext, edit: AtomicOperation, preconditions: Preconditions | None
) -> RequestId | None:
    """Return the client-generated id by which replicas detect a retry of this write.

    Return None if the write has no such id, or if it must run as a transaction for its conditions or its large value.
    """
    action = edit.action
    assert action is not None
    # A large value usually replaces a large one. Every attempt has the same body, so all choose the same path.
    needs_record = preconditions is not None or (
        isinstance(action, SetAction) and action.returns_old and not fits_request_log(action.value, action.content_type)
    )
    if (uuid := keys.uuid_of(context)) is not None:
        request_id = from_uuid7(uuid, crc32(atomic_write_fingerprint([(context.name, edit)])))
        await uuids.prepare(context, request_id)
        return None if needs_record else request_id
    if needs_record:
        return None
    name, *fields = fingerprint_fields(action)
    operand = fields[0] if fields else None
    checked = operand.encode() if isinstance(operand, str) else operand
    return keys.request_id_of(context, REQUEST_ID_NAMES.get(name, name).encode(), checked)


async def _getset_as_transaction(context: RequestContext, edit: AtomicOperation) -> TxnCompleted:
    """Run a getset as a transaction, because the previous value is too large for the key's request log.

    That log has recorded that the value did not fit, so every retry of the request also ends up here. The transaction's
    idempotency record ensures that only one attempt is applied, and stores the previous value separately from the key.
    """
    left_s = context.params.timeout_s - (monotonic() - context.started_s)
    edit = replace(edit, request_id=None)
    fingerprint = atomic_writes.fingerprint_of(context, [(context.name, edit)])
    return await transact(context, [(context.name, edit)], fingerprint, timeout_s=left_s)


async def _resolve_preconditions(context: RequestContext, preconditions: Preconditions) -> Condition:
    """Read the key, and turn complex conditional headers into a condition on the key's current version.

    If the current version does not satisfy the headers, return a condition that always fails.
    """
    needed = context.service.view.topology.majority
    found = await context.service.read_strongly(context.name, context.params.timeout_s)
    if not isinstance(found, ReadOk):
        raise failure_problem(ReplicasUnavailable(needed, 0, ()), "written")
    version = found.record.version if found.record is not None and found.record.value is not None else None
    return retry_condition(preconditions, Conflict(version, 0, ())) or NEVER


async def transact(
    context: RequestContext, edits: Edits, fingerprint: bytes | None, timeout_s: float = inf
) -> TxnCompleted:
    """Run operations as one transaction, or replay its stored outcome. Raises Problem if it has no definite result.

    `fingerprint` is None if the request needs no idempotency record.
    """
    await sessions.follow_changes(context, (key for key, _ in edits))
    is_optional = context.params.idempotency == "auto"
    keys.reject_weak_automatic_key(context)
    context.upgrade_to_strong()
    needed = context.params.writes_needed
    idempotency_key, pointer_s = None, 0.0
    if fingerprint is not None:
        key_age.require_current(context)
        began_s = monotonic()
        await record_pointers.create_or_follow(context)
        idempotency_key, pointer_s = keys.idempotency_key_of(context, fingerprint), monotonic() - began_s
    too_large, sizes, left_s = await context.service.budget.reserve_transaction(context, edits, idempotency_key)
    began_s = monotonic()
    recorded = await atomic_writes.read_if_likely_retry(context, edits) if idempotency_key else None
    left_s = min(left_s, timeout_s) - pointer_s - (monotonic() - began_s)
    request = TransactionRequest(edits, needed, left_s, idempotency_key, [], too_large, sizes)
    context.traced_keys = chain((key for key, _ in edits), request.record_keys)
    match recorded or await context.service.cluster.transact(request, context.author):
        case TxnKeyReused() as found:
            return await atomic_writes.replay(context, found, fingerprint, edits)
        case TxnCompleted(txn_result, replicas, is_replay):
            # List no more replicas than were required, so that every replay gets the same receipt.
            return TxnCompleted(txn_result, replicas[:needed], is_replay)
        case NoDiskSpace(is_for_history=False) if is_optional and request.only_deletes:
            raise invalid_parameter("idempotency", keys.DELETE_WITHOUT_KEY)
        case failure:
            verb = outcome_verb(edit for _, edit in edits) if isinstance(failure, InvalidFence) else "written"
            advice = RETRY_WITH_SAME_KEY if idempotency_key or edits[0][1].request_id else RETRY_WITHOUT_KEY
            problem = failure_problem(failure, verb, unknown_advice=advice)
            problem.receipt_header = _receipt(context, getattr(failure, "replicas", ()))
            raise problem


async def results_of(
    context: RequestContext, edits: Edits, completed: TxnCompleted, locations: Sequence[JsonObject] = ({},)
) -> list[OperationResult]:
    """Return the result of each operation of a transaction. Raises Problem if a comparison or an operation failed.

    `locations` has, for each operation, the fields that identify it in an error response.
    """
    context.idempotency.has_record = True
    if isinstance(outcome := completed.result, OperationFailed):
        reason, verb = outcome.reason, outcome_verb(edit for _, edit in edits)
        await sessions.require_recorded(context, edits[outcome.index][0], reason)
        problem = operation_problem(context.service, *edits[outcome.index], reason, verb)
        problem.receipt_header = _receipt(context, completed.replicas)
        problem.headers = REPLAYED * completed.is_replay
        problem.fields = {**problem.fields, **locations[outcome.index]}
        if isinstance(reason, Conflict) and reason.queue_ticket:
            problem.fields["turn"] = reason.queue_ticket
            context.exclude_from_latency()
        raise problem
    if completed.is_replay:
        await erased_values.check_transaction(context, edits, outcome.results)
    if context.session is not None:
        for (key, _), result in zip(edits, outcome.results, strict=True):
            context.session.record(key, result.version)
    return outcome.results


def operation_problem(
    service: HttpService, key: bytes, edit: AtomicOperation, reason: Conflict | InvalidValue, verb: str = "written"
) -> Problem:
    """Return the HTTP error for an operation whose condition failed, or that does not fit the key's value."""
    if violation := service.cluster.violation_of(key, edit, reason):
        return failure_problem(violation, verb)
    return Problem.from_error(operation_error(edit, reason, verb))


def success_headers(context: RequestContext, completed: TxnCompleted) -> str:
    """Return the header lines of the response to a transaction that was applied."""
    return f"KV-Receipt: {_receipt(context, completed.replicas)}\r\n{REPLAYED * completed.is_replay}"


def _receipt(context: RequestContext, replicas: Sequence[str]) -> str:
    return format_receipt(context.service.view, Level.STRONG, context.params.writes_needed, len(replicas), replicas)


def result_fields(key: bytes, action: Action, result: OperationResult) -> JsonObject:
    """Return the JSON fields that describe the result of one operation.

    The expiry is an absolute time, so that a replayed response is identical to the first one and still correct.
    """
    fields: JsonObject = {"key": key.decode(), "version": version_text(result.version)}
    found: JsonObject | None = None
    if (record := result.returned_value) is not None:
        found = {"version": version_text(record.version), "content_type": record.content_type}
        found |= value_fields(record.value or b"") | _expiry_field(record.expires_at_ms)
    match kind := spec_of_action(action).result:
        case "value":
            return fields | (found or {"version": None})
        case "old value":
            fields["old"] = found
        case "number":
            fields["value"] = found and Raw(found["value"])
        case "size":
            fields["size"] = result.size
        case "version" | "expiry":
            pass
        case _:
            assert_never(kind)
    return fields | _expiry_field(result.expires_at_ms)


def _expiry_field(at_ms: int) -> JsonObject:
    return {"expires_at": rfc3339(at_ms)} if at_ms else {}
