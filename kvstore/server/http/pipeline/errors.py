"""Turns an exception that a request raised into an HTTP error response."""

from __future__ import annotations

import structlog
from aiohttp import web

from kvstore.api.paths import BATCH, LISTING, TOKENS
from kvstore.cluster.model.keys import escape_key
from kvstore.server.auth.tokens import redact_secrets
from kvstore.server.http.request_types import AnyRequest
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
LOGGED_PATH_BYTES_MAX = 200
"""A request path is cut to this length in the log, so that a long key cannot flood the log."""

log = structlog.get_logger()


def render_problem(
    problem: Problem, view: ClusterView, method: str, path: str, request_id: str, level: str = ""
) -> Response:
    """Convert an error to an HTTP response, and add a KV-Receipt header if the request's path always gets one."""
    problem = adjust_for_membership_change(adjust_for_unhealthy_members(problem, view), view)
    if not problem.receipt_header and path.startswith(PATHS_WITH_RECEIPT):
        problem.receipt_header = rejection_receipt(view, level)
    return problem_response(problem, method, request_id)


def unexpected_error_problem(error: Exception, request: AnyRequest, request_id: str) -> Problem:
    """Return the HTTP error for an unexpected exception, which is any exception that is not a KvstoreError.

    An unreadable body is the client's mistake. Any other exception is a bug, so it is logged and gives a 500 response.
    Call this function from the `except` block, so that the log gets the traceback.
    """
    if isinstance(error, web.RequestPayloadError):
        return Problem("bad-request", "Invalid request body: it has malformed chunks, or it ended early.", close=True)
    log.exception("request failed", request_id=request_id, method=request.method, path=loggable_path(request))
    is_read = request.method in ("GET", "HEAD")
    advice = "It is safe to retry the read." if is_read else "The write may have been applied. Read before you retry."
    detail = f"Internal error. {advice} The log of this node has the details, under the request id {request_id}."
    return Problem("internal", detail, outcome="none" if is_read else "unknown")


def loggable_path(request: AnyRequest) -> str:
    """Return the request's path in a form that is safe to log: escaped, and without the query or any access token."""
    path = redact_secrets(request.raw_path.partition("?")[0])
    path = TOKENS if path.startswith(TOKENS) else path  # A request to revoke a token may have the secret in its path.
    return escape_key(path.encode("utf-8", "surrogateescape")[:LOGGED_PATH_BYTES_MAX])
