"""Lets a version 7 UUID with `idempotency=logged` serve as the request id of a single-key write.

The request log needs a creation time by the cluster's clock, but a UUID has the time of its client. A write therefore
waits until that time has passed, because the primary would otherwise move its ballots ahead to it. An early time is
safe, and only makes the request log forget the id sooner.

A node of 0.6.0 takes the UUID for an ordinary idempotency key, and never looks in the request log. While such a node is
up, this release does the same. Before and after that, nodes may choose differently, so the idempotency record decides:
a write uses the log only once it has written a *claim* to that record, which no other attempt can then use.
"""

from __future__ import annotations

from time import monotonic
from zlib import crc32

from msgspec import msgpack
from msgspec.structs import replace

from kvstore.api.idempotency import request_ids
from kvstore.api.rules.validation import invalid_parameter
from kvstore.cluster.model.operations import AtomicOperation
from kvstore.cluster.model.requests import Condition, FencingToken, ReplicasUnavailable
from kvstore.cluster.protocol.writes.retries import RETENTION_MS
from kvstore.cluster.transactions.outcomes import TransactionRequest, TxnCompleted, TxnKeyReused
from kvstore.server.http.idempotency import atomic_writes, keys
from kvstore.server.http.idempotency.replays import NoRecord, RecordUnreadable
from kvstore.server.http.parsing.conditions import IDEMPOTENCY_KEY
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.server.http.responses.failures import RETRY_WITH_SAME_KEY, failure_problem, request_id_forgotten
from kvstore.server.http.responses.problems import Problem
from kvstore.storage.request_log import RequestId

AHEAD_MS_MAX = 5_000
"""The furthest that the time in a UUID may be ahead. By default, a node's own clock may be this far behind."""
CLAIM = b"logged"
"""The fingerprint in a claim. It matches no request, so release 0.6.0 refuses every attempt."""
_encode = msgpack.Encoder().encode


def put_checksum(
    value: bytes | None, content_type: str, condition: Condition, fence: FencingToken | None, ttl_ms: int
) -> int:
    """Return the checksum that tells a retry of a put or delete from another request. Replicas store it."""
    token = fence and (fence.lock, fence.number)
    return crc32(value or b"", crc32(_encode((value is None, content_type, condition, token, ttl_ms))))


def is_ready(context: RequestContext, request_id: RequestId) -> bool:
    """Return True if the write can start without a call of prepare()."""
    view = context.service.view
    age_ms = view.cluster_time_ms() - request_id.created_ms
    return 0 <= age_ms <= RETENTION_MS and view.gate.is_open and request_id.created_ms > view.mixed_until_ms


async def prepare(context: RequestContext, request_id: RequestId) -> bool:
    """Wait for the time in a UUID, and claim its idempotency record if necessary. Raises Problem.

    Return False if the write must use that record instead of the log. The UUID is then an ordinary idempotency key.
    """
    if is_ready(context, request_id):
        return True
    view, params = context.service.view, context.params
    deadline_s = monotonic() + params.timeout_s
    ahead_ms = request_id.created_ms - view.cluster_time_ms()
    if ahead_ms < -RETENTION_MS:
        raise request_id_forgotten(f"its time is {-ahead_ms // 1000:,} s behind the cluster's clock")
    if ahead_ms > 0:
        _require_time_to_wait(ahead_ms, params.timeout_s)
        await context.pause((ahead_ms + 1) / 1000)
    context.params = replace(params, idempotency="required")  # The idempotency record is that of an ordinary key.
    is_logged = is_ready(context, request_id) or await _may_use_log(context, request_id, deadline_s)
    left_s = max(deadline_s - monotonic(), 0.001)
    context.params = replace(params if is_logged else context.params, timeout_s=left_s)
    return is_logged


def _require_time_to_wait(ahead_ms: int, timeout_s: float) -> None:
    cause = f"the time in the UUID is {ahead_ms / 1000:,.1f} s ahead of the cluster's clock"
    if ahead_ms > AHEAD_MS_MAX:
        advice = f"correct the client's clock, or take the time from the response header {request_ids.CLUSTER_TIME}"
        raise invalid_parameter(IDEMPOTENCY_KEY, f"{cause}, and nothing was written; {advice}")
    if ahead_ms / 1000 > timeout_s / 2:
        detail = (
            f"Clock ahead: {cause}, which is more than half of the timeout. Nothing was written. "
            "Retry with the same Idempotency-Key, and correct the client's clock."
        )
        raise Problem("overloaded", detail, headers="Retry-After: 1\r\n", retry_after_s=1.0)


async def _may_use_log(context: RequestContext, request_id: RequestId, deadline_s: float) -> bool:
    """Claim the request's idempotency record, unless the write has used that record or should use it."""
    service = context.service
    majority = service.view.topology.majority
    try:
        return (await atomic_writes.read(context, context.name)).stored_outcome.fingerprint == CLAIM
    except RecordUnreadable:
        raise failure_problem(ReplicasUnavailable(majority, 0, ()), "written") from None
    except NoRecord:
        if service.view.runs_with_previous_release(request_id.created_ms):
            return False
    operations = [(context.name, AtomicOperation(None))]
    claim = keys.idempotency_key_of(context, CLAIM)
    request = TransactionRequest(operations, majority, deadline_s - monotonic(), claim, [])
    outcome = await service.cluster.transact(request, context.author)
    if isinstance(outcome, TxnCompleted | TxnKeyReused):
        return isinstance(outcome, TxnCompleted)
    raise failure_problem(outcome, "changed", unknown_advice=RETRY_WITH_SAME_KEY)
