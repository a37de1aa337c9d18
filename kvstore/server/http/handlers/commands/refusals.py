"""The HTTP errors for the refusals of the pipeline."""

from kvstore.api.failures.retry_advice import RETRY_ONLY_IF_HARMLESS
from kvstore.api.idempotency import request_ids, secret_checksums
from kvstore.api.idempotency.erased_results import result_erased
from kvstore.api.idempotency.fingerprints import mismatch_error
from kvstore.api.rules.validation import invalid_parameter
from kvstore.cluster.commands.batches import NotStarted
from kvstore.cluster.commands.command import Refused
from kvstore.cluster.commands.retries.refusals import Reason, RetryRefused
from kvstore.errors import KvstoreError
from kvstore.server.http.parsing.conditions import IDEMPOTENCY_KEY
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.server.http.responses.failures import failure_problem, request_id_forgotten
from kvstore.server.http.responses.problems import Problem, idempotency_key_reused, overloaded
from kvstore.server.http.responses.response import REPLAYED

_UNKNOWN_OUTCOMES = {
    Reason.OTHER_SECRET: secret_checksums.OTHER_SECRET,
    Reason.RUNNING: "Outcome unknown: the first request with this Idempotency-Key is still running, or its node has "
    "crashed. That request may have been applied.",
    Reason.KEYS_REMAIN: "Outcome unknown: an earlier weak prefix delete with this Idempotency-Key was applied, but "
    "some replicas still have keys from before it ended. Delete the prefix again with a new Idempotency-Key.",
    Reason.ERASURE_UNKNOWN: "Result unavailable: too few replicas replied to check whether the stored result has an "
    "erased value. Retry with the same Idempotency-Key.",
    Reason.CHANGE_UNKNOWN: "Outcome unknown: an earlier attempt of this change may have been stored, either by another "
    "node or before this node's oldest remembered change_id. This retry was not applied.",
}
_UNSUPPORTED_KEYS = {
    Reason.WEAK_WRITE: "automatic idempotency keys require a strong write; retry",
    Reason.NO_RECORD: "the idempotency record could not be stored; retry",
    Reason.DELETE_NEEDS_SPACE: "the disk is too full for an idempotency record; retry the delete",
}


def problem_of(context: RequestContext, refusal: Refused | RetryRefused) -> KvstoreError:
    if isinstance(refusal, Refused):
        if refusal.outcome is NotStarted.TIMED_OUT:
            return overloaded("Overloaded: the request has used up its timeout. Nothing was deleted. Retry later.")
        return failure_problem(refusal.outcome, refusal.verb)
    match refusal.reason, refusal.facts:
        case reason, _ if reason in _UNKNOWN_OUTCOMES:
            return Problem("outcome-unknown", _UNKNOWN_OUTCOMES[reason], outcome="unknown")
        case reason, _ if reason in _UNSUPPORTED_KEYS:
            error: KvstoreError = invalid_parameter(
                "idempotency", f"{_UNSUPPORTED_KEYS[reason]} without an Idempotency-Key"
            )
            error.fields = {**error.fields, **(_weak_defaults(context) if reason is Reason.WEAK_WRITE else {})}
            return error
        case Reason.LOCAL_WRITE, _:
            cause = "an Idempotency-Key needs a majority of all replicas, so it cannot be used with a local quorum"
            return invalid_parameter("w", f"{cause}; leave out the key, or choose consistency=strong without w")
        case Reason.OTHER_REQUEST, (fingerprint, stored):
            if (error := mismatch_error(fingerprint, stored)).outcome == "unknown":
                return Problem(error.code, error.detail, outcome="unknown")
            return idempotency_key_reused()
        case Reason.INTERRUPTED, _:
            detail = (
                "Outcome unknown: the node that ran the first request with this Idempotency-Key is unreachable. "
                "That request may have been applied in part or in full, and a retry needs a new key. "
            )
            return Problem("outcome-unknown", detail + RETRY_ONLY_IF_HARMLESS, outcome="unknown", interrupted=True)
        case Reason.NOT_REPLICATED, _:
            return not_replicated(context)
        case Reason.SESSION_UNREAD, _:
            detail = "Timeout: the batch has run, but its keys could not be read for the session. Retry it unchanged."
            return Problem("timeout", detail, outcome="unknown")
        case Reason.ERASED, (key,):
            return erased(key)
        case _:
            return _clock_problem(refusal.reason, *refusal.facts)


def _clock_problem(reason: Reason, offset_ms: int, now_ms: int = 0) -> KvstoreError:
    seconds = f"{offset_ms // 1000:,} s"
    uuid_ahead = f"the time in the UUID is {offset_ms / 1000:,.1f} s ahead of the cluster's clock"
    match reason:
        case Reason.TOO_OLD:
            detail = (
                f"Outcome unknown: the idempotency key is {seconds} old, so the result of an earlier attempt may have "
                f"been forgotten. This attempt was not applied. {RETRY_ONLY_IF_HARMLESS}"
            )
            return Problem("outcome-unknown", detail, outcome="unknown", forgotten=True, cluster_time_ms=now_ms)
        case Reason.CLOCK_AHEAD:
            detail = (
                f"Clock ahead: the time in the idempotency key is {seconds} ahead of the cluster's clock. This attempt "
                "was not applied. Correct the clock that is wrong."
            )
            return Problem("quorum-unavailable", detail, outcome="not-applied", cluster_time_ms=now_ms)
        case Reason.UUID_FAR_AHEAD:
            advice = f"correct the client's clock, or take the time from the response header {request_ids.CLUSTER_TIME}"
            return invalid_parameter(IDEMPOTENCY_KEY, f"{uuid_ahead}, and nothing was written; {advice}")
        case Reason.UUID_AHEAD:
            return overloaded(
                f"Clock ahead: {uuid_ahead}, which is more than half of the timeout. Nothing was written. "
                "Retry with the same Idempotency-Key, and correct the client's clock."
            )
        case _:
            return request_id_forgotten(f"its time is {seconds} behind the cluster's clock")


def not_replicated(context: RequestContext) -> Problem:
    needed = context.params.writes_needed
    detail = (
        "Outcome unknown: an earlier request with this Idempotency-Key was applied, but its writes have not been "
        f"confirmed on {needed} replicas. Retry with the same Idempotency-Key once enough replicas are up."
    )
    return Problem("outcome-unknown", detail, outcome="unknown", needed=needed)


def erased(key: bytes) -> Problem:
    error = result_erased(key.decode())
    return Problem(error.code, error.detail, outcome="unknown", headers=REPLAYED, **error.fields)


def _weak_defaults(context: RequestContext) -> dict[str, str | None]:
    """Return the level that policies gave the request, and a prefix of its key whose keys all have those defaults."""
    if not context.has_consistency_policies or "consistency=" in context.query:
        return {}
    index, name = context.service.view.policies.consistency, getattr(context, "name", None)
    prefix = None if name is None else max(filter(name.startswith, index.prefixes), default=None)
    shared = prefix.decode() if prefix is not None and {*index.prefixes_under(prefix)} == {prefix} else None
    return {"weak_prefix": shared} | (
        {"consistency": str(context.params.level)} if context.params.follows_policy else {}
    )
