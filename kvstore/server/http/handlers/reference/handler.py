"""Handles GET / and GET /openapi.json, which describe the node and its HTTP API."""

from __future__ import annotations

from collections.abc import Callable
from html import escape

from kvstore.server.http.handlers.reference.document import JsonObject, MethodsByPath, build_document
from kvstore.server.http.handlers.reference.rendering import (
    CONTENT_SECURITY_POLICY,
    html_page,
    html_reference,
    markdown_page,
)
from kvstore.server.http.parsing.media_types import asks_for
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.server.http.pipeline.service import HttpService
from kvstore.server.http.responses.response import NOSNIFF, Response, json_response
from kvstore.server.metrics import VERSION

EXAMPLE_URL = "http://127.0.0.1:7001"
"""The URL in the examples, which is the first node of `kvstore dev`. The HTML page shows the node's own URL instead."""


class ReferenceHandlers:
    """Serves the node's home page and the OpenAPI document."""

    def __init__(self, service: HttpService, served_routes: Callable[[], MethodsByPath]) -> None:
        """Create the handlers. `served_routes` is a function because the route table itself contains these handlers."""
        self._service = service
        self._served_routes = served_routes
        self._document: JsonObject = {}
        self._built_for = (0, 0)
        """The number of replicas and of partitions for which the cached OpenAPI document was built."""

    async def openapi(self, context: RequestContext) -> Response:
        """Handle GET /openapi.json: respond with the OpenAPI document."""
        return json_response(self._current_document())

    async def home(self, context: RequestContext) -> Response:
        """Handle GET /: respond with a JSON summary of the node, or with the reference as HTML or Markdown."""
        request = context.request
        if asks_for(request.headers, "text/html"):
            own_url = f"{self._service.scheme}://{escape(request.headers.get('Host', ''))}"
            document = self._current_document()
            is_for_console = request.headers.get("X-Requested-With") == "console"
            page = html_reference(document) if is_for_console else html_page(document, self._service.view)
            page = page.replace(EXAMPLE_URL, own_url)
            headers = (
                f"Content-Type: text/html; charset=utf-8\r\nContent-Security-Policy: {CONTENT_SECURITY_POLICY}\r\n"
            )
        elif asks_for(request.headers, "text/markdown"):
            page = markdown_page(self._current_document())
            headers = "Content-Type: text/markdown; charset=utf-8\r\n"
        else:
            return json_response(self._summary(), headers="Vary: Accept\r\n")
        return Response(200, f"{headers}{NOSNIFF}Cache-Control: no-store\r\nVary: Accept\r\n", page.encode())

    def _current_document(self) -> JsonObject:
        """Return the OpenAPI document, and rebuild it first if the number of replicas or partitions has changed."""
        topology = self._service.view.topology
        if (shape := (topology.n, topology.partitions)) != self._built_for:
            self._document = build_document(self._served_routes(), self._service.value_bytes_max, *shape)
            self._built_for = shape
        return self._document

    def _summary(self) -> JsonObject:
        view = self._service.view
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
