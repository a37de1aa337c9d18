"""Edits of one key: /v1/incr, /v1/append, /v1/touch and /v1/getset, and a PUT or DELETE that has to be one.

All are strong, and end in `transact`, as transactions do (txn.py).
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
from kvstore.api.error_mapping import refusal_of_edit, rfc3339, verb_of
from kvstore.api.idempotency.fingerprints import Fingerprints
from kvstore.api.paths import value_members
from kvstore.api.validation import bad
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
from kvstore.cluster.protocol.retries import RETENTION_MS
from kvstore.cluster.transactions.outcomes import (
    Ended,
    NameReused,
    NotYetSupported,
    TransactionOutcome,
    TransactionRequest,
)
from kvstore.server.http.backend import await_outcome
from kvstore.server.http.idempotency import atomic_writes, batches
from kvstore.server.http.parsing.bodies import content_type_to_store, reject_content_encoding
from kvstore.server.http.parsing.conditions import (
    NEVER,
    Preconditions,
    fence_from_headers,
    queue_ticket_from_headers,
    retry_condition,
    write_condition,
)
from kvstore.server.http.pipeline import sessions
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.server.http.responses.response import (
    READ_BEFORE_RETRY,
    REPLAYED,
    Problem,
    Response,
    failure_problem,
    format_receipt,
    json_response,
)
from kvstore.storage.ballot import version_text
from kvstore.storage.request_log import RequestId

Members = dict[str, Any]
_OPERATIONS = {SetAction: b"set", AddAction: b"add", AppendAction: b"append", TouchAction: b"touch"}


async def incr(visit: RequestContext) -> Response:
    """POST."""
    if await visit.read_body(visit.service.value_bytes_max):
        raise bad("body", "an increment has none; write how much to add as ?by=5")
    return await write(visit, validation.addition(visit.params.by, visit.params.min, visit.params.max))


async def append(visit: RequestContext) -> Response:
    """POST."""
    return await write(visit, AppendAction(*await _value(visit), visit.service.value_bytes_max))


async def touch(visit: RequestContext) -> Response:
    """POST."""
    await visit.read_body(0)
    return await write(visit, TouchAction())


async def getset(visit: RequestContext) -> Response:
    """POST."""
    return await write(visit, SetAction(*await _value(visit), visit.params.keep_ttl, returns_old=True))


async def put(visit: RequestContext) -> Response:
    """Replay a PUT. kv.py serves its first run."""
    return await write(visit, SetAction(*await _value(visit), visit.params.keep_ttl))


async def delete(visit: RequestContext) -> Response:
    """Replay a DELETE. kv.py serves its first run."""
    await visit.read_body(0)
    return await write(visit, SetAction(None))


async def _value(visit: RequestContext) -> tuple[bytes, str]:
    if visit.is_replay_only:  # a body above the node's limit is read only if there is a record to compare it with
        await atomic_writes.read(visit, visit.name)
    reject_content_encoding(visit.request.headers)
    content_type = content_type_to_store(visit.request.headers)
    return await visit.read_body(visit.value_bytes_max), content_type


async def write(visit: RequestContext, action: SetAction | AddAction | AppendAction | TouchAction) -> Response:
    """Does that to the key in the path, on the conditions of the headers."""
    key = visit.name
    headers = visit.request.headers
    choice = visit.params
    condition, narrower = write_condition(headers, choice.level)
    edit = AtomicOperation(
        action, condition, None, fence_from_headers(headers, choice.level, is_read=False), choice.ttl_ms
    )
    request = _request_id_of(visit, action) if narrower is None else None
    fingerprints = None if request else atomic_writes.fingerprints_of_write(visit, key, edit, narrower)
    if not ((fingerprints or request) and isinstance(action, SetAction)):
        validation.require_strong("change that depends on the value", choice.level, "written")
    if narrower is not None and not visit.is_replay_only:
        condition = await _narrowed(visit, narrower)
    edit = replace(edit, condition=condition, queue_ticket=queue_ticket_from_headers(headers) or 0, request_id=request)
    try:
        (result,), ended = await transact(visit, [(key, edit)], fingerprints)
    except Problem as refusal:
        if not (request and _is_getset(action) and visit.has_idempotency_record and refusal.code == "too-large"):
            raise
        (result,), ended = await _getset_as_transaction(visit, edit, request)
    told = members_of(key, edit, result)
    told |= {"consistency": Level.STRONG, "acks": len(ended.replicas), "replicas": visit.service.view.topology.n}
    etag = "" if action == SetAction(None) else f'ETag: "{told["version"]}"\r\n'
    return json_response(told, headers=etag + header_lines(visit, ended))


def _is_getset(action: object) -> bool:
    return isinstance(action, SetAction) and action.returns_old


def _request_id_of(
    visit: RequestContext, action: SetAction | AddAction | AppendAction | TouchAction
) -> RequestId | None:
    """Return the request id of the write, or None if it has none or must run as a transaction."""
    if isinstance(action, SetAction) and action.returns_old:
        # A large value usually replaces a large one. Every attempt has the same body, so all choose the same path.
        is_small = fits_request_log(action.value, action.content_type)
        return batches.request_id_of(visit, b"getset", action.value) if is_small else None
    operand = action.by.encode() if isinstance(action, AddAction) else getattr(action, "value", None)
    return batches.request_id_of(visit, _OPERATIONS[type(action)], operand)


async def _getset_as_transaction(
    visit: RequestContext, edit: AtomicOperation, request: RequestId
) -> tuple[list[OperationResult], Ended]:
    """Run a getset that was refused because the previous value does not fit the key's request log.

    That refusal is logged, so every attempt of the request ends up here. The transaction's idempotency record then
    ensures that only one of them is applied, and stores the previous value outside the key's record.
    """
    visit.has_idempotency_record = False
    if visit.service.wall_ms() - request.created_ms > RETENTION_MS:  # The log can outlive the idempotency record.
        raise failure_problem(Unknown(visit.params.writes_needed, 0, (), None), "written")
    left_s = visit.params.timeout_s - (monotonic() - visit.started_s)
    edit = replace(edit, request_id=None)
    fingerprints = atomic_writes.fingerprints_of_write(visit, visit.name, edit, None)
    return await transact(visit, [(visit.name, edit)], fingerprints, timeout_s=left_s)


async def _narrowed(visit: RequestContext, asked: Preconditions) -> Condition:
    """The version that is there, if it is one of those asked for."""
    read = ReadRequest(visit.name, Level.STRONG, visit.service.view.topology.majority, visit.params.timeout_s)
    found = await await_outcome(visit.service.backend.begin_read, read)
    if not isinstance(found, ReadOk):
        raise failure_problem(ReplicasUnavailable(read.needed, 0, ()), "written")
    version = found.record.version if found.record is not None and found.record.value is not None else None
    return retry_condition(asked, Conflict(version, 0, ())) or NEVER


async def transact(
    visit: RequestContext,
    edits: Sequence[tuple[bytes, AtomicOperation]],
    fingerprints: Fingerprints | None,
    places: Sequence[Members] = ({},),
    timeout_s: float = inf,
) -> tuple[list[OperationResult], Ended]:
    """The result of each edit. places: what a refusal says of where each stands. Raises Problem."""
    sessions.attach(visit)
    is_optional = visit.params.idempotency == "auto"
    batches.refuse_weak_auto(visit)
    choice = visit.params = visit.params.at_strong_level(visit.service.view.topology.majority)
    once = None if fingerprints is None else batches.once_of(visit, fingerprints)
    outcome: TransactionOutcome
    if visit.is_replay_only:
        outcome = await atomic_writes.read(visit, min(key for key, _ in edits))
    else:
        too_large, left_s = await visit.service.budget.reserve_transaction(visit, edits, once)
        request = TransactionRequest(edits, choice.writes_needed, min(left_s, timeout_s), once, refusal=too_large)
        visit.traced_keys = chain((key for key, _ in edits), request.registers)
        outcome = await visit.service.backend.transact(request)
    if isinstance(outcome, NameReused):
        assert fingerprints is not None
        outcome = atomic_writes.replay(visit, outcome, fingerprints, len(edits))
    match outcome:
        case Ended(answer, replicas, is_replay):
            ended = Ended(answer, replicas[: choice.writes_needed], is_replay)  # so that each answer to it is the same
            visit.has_idempotency_record = True
        case NotYetSupported(members):
            why = f"an older version runs on {', '.join(members)}"
            detail = f"Nothing was done: {why}. Upgrade all nodes first."
            raise bad("idempotency", f"{why}; send it without") if is_optional else Problem("not-yet-supported", detail)
        case NoDiskSpace() if is_optional and request.only_deletes:
            raise bad("idempotency", "there is no room to remember it, while a deletion needs none; send it without")
        case failure:
            done = verb_of(edit for _, edit in edits) if isinstance(failure, InvalidFence) else "written"
            problem = failure_problem(failure, done, unknown_advice=batches.ASK_AGAIN if once else READ_BEFORE_RETRY)
            problem.receipt = _receipt(visit, getattr(failure, "replicas", ()))
            raise problem
    if isinstance(answer, OperationFailed):
        raise _refusal(visit, edits, answer, ended, places[answer.index])
    if visit.session is not None:
        for (key, _), result in zip(edits, answer.results, strict=True):
            visit.session.note(key, result.version)
    return answer.results, ended


def _refusal(
    visit: RequestContext, edits: atomic_writes.Edits, failed: OperationFailed, ended: Ended, place: Members
) -> Problem:
    why = failed.reason
    problem = Problem.from_error(refusal_of_edit(edits[failed.index][1], why, verb_of(edit for _, edit in edits)))
    problem.receipt = _receipt(visit, ended.replicas)
    problem.headers = REPLAYED * ended.is_replay
    if isinstance(why, Conflict) and why.queue_ticket:
        place = place | {"turn": why.queue_ticket}
        visit.has_waited = True
    problem.fields = {**problem.fields, **place}
    return problem


def header_lines(visit: RequestContext, ended: Ended) -> str:
    """Of the answer to what was applied."""
    return f"KV-Receipt: {_receipt(visit, ended.replicas)}\r\n{REPLAYED * ended.is_replay}"


def _receipt(visit: RequestContext, replicas: Sequence[str]) -> str:
    return format_receipt(visit.service.view, Level.STRONG, visit.params.writes_needed, len(replicas), replicas)


def members_of(key: bytes, edit: AtomicOperation, result: OperationResult) -> Members:
    """What is told of it. Expiry is a moment, so that the answer to a repetition is the first one, and still true."""
    told: Members = {"key": key.decode(), "version": version_text(result.version)}
    found: Members | None = None
    if (record := result.returned_value) is not None:
        found = {"version": version_text(record.version), "content_type": record.content_type}
        found |= value_members(record.value or b"") | _expiry(record.expires_at_ms)
    match edit.action:
        case GetAction():
            return told | (found or {"version": None})
        case SetAction(returns_old=True):
            told["old"] = found
        case AddAction() if found is not None:
            told["value"] = Raw(found["value"])
        case AppendAction():
            told["size"] = result.size
    return told | _expiry(result.expires_at_ms)


def _expiry(at_ms: int) -> Members:
    return {"expires_at": rfc3339(at_ms)} if at_ms else {}
