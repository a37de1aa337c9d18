"""Turns an exception that a request raised into an HTTP error response."""

import structlog
from aiohttp import web

from kvstore.api.paths import BATCH, LISTING
from kvstore.server.http.responses.problems import (
    Problem,
    adjust_for_membership_change,
    adjust_for_unhealthy_members,
    problem_response,
)
from kvstore.server.http.responses.receipts import rejection_receipt
from kvstore.server.http.responses.response import Response
from kvstore.server.member.cluster_view import ClusterView

PATHS_WITH_RECEIPT = (LISTING, BATCH)
"""The path prefixes whose responses, including errors, always report the consistency level and replicas in a KV-Receipt
header.
"""

log = structlog.get_logger()


def render_problem(
    problem: Problem, view: ClusterView, method: str, path: str, request_id: str, level: str = ""
) -> Response:
    """Convert an error to an HTTP response, and add a KV-Receipt header if the request's path always gets one."""
    problem = adjust_for_membership_change(adjust_for_unhealthy_members(problem, view), view)
    if not problem.receipt_header and path.startswith(PATHS_WITH_RECEIPT):
        problem.receipt_header = rejection_receipt(view, level)
    return problem_response(problem, method, request_id)


def unexpected_error_problem(error: Exception, method: str, logged_path: str, request_id: str) -> Problem:
    """Return the HTTP error for an unexpected exception, which is any exception that is not a KvstoreError.

    An unreadable body is the client's mistake. Any other exception is a bug, so it is logged and gives a 500 response.
    Call this function from the `except` block, so that the log gets the traceback.
    """
    if isinstance(error, web.RequestPayloadError):
        return Problem("bad-request", "Invalid request body: it has malformed chunks, or it ended early.", close=True)
    log.exception("request failed", request_id=request_id, method=method, path=logged_path)
    is_read = method in ("GET", "HEAD")
    write_advice = "The write may have been applied, and a retry without its Idempotency-Key could apply it twice."
    advice = "It is safe to retry the read." if is_read else write_advice
    detail = f"Internal error. {advice} The log of this node has the details, under the request id {request_id}."
    return Problem("internal", detail, outcome="none" if is_read else "unknown")
