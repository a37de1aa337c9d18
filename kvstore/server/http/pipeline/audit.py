"""Builds the audit log lines of a request: which access token did what to which key, and with what status.

The lines never contain a value or the secret of a token.
"""

from urllib.parse import unquote

from aiohttp import hdrs

from kvstore.api.failures.error_mapping import rfc3339
from kvstore.api.paths import WATCH_PROGRESS
from kvstore.server.auth.tokens import redact_secrets
from kvstore.server.http.access.authorization import Scope
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.server.http.pipeline.route_table import RouteTable
from kvstore.server.http.responses.response import REPLAYED, Response

_UNAUDITED_SCOPES = (Scope.HEALTH, Scope.CLUSTER_HEALTH, Scope.METRICS, Scope.ANYBODY)


def audit_lines(context: RequestContext, routes: RouteTable, response: Response | None) -> list[dict[str, object]]:
    """Return the audit log lines of a request: one for each operation in its body, or else one for the request.

    Requests for health checks, metrics, static files and the progress of watches get no line, unless they had an access
    token and were rejected. Nor do CORS preflights. `response` is None if the client has disconnected.
    """
    path = context.request.raw_path.partition("?")[0]
    by_method, name = routes.find(path)
    route = by_method.get(context.request.method)
    is_rejected_with_token = context.route is None and hdrs.AUTHORIZATION in context.request.headers
    is_routine = route is not None and (route.requires.scope in _UNAUDITED_SCOPES or path == WATCH_PROGRESS)
    is_preflight = context.request.method == hdrs.METH_OPTIONS and response is not None and response.status == 204
    if is_preflight or (is_routine and not is_rejected_with_token):
        return []
    line: dict[str, object] = {
        "time": rfc3339(context.service.wall_ms()),
        "node": context.service.view.node_name,
        "token": context.caller.name,
        "address": context.client.address,
        "request_id": redact_secrets(context.request_id),
        "method": context.request.method,
        "path": _decode_and_redact(path.removesuffix(name)) if by_method else None,
        "right": route and route.requires.permission,
        "status": response and response.status,
    }
    if context.is_offline:
        line["offline"] = True
    if context.client.certificate:
        line["certificate"] = context.client.certificate
    if response is not None and REPLAYED in response.headers:
        line["replayed"] = True
    if (access := context.service.access) is not None and access.keyring.find(_decode_and_redact(name)) is not None:
        name = "..."  # The name is the root token, which has no fixed prefix that without_secrets() could recognize.
    if name:
        line["key" if line["right"] in ("read", "write") else "name"] = _decode_and_redact(name)
    for field, _, text in (part.partition("=") for part in context.query.split("&")):
        if field in ("prefix", "key"):
            line.setdefault(field, _decode_and_redact(text.replace("+", " ")))
    return [line | entry for entry in context.audit_entries] or [line]


def _decode_and_redact(raw: str) -> str:
    return redact_secrets(unquote(raw.encode("utf-8", "surrogateescape")))
