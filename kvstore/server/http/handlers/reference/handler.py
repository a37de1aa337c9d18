"""Handles GET / and GET /openapi.json, which describe the node and its HTTP API."""

from html import escape

from kvstore.server.http.handlers.reference import rendering
from kvstore.server.http.handlers.reference.document import JsonObject, build_document
from kvstore.server.http.parsing.media_types import asks_for
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.server.http.pipeline.service import HttpService
from kvstore.server.http.responses.response import NOSNIFF, Response, json_response
from kvstore.server.member.cluster_view import ClusterView
from kvstore.server.metrics import VERSION

EXAMPLE_URL = "http://127.0.0.1:7001"
"""The URL in the examples, which is the first node of `kvstore dev`. The HTML page shows the node's own URL instead."""


async def openapi(context: RequestContext) -> Response:
    return json_response(_document(context.service))


async def home(context: RequestContext) -> Response:
    """Handle GET /: respond with a JSON summary of the node, or with the reference as HTML or Markdown."""
    service, headers = context.service, context.request.headers
    if asks_for(headers, "text/html"):
        document = _document(service)
        is_for_console = headers.get("X-Requested-With") == "console"
        page = rendering.html_reference(document) if is_for_console else rendering.html_page(document, service.view)
        page = page.replace(EXAMPLE_URL, f"{service.scheme}://{escape(headers.get('Host', ''))}")
        if service.access is not None:
            page = rendering.with_token_header(page)
        policy = rendering.CONTENT_SECURITY_POLICY
        lines = f"Content-Type: text/html; charset=utf-8\r\nContent-Security-Policy: {policy}\r\n"
    elif asks_for(headers, "text/markdown"):
        page = rendering.markdown_page(_document(service))
        lines = "Content-Type: text/markdown; charset=utf-8\r\n"
    else:
        return json_response(_summary(service.view), headers="Vary: Accept\r\n")
    return Response(200, f"{lines}{NOSNIFF}Cache-Control: no-store\r\nVary: Accept\r\n", page.encode())


def _document(service: HttpService) -> JsonObject:
    return build_document(service.value_bytes_max, service.view.topology.n, service.view.topology.partitions)


def _summary(view: ClusterView) -> JsonObject:
    reasons = view.not_ready_reasons()
    return {
        "name": "kvstore",
        "version": VERSION,
        "node": view.node_name,
        "cluster": view.cluster_name,
        "status": "not ready" if reasons else "ready",
        "reasons": reasons,
        "api": "/openapi.json",
    }
