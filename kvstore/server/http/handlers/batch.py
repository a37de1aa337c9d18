"""POST /v1/batch: many operations in one request. Not atomic: each has its own result, in order.

Operations on one key take effect in the order they stand in; different keys go side by side, a bounded number at a
time. One operation that is refused leaves the others alone.

They are begun as single requests are, by callback: a task and a future for each would cost more than the work itself.
What begins in one turn of the loop leaves this node together (cluster/coordination/writing/rounds.py, digest_reads.py).
"""

from __future__ import annotations

from itertools import chain

from kvstore.api.limits import BATCH_BODY_BYTES_MAX
from kvstore.server.http.handlers.batch_parsing import parse_batch, summarize
from kvstore.server.http.handlers.batch_run import prepare_run
from kvstore.server.http.handlers.kv import reparse_query
from kvstore.server.http.pipeline import sessions
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.server.http.responses.response import (
    HINTED,
    Response,
    batch_receipt,
    json_response,
)


async def post_batch(context: RequestContext) -> Response:
    """POST."""
    sessions.reject(context)
    operations = parse_batch(await context.read_body(BATCH_BODY_BYTES_MAX))
    reparse_query(context)
    service = context.service
    params = context.params
    run = await prepare_run(context, operations, context.body_bytes)
    context.audit_entries = run.audit_entries(operations)
    context.traced_keys = chain(
        context.traced_keys, (key.encode() for operation in operations if type(key := summarize(operation).key) is str)
    )
    results = await run.results(operations)
    receipt = batch_receipt(service.view, params.level)
    if any("hinted" in result for result in results):
        receipt += HINTED  # which of them, their own results say
    return json_response({"results": results}, headers=f"KV-Receipt: {receipt}\r\n")
