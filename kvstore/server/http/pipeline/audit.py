"""What the audit log says of a request: who did what to which key, and how it ended. Never a value, nor a secret."""

from __future__ import annotations

from typing import TYPE_CHECKING
from urllib.parse import unquote

from aiohttp import hdrs

from kvstore.api.error_mapping import rfc3339
from kvstore.server.auth.tokens import without_secrets
from kvstore.server.http.access.authorization import Scope
from kvstore.server.http.responses.response import REPLAYED, Response

if TYPE_CHECKING:
    from kvstore.server.http.pipeline.context import RequestContext, RouteTable


def lines_of(visit: RequestContext, routes: RouteTable, answer: Response | None) -> list[dict[str, object]]:
    """One, or one for each of its deeds; none for health, metrics or a static file. answer: None if its client left."""
    path = visit.request.raw_path.partition("?")[0]
    by_method, name = routes.find(path)
    route = by_method.get(visit.request.method)
    is_attempt = visit.route is None and hdrs.AUTHORIZATION in visit.request.headers
    if route is not None and route.requires.scope in (Scope.HEALTH, Scope.METRICS, Scope.ANYBODY) and not is_attempt:
        return []
    line: dict[str, object] = {
        "time": rfc3339(visit.service.wall_ms()),
        "node": visit.service.view.node_name,
        "token": visit.caller.name,
        "address": visit.client.address,
        "request_id": without_secrets(visit.request_id),
        "method": visit.request.method,
        "path": _text(path.removesuffix(name)) if by_method else None,
        "right": route and route.requires.right,
        "status": answer and answer.status,
    }
    if visit.client.certificate:
        line["certificate"] = visit.client.certificate
    if answer is not None and REPLAYED in answer.headers:
        line["replayed"] = True
    if (access := visit.service.access) is not None and access.keyring.find(_text(name)) is not None:
        name = "..."  # the root token, which has no mark to be known by
    if name:
        line["key" if line["right"] in ("read", "write") else "name"] = _text(name)
    for field, _, text in (part.partition("=") for part in visit.query.split("&")):
        if field in ("prefix", "key"):
            line.setdefault(field, _text(text.replace("+", " ")))
    return [line | deed for deed in visit.audit_entries] or [line]


def _text(raw: str) -> str:
    return without_secrets(unquote(raw.encode("utf-8", "surrogateescape")))
