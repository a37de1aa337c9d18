"""Handles POST /v1/incr/{key} and /v1/append/{key}, whose weak and eventual requests go to the node's outbox.

All other requests run as atomic operations.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from time import monotonic
from typing import Any

from msgspec.structs import replace

from kvstore.api.headers.sessions import SessionVersions
from kvstore.api.operations import OperationSpec
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.operations import AtomicOperation, InvalidValue, OperationResult
from kvstore.cluster.model.outbox import ChangeRequest
from kvstore.cluster.model.requests import Unknown
from kvstore.cluster.runtime.tasks import set_result_once
from kvstore.server.http.handlers.keys import atomic_operations
from kvstore.server.http.handlers.keys.operation_fields import weak_change
from kvstore.server.http.idempotency import keys
from kvstore.server.http.pipeline import sessions
from kvstore.server.http.pipeline.change_ids import TEMPORARY_REJECTIONS
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.server.http.responses.failures import failure_problem
from kvstore.server.http.responses.receipts import ESTIMATE, format_receipt
from kvstore.server.http.responses.response import REPLAYED, Response


async def serve(spec: OperationSpec[Any], context: RequestContext) -> Response | None:
    action = await atomic_operations.parse_action(spec, context)
    if context.params.level is not Level.STRONG:
        edit, _ = atomic_operations.edit_of(context, action)  # This rejects conditions and fences.
        change = weak_change(context.name, edit, context.params)
        if not keys.has_key(context):
            return await _change(context, change)
    return await atomic_operations.write(context, action)


async def _change(context: RequestContext, change: ChangeRequest) -> Response | None:
    service, key = context.service, change.key
    await sessions.follow_changes(context, [key], uses_outbox=True)
    change = replace(change, timeout_s=await service.budget.reserve_key(context, key, context.body_bytes))
    if (session := context.session) is not None:
        if not session.reserve_change(key):
            return await _change_and_deliver(context, change, session)
        change = replace(change, above=service.cluster.write_above(session.version_before_change(key)))
    _start(context, change, partial(context.build_and_send, _response, context, change))
    return None


async def _change_and_deliver(context: RequestContext, change: ChangeRequest, session: SessionVersions) -> Response:
    """Respond only after the delivery, because the session has no room to note that the change is waiting."""
    stored: asyncio.Future[tuple[str, Any]] = asyncio.get_running_loop().create_future()
    _start(context, change, lambda header, outcome: set_result_once(stored, (header, outcome)))
    replay_header, outcome = await stored
    if type(outcome) is OperationResult:
        context.exclude_from_latency()
        left_s = context.params.timeout_s - (monotonic() - context.started_s)
        version = await context.service.cluster.deliveries.wait(change.key, outcome.version, left_s)
        if isinstance(version, int):
            session.record(change.key, version)
        else:
            outcome = Unknown(version.needed, 1, (), None)
    return _response(context, change, replay_header, outcome)


def _start(context: RequestContext, change: ChangeRequest, respond: Callable[[str, Any], None]) -> None:
    """Pass a change to the outbox, or find the outcome of its earlier attempt. Raises Problem.

    `respond` gets the header line that marks a replay, and the outcome.
    """
    service, params = context.service, context.params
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
        if context.session is not None:
            context.session.record_change(change.key, outcome.version)
        headers = f"KV-Receipt: {receipt}{ESTIMATE}\r\n{replay_header}"
        return atomic_operations.success_response(context, change.action, outcome, change.level, 1, headers)
    context.idempotency.has_record = not isinstance(outcome, TEMPORARY_REJECTIONS)
    if isinstance(outcome, InvalidValue):
        outcome = replace(outcome, version=None)  # It may be an estimate's, which a session must not record.
        problem = atomic_operations.operation_problem(service, change.key, AtomicOperation(change.action), outcome)
    else:
        problem = failure_problem(outcome, "written")
    problem.headers += replay_header
    raise problem
