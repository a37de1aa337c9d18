"""Handles POST /v1/incr/{key} and /v1/append/{key}, whose weak and eventual requests go to the node's outbox.

All other requests run as atomic operations.
"""

from __future__ import annotations

from functools import partial
from typing import Any

from msgspec.structs import replace

from kvstore.api.operations import OperationSpec
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.operations import AtomicOperation, InvalidValue, OperationResult
from kvstore.cluster.model.outbox import ChangeRequest
from kvstore.server.http.handlers import atomic_operations
from kvstore.server.http.handlers.operation_fields import weak_change
from kvstore.server.http.idempotency import keys
from kvstore.server.http.pipeline import sessions
from kvstore.server.http.pipeline.change_ids import TEMPORARY_REJECTIONS
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.server.http.responses.failures import failure_problem
from kvstore.server.http.responses.receipts import format_receipt
from kvstore.server.http.responses.response import REPLAYED, Response


async def serve(spec: OperationSpec[Any], context: RequestContext) -> Response | None:
    action = await atomic_operations.parse_action(spec, context)
    if context.params.level is not Level.STRONG:
        edit, _ = atomic_operations.edit_of(context, action)  # This rejects conditions and fences.
        sessions.attach(context)
        change = weak_change(context.name, edit, context.params)
        if not keys.has_key(context):
            left_s = await context.service.budget.reserve_key(context, change.key, context.body_bytes)
            _start(context, replace(change, timeout_s=left_s))
            return None
    return await atomic_operations.write(context, action)


def _start(context: RequestContext, change: ChangeRequest) -> None:
    """Pass a change to the outbox, or respond with the outcome of its earlier attempt. Raises Problem."""
    service, params = context.service, context.params
    respond = partial(context.build_and_send, _response, context, change)
    if not params.change_id:
        service.cluster.begin_change(change, partial(respond, ""))
        return
    name = hash((change.key, type(change.action))), params.change_id  # The hash bounds the memory for a long key.
    if (earlier := service.change_ids.find(name, params, context.started_s)) is not None:
        earlier.wait(partial(respond, REPLAYED))
        return
    finish = service.change_ids.add(name, partial(respond, ""))
    try:
        service.cluster.begin_change(change, finish)
    except Exception as error:
        finish(error)


def _response(context: RequestContext, change: ChangeRequest, replay_header: str, outcome: Any) -> Response:
    service = context.service
    if type(outcome) is OperationResult:
        receipt = format_receipt(service.view, change.level, 1, 1, outcome.replicas)
        headers = f"KV-Receipt: {receipt}\r\n{replay_header}"
        return atomic_operations.success_response(context, change.action, outcome, change.level, 1, headers)
    context.idempotency.has_record = not isinstance(outcome, TEMPORARY_REJECTIONS)
    if isinstance(outcome, InvalidValue):
        outcome = replace(outcome, version=None)  # It may be an estimate's, which a session must not record.
        problem = atomic_operations.operation_problem(service, change.key, AtomicOperation(change.action), outcome)
    else:
        problem = failure_problem(outcome, "written")
    problem.headers += replay_header
    raise problem
