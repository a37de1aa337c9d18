"""Refuses a generated idempotency key while its record could be missing although an earlier attempt was applied."""

from kvstore.api.failures.retry_advice import RETRY_ONLY_IF_HARMLESS
from kvstore.api.idempotency import generated_keys, request_ids
from kvstore.server.http.idempotency.keys import key_in_header
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.server.http.responses.problems import Problem


def require_current(context: RequestContext) -> None:
    """Raise Problem unless the time in the request's idempotency key, if it has one, fits the cluster's clock.

    replays.py still returns a stored response in place of the error. The error has the cluster's time, with which a
    client whose clock is wrong generates another key for a first attempt.
    """
    key, now_ms = key_in_header(context), context.service.view.cluster_time_ms()
    created_ms = generated_keys.time_of(key)
    if context.params.idempotency == request_ids.LOGGED and request_ids.is_uuid7(key):
        created_ms = request_ids.from_uuid7(key, 0).created_ms
    if created_ms is None:
        return
    if now_ms - created_ms > generated_keys.LIFETIME_MS:
        detail = (
            f"Outcome unknown: the idempotency key is {(now_ms - created_ms) // 1000:,} s old, so the result of an "
            f"earlier attempt may have been forgotten. This attempt was not applied. {RETRY_ONLY_IF_HARMLESS}"
        )
        raise Problem("outcome-unknown", detail, outcome="unknown", forgotten=True, cluster_time_ms=now_ms)
    if created_ms - now_ms > generated_keys.AHEAD_MS_MAX:
        detail = (
            f"Clock ahead: the time in the idempotency key is {(created_ms - now_ms) // 1000:,} s ahead of the "
            "cluster's clock. This attempt was not applied. Correct the clock that is wrong."
        )
        raise Problem("quorum-unavailable", detail, outcome="not-applied", cluster_time_ms=now_ms)
