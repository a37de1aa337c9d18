"""Lets a version 7 UUID with `idempotency=logged` serve as the request id of a single-key write.

The request log needs a creation time by the cluster's clock, but a UUID has the time of its client. A write therefore
waits until that time has passed, because the primary would otherwise move its ballots ahead to it. An early time is
safe, and only makes the request log forget the id sooner.
"""

from time import monotonic
from zlib import crc32

from msgspec import msgpack
from msgspec.structs import replace

from kvstore.api.idempotency import request_ids
from kvstore.api.rules.validation import invalid_parameter
from kvstore.cluster.model.requests import Condition, FencingToken
from kvstore.cluster.protocol.writes.retries import RETENTION_MS
from kvstore.server.http.parsing.conditions import IDEMPOTENCY_KEY
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.server.http.responses.failures import request_id_forgotten
from kvstore.server.http.responses.problems import Problem
from kvstore.storage.request_log import RequestId

AHEAD_MS_MAX = 5_000
"""The furthest that the time in a UUID may be ahead. By default, a node's own clock may be this far behind."""
_encode = msgpack.Encoder().encode


def put_checksum(
    value: bytes | None, content_type: str, condition: Condition, fence: FencingToken | None, ttl_ms: int
) -> int:
    """Return the checksum that tells a retry of a put or delete from another request. Replicas store it."""
    token = fence and (fence.lock, fence.number)
    return crc32(value or b"", crc32(_encode((value is None, content_type, condition, token, ttl_ms))))


def is_ready(context: RequestContext, request_id: RequestId) -> bool:
    """Return True if the write can start without a call of prepare()."""
    return 0 <= context.service.view.cluster_time_ms() - request_id.created_ms <= RETENTION_MS


async def prepare(context: RequestContext, request_id: RequestId) -> None:
    """Wait for the time in a UUID, and take that wait from the request's timeout. Raises Problem."""
    params, began_s = context.params, monotonic()
    ahead_ms = request_id.created_ms - context.service.view.cluster_time_ms()
    if ahead_ms < -RETENTION_MS:
        raise request_id_forgotten(f"its time is {-ahead_ms // 1000:,} s behind the cluster's clock")
    if ahead_ms > 0:
        _require_time_to_wait(ahead_ms, params.timeout_s)
        await context.pause((ahead_ms + 1) / 1000)
        context.params = replace(params, timeout_s=max(params.timeout_s - (monotonic() - began_s), 0.001))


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
