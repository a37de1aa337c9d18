"""Handles POST /v1/batch, which runs many operations in one request.

A batch is not atomic. Each operation has its own result, and an operation that fails does not affect the others.
batch_parsing.py parses the body, and batch_run.py runs the operations.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from kvstore.api.limits import BATCH_BODY_BYTES_MAX
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.requests import DELIVERY_FLAGS
from kvstore.server.http.handlers.copies import exempt_policies, reject_copy_if_promoted
from kvstore.server.http.handlers.keys.kv import reparse_query
from kvstore.server.http.handlers.multi_key.batch_parsing import CHANGE_NAMES, ReceivedOperation, parse_batch, summarize
from kvstore.server.http.handlers.multi_key.batch_run import prepare_run
from kvstore.server.http.parsing.parameters import QueryParams
from kvstore.server.http.pipeline import sessions
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.server.http.responses.receipts import batch_receipt, flag_fields
from kvstore.server.http.responses.response import Response, json_response


async def post_batch(context: RequestContext) -> Response:
    """Run a batch, and respond with one result for each operation, in the order of the request."""
    sessions.reject(context)
    exempted = exempt_policies(context)
    operations = parse_batch(await context.read_body(BATCH_BODY_BYTES_MAX))
    reparse_query(context)
    is_weak_by_default = context.params.level is not Level.STRONG and "consistency=" not in context.query
    if is_weak_by_default and any(summarize(operation).op in CHANGE_NAMES for operation in operations):
        context.upgrade_to_strong()  # The node's default level never weakens an increment or an append.
    context.count_operations(len(operations))
    service = context.service
    params = context.params
    async with service.overload.bulk.step(len(operations), params.timeout_s) as left_s:
        context.params = replace(params, timeout_s=left_s) if left_s < params.timeout_s else params
        await reject_copy_if_promoted(context)
        run = await prepare_run(context, operations)
        context.audit_entries = run.audit_entries(operations)
        results = await run.results(operations, exempted)
    receipt = batch_receipt(service.view, params.level, _replicas_needed(operations, params))
    if params.level is not Level.STRONG:  # Each result has the flags of its own write.
        receipt += flag_fields(flag for flag in DELIVERY_FLAGS if any(flag in result for result in results))
    return json_response({"results": results}, headers=f"KV-Receipt: {receipt}\r\n")


def _replicas_needed(operations: Sequence[ReceivedOperation], params: QueryParams) -> int | None:
    """Return how many replicas each operation needed, or None if the reads and the writes needed different numbers."""
    if params.reads_needed == params.writes_needed:
        return params.reads_needed
    counts = {params.reads_needed if summarize(each).op == "get" else params.writes_needed for each in operations}
    return counts.pop() if len(counts) == 1 else None
