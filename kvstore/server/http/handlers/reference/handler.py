"""What this node says about itself and its interface: at `/` for people, at /openapi.json for programs.

The latter is OpenAPI 3.1: the texts of openapi.json, joined with the table of routes and this node's limits. In that
file `{"use": NAME}` stands for one of its `parts`, or for what is told here; what stands beside it goes first.

docs/http.md is that reference, too: `curl -H 'Accept: text/markdown' http://127.0.0.1:7001/ > docs/http.md`.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from html import escape

from aiohttp import hdrs

from kvstore.server.http.handlers.reference.content import Block, Heading, reference
from kvstore.server.http.handlers.reference.document import JsonObject, build_document
from kvstore.server.http.handlers.reference.rendering import PAGE, POLICY, STYLE, _html, _link, anchor_of, markdown
from kvstore.server.http.parsing.bodies import accepts
from kvstore.server.http.pipeline.context import HttpService, RequestContext
from kvstore.server.http.responses.response import NOSNIFF, Response, json_response
from kvstore.server.metrics import VERSION

EXAMPLE_URL = "http://127.0.0.1:7001"
"""The node that the examples ask: the first of `kvstore dev`."""


class ReferenceHandlers:
    """The pages about the interface."""

    def __init__(self, service: HttpService) -> None:
        self._service = service
        self.served: Mapping[str, Collection[str]] = {}
        """The methods of each path, with {key} or {name} for what follows; the table's."""
        self._document: JsonObject = {}
        self._shape = (0, 0)

    async def openapi(self, context: RequestContext) -> Response:
        """GET /openapi.json."""
        return json_response(self._described())

    async def home(self, context: RequestContext) -> Response:
        """GET /: what this node is, and for who names text/html or text/markdown the whole reference."""
        request = context.request
        document = self._described()
        accept = ",".join(request.headers.getall(hdrs.ACCEPT, ()))
        if "text/html" in accept.lower() and accepts(accept, "text/html"):
            own_url = f"{self._service.scheme}://{escape(request.headers.get('Host', ''))}"
            page = self._page([*reference(document)]).replace(EXAMPLE_URL, own_url)
            headers = f"Content-Type: text/html; charset=utf-8\r\nContent-Security-Policy: {POLICY}\r\n"
        elif "text/markdown" in accept.lower() and accepts(accept, "text/markdown"):
            page = markdown([Heading(1, "HTTP reference"), *reference(document)])
            headers = "Content-Type: text/markdown; charset=utf-8\r\n"
        else:
            return json_response(self._summary(), headers="Vary: Accept\r\n")
        return Response(200, f"{headers}{NOSNIFF}Cache-Control: no-store\r\nVary: Accept\r\n", page.encode())

    def _described(self) -> JsonObject:
        topology = self._service.view.topology
        if (shape := (topology.n, topology.partitions)) != self._shape:
            self._document = build_document(self.served, self._service.value_bytes_max, *shape)
            self._shape = shape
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

    def _page(self, blocks: Sequence[Block]) -> str:
        """For people: this node and its cluster, and below them the blocks."""
        view = self._service.view
        reasons = escape("; ".join(self._service.view.not_ready_reasons()))
        members = [f"<tr><td>{_link(one.name, one.http)}<td>{one.state}<td>{escape(one.zone)}" for one in view.members]
        subjects = [block.text for block in blocks if isinstance(block, Heading) and block.level == 2]
        return PAGE.format(
            view=view,
            style=STYLE,
            state=f'<b class="ill">not ready</b>: {reasons}' if reasons else '<b class="well">ready</b>',
            version=VERSION,
            count=len(view.members),
            zone="zone" if any(one.zone for one in view.members) else "",
            members="".join(members),
            subjects="".join(f'<a href="#{anchor_of(text)}">{escape(text)}</a>' for text in subjects),
            reference="".join(map(_html, blocks)),
        )
