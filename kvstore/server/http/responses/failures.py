"""Converts the result of a failed cluster operation to an HTTP error that says whether the data may have changed."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, assert_never

from kvstore.api.failures.error_mapping import conflict_error, quota_error
from kvstore.api.failures.policy_errors import history_needs_strong_error, size_limit_error
from kvstore.api.failures.retry_advice import RETRY_ONLY_IF_HARMLESS
from kvstore.api.headers.sessions import version_lost_error
from kvstore.cluster.model import requests
from kvstore.cluster.model.consistency import BOUNDED
from kvstore.cluster.model.locks.register import RegisterError
from kvstore.cluster.model.outbox import OutboxFull
from kvstore.errors import Outcome
from kvstore.server.http.responses.problems import Problem, idempotency_key_reused, overloaded
from kvstore.server.http.responses.receipts import format_receipt, site_named_by
from kvstore.server.member.cluster_view import ClusterView
from kvstore.storage.ballot import version_text

_NotApplied = (
    requests.Conflict
    | requests.InvalidFence
    | requests.NodeOverloaded
    | requests.NoDiskSpace
    | requests.OverQuota
    | requests.PolicyViolation
    | requests.ReplicasUnavailable
    | OutboxFull
)
Failure = _NotApplied | requests.TimedOut | requests.Unknown
KeyRequest = requests.ReadRequest | requests.ListRequest
RETRY_WITHOUT_KEY = f"The write may have been applied. {RETRY_ONLY_IF_HARMLESS}"
RETRY_WITH_SAME_KEY = (
    "The write may have been applied, or may still be. To find out, retry with the same Idempotency-Key."
)
"""The advice in the error response to a write that has an idempotency key and an unknown outcome."""
TOO_BUSY = "all nodes are up, but the cluster was too busy to finish this request in time"
RETRY_AFTER_S_MAX = 5.0
"""The longest delay that is suggested after a queue has rejected a request. One slow write can inflate a queue's
estimate to minutes, and a client gives up at once if the delay exceeds its timeout.
"""


def failure_problem(
    outcome: Failure | Exception,
    verb: str,
    condition: requests.Condition = requests.ALWAYS,
    unknown_advice: str = RETRY_WITHOUT_KEY,
) -> Problem:
    """Return the HTTP error that explains why an operation failed, or why its outcome is unknown.

    Args:
        outcome: The result of the operation. If it is an exception, that exception is raised.
        verb: "read", "written", "deleted" or "changed". It completes the sentence "Nothing was ...".
        condition: The condition of the write, used to explain a conflict.
        unknown_advice: What the client should do if the outcome is unknown.
    """
    no_change: Outcome = "none" if verb == "read" else "not-applied"
    match outcome:
        case Exception():
            raise outcome
        case requests.Conflict() | requests.InvalidFence():
            return Problem.from_error(conflict_error(outcome, verb, condition))
        case requests.NodeOverloaded(retry_after_s=wait_s):
            detail = f"Overloaded: too many requests are queued to finish this one in time. Nothing was {verb}."
            problem = overloaded(f"{detail} Try again later.", min(wait_s, RETRY_AFTER_S_MAX))
            problem.explicit_outcome = no_change
            return problem
        case requests.NoDiskSpace(reason=reason):
            detail = f"{reason}. Nothing was {verb}. Other nodes may have free disk space."
            return Problem("disk-full", detail, outcome=no_change)
        case requests.PolicyViolation() | requests.OverQuota():
            return _policy_problem(outcome)
        case requests.ReplicasUnavailable():
            return _unavailable_problem(outcome, verb, no_change)
        case OutboxFull():
            detail = (
                "Outbox full: this node has no space for more weak changes until it has delivered the "
                "waiting ones. Nothing was written. Bring the missing nodes back."
            )
            return Problem("quorum-unavailable", detail, outcome=no_change, needed=1, got=0, outbox_full=True)
        case requests.TimedOut(needed=needed, got=got):
            advice = (
                "Nothing was deleted. It is safe to retry." if verb == "deleted" else "It is safe to retry the read."
            )
            detail = f"Timeout: {got} of {_required_replicas(needed)} replied in time. {advice}"
            problem = Problem("timeout", detail, outcome="none", **_quorum_fields(needed, got))
            problem.if_overloaded = Problem("timeout", f"Overloaded: {TOO_BUSY}. {advice}", **problem.fields)
            return problem
        case requests.Unknown(is_id_forgotten=True):
            return request_id_forgotten("the key's request log may have dropped its result")
        case requests.Unknown():
            return idempotency_key_reused() if outcome.is_id_reused else _unknown_problem(outcome, verb, unknown_advice)
        case _:
            assert_never(outcome)


@contextmanager
def register_errors(verb: str, unknown_advice: str = RETRY_WITHOUT_KEY) -> Iterator[None]:
    """Convert a failed read or update of an internal key to an HTTP error, as failure_problem() does."""
    try:
        yield
    except RegisterError as error:
        outcome = error.reason if isinstance(error.reason, Failure) else error
        raise failure_problem(outcome, verb, unknown_advice=unknown_advice) from None


def _unavailable_problem(outcome: requests.ReplicasUnavailable, verb: str, no_change: Outcome) -> Problem:
    needed, got, reason = outcome.needed, outcome.got, outcome.reason
    replicas = f"{got} of {_required_replicas(needed)}"
    if reason:
        detail = f"this node cannot serve the request now ({reason}). Nothing was {verb}. Try another node."
    else:
        detail = (
            f"{replicas} could be reached in time. Nothing was {verb}. "
            "Try another node, or wait until more nodes are up."
        )
    problem = Problem(
        "quorum-unavailable", f"Quorum unavailable: {detail}", outcome=no_change, **_quorum_fields(needed, got)
    )
    if not reason:
        problem.if_overloaded = overloaded(f"Overloaded: {TOO_BUSY}. Nothing was {verb}. Try again later.")
        problem.detail_if_unhealthy = f"Quorum unavailable: {replicas} could serve the request. Nothing was {verb}."
    return problem


def _unknown_problem(outcome: requests.Unknown, verb: str, advice: str) -> Problem:
    detail = f"Outcome unknown: {outcome.got} of {_required_replicas(outcome.needed)} acknowledged the write. {advice}"
    fields = _quorum_fields(outcome.needed, outcome.got)
    if verb == "written":  # The client can compare this version with the key's to see if the write was applied.
        fields["version"] = None if outcome.version is None else version_text(outcome.version)
    problem = Problem("outcome-unknown", detail, outcome="unknown", **fields)
    problem.if_overloaded = Problem(problem.code, f"Outcome unknown: {TOO_BUSY}. {advice}", **problem.fields)
    return problem


def request_id_forgotten(reason: str) -> Problem:
    """Return the HTTP error for a write that cannot be told from a retry, so that further attempts are useless."""
    detail = (
        f"Outcome unknown: the request id is too old, because {reason}. If this was the first attempt, correct the "
        f"client's clock, which is behind. Otherwise the write may have been applied. {RETRY_ONLY_IF_HARMLESS}"
    )
    return Problem("outcome-unknown", detail, outcome="unknown", forgotten=True)


def _policy_problem(violation: requests.PolicyViolation | requests.OverQuota) -> Problem:
    if isinstance(violation, requests.OverQuota):
        return Problem.from_error(quota_error(violation))
    if not (limit := violation.value_bytes_max):
        return Problem.from_error(history_needs_strong_error(violation.prefix))
    problem = Problem.from_error(size_limit_error(violation.prefix, violation.key, limit))
    problem.explicit_outcome = "not-applied"
    return problem


def key_problem(view: ClusterView, request: KeyRequest, outcome: Failure | Exception, verb: str = "read") -> Problem:
    """Return the HTTP error for a failed read or listing of keys, including its KV-Receipt header.

    A request that lists keys in order to change them passes its own `verb`, such as "deleted".
    """
    problem = failure_problem(outcome, verb)
    acks = outcome.acks if isinstance(outcome, requests.Conflict) else getattr(outcome, "got", 0)
    is_bounded = isinstance(request, requests.ReadRequest) and request.max_staleness_s is not None
    level = BOUNDED if is_bounded else request.level
    problem.receipt_header = format_receipt(view, level, request.needed, acks, getattr(outcome, "replicas", ()))
    return problem


def version_lost_problem(
    view: ClusterView, request: requests.ReadRequest, outcome: requests.VersionMissing, *, has_session: bool
) -> Problem:
    """Return the HTTP error for a read that requires a version of a key that the cluster does not have.

    A read with `at-least` gets the documented status 503, unless the version was lost by restoring a backup. The
    `lost_version` field tells clients not to retry.
    """
    error = version_lost_error(request.at_least)
    code = error.code if has_session or outcome.is_before_restore else "quorum-unavailable"
    problem = Problem(code, error.detail, outcome="none", needed=int(outcome.needed), got=outcome.got, **error.fields)
    problem.receipt_header = format_receipt(view, request.level, request.needed, outcome.got, outcome.replicas)
    return problem


def _required_replicas(count: int) -> str:
    place = f" for the site {site}" if (site := site_named_by(count)) else ""
    return ("1 required replica" if count == 1 else f"{count} required replicas") + place


def _quorum_fields(needed: int, got: int) -> dict[str, Any]:
    return {"needed": int(needed), "got": got} | ({"site": site} if (site := site_named_by(needed)) else {})


def require_upgraded_members(view: ClusterView, feature: str) -> None:
    """Raise Problem unless all members have the latest protocol. `feature` is a noun, such as "a token lease"."""
    if not view.gate.is_open:
        raise Problem("not-yet-supported", view.gate.refusal(feature))
