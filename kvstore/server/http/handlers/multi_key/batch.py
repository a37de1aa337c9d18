"""Handles POST /v1/batch, which runs many operations in one request.

A batch is not atomic. Each operation has its own result, and an operation that fails does not affect the others.
batch_parsing.py parses the body, and batch_run.py runs the operations.
"""

from collections.abc import Sequence
from typing import Any

import msgspec
from msgspec.structs import replace

from kvstore.api.headers.sessions import SessionVersions
from kvstore.api.limits import BATCH_BODY_BYTES_MAX
from kvstore.api.rules import validation
from kvstore.cluster.model.consistency import BOUNDED, Level
from kvstore.cluster.model.requests import DELIVERY_FLAGS
from kvstore.server.http.handlers.copies import exempt_policies, reject_copy_if_promoted
from kvstore.server.http.handlers.multi_key.batch_parsing import CHANGE_NAMES, ReceivedOperation, parse_batch, summarize
from kvstore.server.http.handlers.multi_key.batch_run import prepare_run
from kvstore.server.http.idempotency.replication import FirstAttempt, not_replicated, replicate_keys, time_left_s
from kvstore.server.http.parsing.conditions import IDEMPOTENCY_KEY
from kvstore.server.http.parsing.parameters import QueryParams
from kvstore.server.http.pipeline import sessions
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.server.http.responses.receipts import batch_receipt, flag_fields, proven_age_field
from kvstore.server.http.responses.response import REPLAYED, Response, json_response
from kvstore.storage.ballot import NONE


async def post_batch(context: RequestContext) -> Response:
    """Run a batch, and respond with one result for each operation, in the order of the request."""
    exempted = exempt_policies(context)
    operations = parse_batch(await context.read_body(BATCH_BODY_BYTES_MAX))
    context.reparse_query()
    if context.params.max_staleness_s is not None:
        _check_bounded(context, operations)
    is_weak_by_default = context.params.level is not Level.STRONG and "consistency=" not in context.query
    is_weak_by_default &= not context.params.follows_policy
    if is_weak_by_default and any(summarize(operation).op in CHANGE_NAMES for operation in operations):
        context.upgrade_to_strong()  # The node's default level never weakens an increment or an append.
    context.count_operations(len(operations))
    if (session := sessions.attach(context)) is not None:
        await _follow_session(context, session, operations)
    service = context.service
    params = context.params
    async with service.overload.bulk.step(len(operations), params.timeout_s) as left_s:
        context.params = replace(params, timeout_s=left_s) if left_s < params.timeout_s else params
        await reject_copy_if_promoted(context)
        run = await prepare_run(context, operations)
        context.audit_entries = run.audit_entries(operations)
        results = await run.results(operations, exempted)
    is_bounded = params.max_staleness_s is not None
    receipt = batch_receipt(service.view, BOUNDED if is_bounded else params.level, _replicas_needed(operations, params))
    if is_bounded:
        receipt += proven_age_field(run.highest_age_s)
    if params.level is not Level.STRONG:  # Each result has the flags of its own write.
        receipt += flag_fields(flag for flag in DELIVERY_FLAGS if any(flag in result for result in results))
    return json_response({"results": results}, headers=f"KV-Receipt: {receipt}\r\n")


async def _follow_session(
    context: RequestContext, session: SessionVersions, operations: Sequence[ReceivedOperation]
) -> None:
    """Make room for a batch's keys in its session, or else make it strong, and wait for the session's weak changes."""
    steps = [(each.op, each.key.encode()) for each in map(summarize, operations) if isinstance(each.key, str)]
    is_weak = context.params.level is not Level.STRONG
    has_room = session.reserve_all((key, is_weak and op in CHANGE_NAMES) for op, key in steps)
    last_puts = {key: index for index, (op, key) in enumerate(steps) if op == "put"}
    # A weak put would overtake the batch's own change of its key, which waits in the outbox.
    overtakes = any(op in CHANGE_NAMES and index < last_puts.get(key, 0) for index, (op, key) in enumerate(steps))
    if overtakes or not has_room:
        context.upgrade_to_strong()
        is_weak = False
    await sessions.follow_changes(context, [key for op, key in steps if op == "put"])
    await sessions.follow_changes(context, [key for _, key in steps], uses_outbox=is_weak)


def _check_bounded(context: RequestContext, operations: Sequence[ReceivedOperation]) -> None:
    """Check a batch that has a bound on staleness. The replay for an idempotency key would not keep that bound."""
    validation.reject_with_bound(**{str(IDEMPOTENCY_KEY): context.request.headers.get(IDEMPOTENCY_KEY)})
    validation.require_only_gets(any(summarize(each).op in ("put", "delete", *CHANGE_NAMES) for each in operations))


async def replicate_replayed(context: RequestContext, first: FirstAttempt) -> Response:
    """Bring the successful writes of the first attempt to the retry's higher `w`, and return their results."""
    operations = parse_batch(await context.read_body(BATCH_BODY_BYTES_MAX))
    results = msgspec.json.decode(first.response.body, type=dict[str, list[dict[str, msgspec.Raw]]])["results"]
    written = [
        result
        for operation, result in zip(operations, results, strict=True)
        if _field(result, "status") == 200 and summarize(operation).op != "get"
    ]
    if not written:
        return first.response
    weak_versions: dict[bytes, int] = {}
    for result in written:
        key = _field(result, "key").encode()
        version = NONE if first.level is Level.STRONG else int(_field(result, "version"), 16)
        if "estimate" in result:  # A weak increment or append is delivered as a strong write.
            if not isinstance(await context.service.cluster.deliveries.wait(key, version, time_left_s(context)), int):
                raise not_replicated(context)
            version = NONE
        weak_versions[key] = max(version, weak_versions.get(key, NONE))
    await replicate_keys(context, weak_versions)
    needed = context.params.writes_needed
    for result in written:
        result["acks"] = msgspec.Raw(b"%d" % max(needed, _field(result, "acks")))
        for flag in DELIVERY_FLAGS:
            result.pop(flag, None)
    has_reads = any(summarize(operation).op == "get" for operation in operations)  # They are not repeated.
    receipt = batch_receipt(context.service.view, first.level, None if has_reads else needed)
    return json_response({"results": results}, headers=f"KV-Receipt: {receipt}\r\n{REPLAYED}")


def _field(result: dict[str, msgspec.Raw], name: str) -> Any:
    """Decode one field of a recorded result. The others stay raw, so that a replay returns them byte for byte."""
    return msgspec.json.decode(result[name])


def _replicas_needed(operations: Sequence[ReceivedOperation], params: QueryParams) -> int | None:
    """Return how many replicas each operation needed, or None if the reads and the writes needed different numbers."""
    if params.reads_needed == params.writes_needed:
        return params.reads_needed
    counts = {params.reads_needed if summarize(each).op == "get" else params.writes_needed for each in operations}
    return counts.pop() if len(counts) == 1 else None
