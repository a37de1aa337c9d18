"""The marks, source records and promotion of `kvstore copy` in a cluster, which has a route for each."""

from collections.abc import Callable
from contextlib import suppress
from typing import Any

from msgspec import convert, json
from msgspec.structs import asdict

from kvstore.api.bodies.copy_state import Lineage, Mark, TokenMark
from kvstore.api.paths import CLUSTER, COPY, COPY_MARKS, COPY_SOURCES, PROMOTION
from kvstore.backends.cluster.encoding.requests import JSON
from kvstore.backends.cluster.encoding.responses import decode_response
from kvstore.backends.cluster.nodes import Nodes, Request
from kvstore.errors import DiskFull, KvstoreError, Unavailable, Unsupported


class HttpCopyState:
    """Implements CopyState for a cluster."""

    def __init__(self, nodes: Nodes, prefix: str, timeout_s: float) -> None:
        self._nodes = nodes
        self._query = {"prefix": prefix}
        self._timeout_s = timeout_s

    async def lineage(self, mark_after: Mark | None = None, token_mark: TokenMark | None = None) -> Lineage:
        with suppress(Unsupported):
            if mark_after is not None:
                with suppress(DiskFull):
                    return await self._add_mark(mark_after, token_mark)
            return await self._send(Request("GET", COPY_MARKS, self._query), _lineage_of)
        with suppress(Unsupported):
            return await self._send(Request("GET", CLUSTER, is_timed=False), _lineage_of_overview)
        return Lineage()

    async def _add_mark(self, mark: Mark, token_mark: TokenMark | None) -> Lineage:
        body = asdict(mark) | ({} if token_mark is None else {"token_mark": token_mark})
        return await self._send(self._write("POST", COPY_MARKS, body), _lineage_of)

    async def records(self) -> dict[str, str]:
        request = Request("GET", COPY_SOURCES, self._query)
        return await self._send(request, lambda body: convert(body["records"], dict[str, str]))

    async def save_record(self, copy_id: str, record: str) -> None:
        await self._send(self._write("PUT", COPY_SOURCES, {"copy_id": copy_id, "record": record}), dict)

    async def set_promoted(self, is_promoted: bool) -> None:
        await self._send(Request("PUT" if is_promoted else "DELETE", PROMOTION, may_repeat=True), dict)

    def _write(self, method: str, path: str, body: object) -> Request:
        return Request(method, path, self._query, {**JSON, COPY: "true"}, json.encode(body), may_repeat=True)

    async def _send[Result](self, request: Request, decode: Callable[[Any], Result]) -> Result:
        """Send a request, and decode the JSON response. Raise Unsupported if a node or a proxy lacks the route."""
        try:
            response = await self._nodes.send(request, self._timeout_s)
        except KvstoreError as error:
            if error.status in (404, 405) or error.code == "status-403":
                detail = f"Unsupported route {request.path}: a proxy seems to block it."
                raise Unsupported(detail, status=error.status, feature="copy-state") from error
            raise
        return decode_response(response, lambda response: decode(response.json()), is_read=request.is_read)


def _lineage_of(body: Any) -> Lineage:
    return convert(body, Lineage)


def _lineage_of_overview(overview: Any) -> Lineage:
    members = overview["members"]
    incarnations = tuple(member["incarnation"] for member in members if member["incarnation"])
    if not overview["epoch"] or 2 * len(incarnations) < len(members):
        raise Unavailable("Quorum unavailable: the node has not heard from a majority of its cluster yet.")
    return Lineage(None, overview["cluster_id"], incarnations)
