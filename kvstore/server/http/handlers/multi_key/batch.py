"""Handles POST /v1/batch, which runs many operations in one request.

A batch is not atomic. Each operation has its own result, and an operation that fails does not affect the others.
batch_parsing.py parses the body, and cluster/commands/batches.py runs the operations.
"""

from collections.abc import Iterator, Sequence
from contextlib import AbstractAsyncContextManager
from itertools import chain
from operator import attrgetter
from typing import Any

from msgspec.structs import replace

from kvstore.api.limits import BATCH_BODY_BYTES_MAX, BATCH_BYTES_MAX
from kvstore.api.operations import PATCH
from kvstore.api.rules import validation
from kvstore.api.rules.size_limits import check_sent
from kvstore.cluster.commands.batches import Batch, BulkSubmitter, run_batch
from kvstore.cluster.commands.command import Kind
from kvstore.cluster.commands.sessions import Use
from kvstore.cluster.model.consistency import BOUNDED, Level
from kvstore.cluster.model.history import Author
from kvstore.cluster.model.keys import KEY_BYTES_MAX
from kvstore.cluster.model.requests import DELIVERY_FLAGS, NodeOverloaded
from kvstore.errors import KvstoreError
from kvstore.server.http.handlers.commands.submitter import RequestSubmitter, explained
from kvstore.server.http.handlers.copies import exempt_policies, reject_copy_if_promoted
from kvstore.server.http.handlers.keys.operation_fields import PERMISSIONS
from kvstore.server.http.handlers.multi_key.batch_parsing import (
    CHANGE_NAMES,
    ReceivedOperation,
    parse_batch,
    parse_operation,
    summarize,
)
from kvstore.server.http.handlers.multi_key.batch_results import BatchResults
from kvstore.server.http.parsing.conditions import IDEMPOTENCY_KEY
from kvstore.server.http.parsing.parameters import QueryParams
from kvstore.server.http.pipeline import sessions
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.server.http.responses.failures import require_upgraded_members
from kvstore.server.http.responses.receipts import batch_receipt, flag_fields, proven_age_field, site_field
from kvstore.server.http.responses.response import Response, json_response
from kvstore.server.stats.key_sample import KEY_READ, KEY_WRITE


class PacedSubmitter(RequestSubmitter, BulkSubmitter, frozen=True):
    def turn(self, keys: int, timeout_s: float) -> AbstractAsyncContextManager[float]:
        return self.context.service.overload.bulk.step(keys, timeout_s)

    def overload(self, is_read: bool, timeout_s: float, count: int) -> NodeOverloaded | None:
        overload = self.context.service.overload
        admission = overload.reads if is_read else overload.writes
        return (
            None if overload.can_meet_deadline(admission, timeout_s, count) else NodeOverloaded(admission.expected_s())
        )


class _BatchSubmitter(PacedSubmitter, frozen=True, kw_only=True):
    results: BatchResults

    async def admit(self, batch: Any) -> None:
        """Reserve memory, and only then decode the values. An invalid or forbidden operation fails alone."""
        context, results, service = self.context, self.results, self.context.service
        await reject_copy_if_promoted(context)
        names = map(attrgetter("key"), map(summarize, results.received))
        keys = [key for name in names if type(name) is str and 0 < len(key := name.encode()) <= KEY_BYTES_MAX]
        context.traced_keys = chain(context.traced_keys, keys)
        params = context.params = replace(context.params, timeout_s=batch.left_s)
        batch.sizes, left_s = await service.budget.reserve_batch(context, keys, context.body_bytes)
        results.sizes = batch.sizes
        batch.allow(left_s)
        context.audit_entries = results.audit_entries()
        access, sample_key, sent_bytes = service.access, service.key_sample.add, 0
        for position, received in enumerate(results.received):
            try:
                key, operation = parsed = parse_operation(received, params, service.value_bytes_max)
                if access is not None:
                    access.require_all(context.caller, PERMISSIONS[received.op], key, operation.fence)  # type: ignore[union-attr]
            except KvstoreError as error:
                results.reject(position, error)
                continue
            sample_key(KEY_READ if received.op == "get" else KEY_WRITE, key)  # type: ignore[union-attr]
            sent_bytes += len(getattr(operation.action, "value", None) or b"")
            if sent_bytes <= BATCH_BYTES_MAX:  # Otherwise only the total size matters.
                batch.operations.append(parsed)
                results.positions.append(position)
        check_sent(sent_bytes)
        batch.sent_bytes = sent_bytes


async def post_batch(context: RequestContext) -> Response:
    """Run a batch, and respond with one result for each operation, in the order of the request."""
    exempted = exempt_policies(context)
    operations = parse_batch(await context.read_body(BATCH_BODY_BYTES_MAX))
    context.reparse_query()
    if context.params.max_staleness_s is not None:
        _check_bounded(context, operations)
    if not context.service.view.gate.is_open and any(summarize(each).op == PATCH.name for each in operations):
        require_upgraded_members(context.service.view, PATCH.noun)
    is_weak_by_default = context.params.level is not Level.STRONG and "consistency=" not in context.query
    is_weak_by_default &= not context.params.follows_policy
    if is_weak_by_default and any(summarize(operation).op in CHANGE_NAMES for operation in operations):
        context.upgrade_to_strong()  # The node's default level never weakens a change.
    context.count_operations(len(operations))
    if context.params.level is not Level.STRONG and any(summarize(each).op != "get" for each in operations):
        context.service.metrics.weak_write_batches += 1
    service, params, author = context.service, context.params, Author(context.caller.name, exempt_policies=exempted)
    batch = Batch(Kind.BULK, [], params.level, params.writes_needed, params.timeout_s, author)
    batch.reads_needed, batch.max_staleness_s = params.reads_needed, params.max_staleness_s
    run = BatchResults(context, batch.operations, operations)
    batch.session, batch.submitter = sessions.attach(context), _BatchSubmitter(context, results=run)
    await explained(context, run_batch(service.cluster.pipeline, batch, len(operations), _uses(operations), run))
    params, results = context.params, run.results
    is_bounded = params.max_staleness_s is not None
    needed = _replicas_needed(operations, params)
    receipt = batch_receipt(service.view, BOUNDED if is_bounded else params.level, needed)
    if not site_field(needed):
        receipt += site_field(params.reads_needed) or site_field(params.writes_needed)
    if is_bounded:
        receipt += proven_age_field(run.highest_age_s)
    if params.level is not Level.STRONG:  # Each result has the flags of its own write.
        receipt += flag_fields(flag for flag in DELIVERY_FLAGS if any(flag in result for result in results))
    return json_response({"results": results}, headers=f"KV-Receipt: {receipt}\r\n")


def _uses(operations: Sequence[ReceivedOperation]) -> Iterator[Use]:
    for each in map(summarize, operations):
        if isinstance(each.key, str):
            yield each.key.encode(), "change" if each.op in CHANGE_NAMES else "put" if each.op == "put" else "other"


def _check_bounded(context: RequestContext, operations: Sequence[ReceivedOperation]) -> None:
    """Check a batch that has a bound on staleness. The replay for an idempotency key would not keep that bound."""
    validation.reject_with_bound(**{str(IDEMPOTENCY_KEY): context.request.headers.get(IDEMPOTENCY_KEY)})
    validation.require_only_gets(any(summarize(each).op in ("put", "delete", *CHANGE_NAMES) for each in operations))


def _replicas_needed(operations: Sequence[ReceivedOperation], params: QueryParams) -> int | None:
    """Return how many replicas each operation needed, or None if the reads and the writes needed different numbers."""
    if params.reads_needed == params.writes_needed:
        return params.reads_needed
    counts = {params.reads_needed if summarize(each).op == "get" else params.writes_needed for each in operations}
    return counts.pop() if len(counts) == 1 else None
