"""Error responses in the format of RFC 9457 (problem details).

The `outcome` field of a problem document tells the client whether its write may have been applied.
"""

import math
from importlib import resources
from typing import Any

import msgspec

from kvstore.api.failures.error_origin import PROBLEM_TYPE_PREFIX
from kvstore.api.idempotency.fingerprints import KEY_REUSED_DETAIL, VERSION
from kvstore.errors import KvstoreError, Outcome
from kvstore.server.http.responses.response import NOSNIFF, Response
from kvstore.server.member.cluster_view import ClusterView

OPENAPI_JSON: bytes = resources.files("kvstore.server.http").joinpath("openapi.json").read_bytes()
"""The contents of openapi.json, which describes the HTTP API and lists its error codes."""
CODES: dict[str, tuple[int, str]] = {
    code: (entry["status"], entry["title"]) for code, entry in msgspec.json.decode(OPENAPI_JSON)["x-problems"].items()
}
"""The HTTP status and the title of each error code."""

_PROBLEM_HEADERS = f"Content-Type: application/problem+json\r\n{NOSNIFF}"

ProblemField = str | int | float | list[str] | None
"""The types that a field of a JSON error response (RFC 9457) can have."""


class Problem(KvstoreError):
    """An error that becomes an HTTP error response. It adds HTTP details, such as headers, to a KvstoreError."""

    def __init__(
        self,
        code: str,
        detail: str,
        *,
        outcome: Outcome | None = None,
        status: int | None = None,
        headers: str = "",
        close: bool = False,
        **fields: Any,
    ) -> None:
        """Create a problem.

        Args:
            code: An error code from CODES.
            detail: The message for the user.
            outcome: Whether the request changed data. Leave it out if no work was started.
            status: An HTTP status to use instead of the usual one for the code, such as 414 for `too-large`.
            headers: Additional header lines, each ending in CRLF.
            close: Close the connection, because its remaining bytes cannot be trusted or are not worth reading.
            **fields: Additional fields of the problem document.
        """
        super().__init__(detail, code=code, status=status, **fields)
        self.explicit_outcome = outcome
        self.headers = headers
        self.close = close
        self.receipt_header = ""
        """The value of the KV-Receipt header of the response. It is empty if no replica was contacted."""
        self.if_overloaded: Problem | None = None
        """The error to report instead if no member is down, so that the replicas were only too slow."""
        self.detail_if_unhealthy = ""
        """The message to use instead if members are up but unhealthy. It is empty if `detail` fits that case too."""

    @classmethod
    def from_error(cls, error: KvstoreError) -> Problem:
        """Convert an error from outside the HTTP layer, such as a validation error, to a Problem."""
        return error if isinstance(error, Problem) else Problem(error.code, error.detail, **error.fields)


def adjust_for_membership_change(problem: Problem, view: ClusterView) -> Problem:
    """Reword a "quorum unavailable" error during a membership change, when its count of replicas would mislead."""
    topology = view.topology
    is_member = topology.epoch and view.node_name in topology.by_name
    if problem.code in ("quorum-too-small", "quorum-too-large") and not is_member:
        detail = "Quorum unavailable: this node is not a member of a cluster. Nothing was done. Try another node."
        return Problem("quorum-unavailable", detail)
    if problem.code == "quorum-unavailable" and topology.moving_partitions and not topology.is_ending:
        problem.detail += (
            " Partitions are being rebalanced, so requests need both the old and the new replicas. See `kvstore "
            "cluster progress`, and run `kvstore cluster abort` if the nodes that it waits for do not come back."
        )
    return problem


def adjust_for_unhealthy_members(problem: Problem, view: ClusterView) -> Problem:
    """Name the members that are up but unhealthy in an error about too few replicas, so that they do not seem down."""
    if problem.code in ("quorum-unavailable", "timeout", "outcome-unknown") and (causes := view.describe_unhealthy()):
        detail = problem.detail_if_unhealthy or problem.detail
        problem.detail = f"{detail} Some members are up but unhealthy ({causes}). See `kvstore status`."
    return problem


def adjust_for_overload(problem: Problem, view: ClusterView, took_s: float) -> Problem:
    """Report a request that ran out of time as overload, and not as missing replicas, if all members are up."""
    if (adjusted := problem.if_overloaded) is None or not view.is_every_member_responsive(took_s):
        return problem
    adjusted.explicit_outcome = problem.explicit_outcome
    adjusted.receipt_header = problem.receipt_header
    adjusted.fields = {**problem.fields, **adjusted.fields}
    return adjusted


def _outcome_if_not_started(method: str) -> Outcome:
    """Return the `outcome` field of the error response to a request that was rejected before any work started."""
    return "none" if method in ("GET", "HEAD", "OPTIONS") else "not-applied"


def problem_document(problem: Problem, default_outcome: Outcome, request_id: str) -> dict[str, ProblemField]:
    """Return the JSON fields of an error response (RFC 9457). `default_outcome` is used if the error has no outcome."""
    status, title = CODES[problem.code]
    return {
        "type": PROBLEM_TYPE_PREFIX + problem.code,
        "title": title,
        "status": problem.status or status,
        "detail": problem.detail,
        "code": problem.code,
        "outcome": problem.explicit_outcome or default_outcome,
        "request_id": request_id,
        **problem.fields,
    }


def problem_response(problem: Problem, method: str, request_id: str) -> Response:
    """Return an HTTP response whose body describes the error as JSON (RFC 9457)."""
    body = msgspec.json.encode(problem_document(problem, _outcome_if_not_started(method), request_id))
    receipt = f"KV-Receipt: {problem.receipt_header}\r\n" if problem.receipt_header else ""
    headers = f"{_PROBLEM_HEADERS}Cache-Control: no-store\r\n{receipt}{problem.headers}"
    response = Response(problem.status or CODES[problem.code][0], headers, body)
    response.keep_alive = not problem.close
    return response


def overloaded(detail: str, retry_after_s: float = 1.0) -> Problem:
    """Return a 503 `overloaded` error with a Retry-After header."""
    header = f"Retry-After: {max(1, math.ceil(retry_after_s))}\r\n"
    return Problem("overloaded", detail, headers=header, retry_after_s=retry_after_s)


def idempotency_key_reused() -> Problem:
    """Return the HTTP error for an idempotency key that an earlier, different request has used."""
    return Problem("idempotency-key-reused", KEY_REUSED_DETAIL, fingerprint_version=VERSION)


def warn_of_earlier_attempt(error: KvstoreError, *, is_unknown: bool = True) -> Problem:
    """Add a warning to an error message: an earlier attempt of the same request may have been applied.

    If `is_unknown` is true, also set the error's `outcome` field to `unknown`.
    """
    problem = Problem.from_error(error)
    problem.if_overloaded = None  # Its message would lack the warning.
    problem.detail_if_unhealthy = ""
    problem.detail += " An earlier attempt of this request may have been applied."
    if is_unknown:
        problem.explicit_outcome = "unknown"
    return problem
