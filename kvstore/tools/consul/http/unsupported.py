"""Rejects the parts of Consul's API that the gateway does not have, with a message that names the reason."""

from aiohttp import web

from kvstore.tools.consul.errors import GatewayError

_MISSING_FEATURES = {
    "service discovery": ("catalog", "agent/service", "agent/members", "query", "coordinate"),
    "health checks": ("health", "agent/check", "agent/health", "agent/maintenance"),
    "ACL API (the gateway's kvstore token decides which keys callers may use)": ("acl", "agent/token"),
    "service mesh": ("connect", "agent/connect", "config", "discovery-chain", "peering"),
    "user events": ("event",),
    "snapshots (use `kvstore backup`)": ("snapshot",),
    "API to manage Consul's agents and servers": ("agent", "operator"),
    "namespaces or partitions": ("namespace", "partition"),
}
"""The beginnings of the paths below /v1/ that belong to each feature."""


def unknown_route(path: str) -> GatewayError:
    """Return the error for a path that the gateway does not serve."""
    scope = "It serves only Consul's key-value, session and transaction API."
    for feature, beginnings in _MISSING_FEATURES.items():
        if path.removeprefix("/v1/").startswith(beginnings):
            return GatewayError(501, f"Not supported: the kvstore gateway has no {feature}. {scope}")
    return GatewayError(404, f"Not found: the kvstore gateway has no route {path!a:.80}. {scope}")


def refuse_unsupported_parameters(request: web.Request, datacenter: str) -> None:
    """Raise GatewayError if ignoring a parameter would give the caller other data than it has asked for."""
    if (wanted := request.query.get("dc") or datacenter).lower() != datacenter.lower():
        reason = f"the kvstore gateway serves only {datacenter!r}, and does not forward requests to {wanted!a:.80}"
        raise GatewayError(500, f"No path to datacenter: {reason}.")
    scopes = {request.query.get(name, "") for name in ("ns", "partition", "peer")}
    scopes |= {request.headers.get(name, "") for name in ("X-Consul-Namespace", "X-Consul-Partition")}
    if not scopes <= {"", "default"}:
        raise GatewayError(400, "Not supported: the kvstore gateway has no namespaces, partitions or peers.")
    if request.query.get("filter"):
        raise GatewayError(400, "Not supported: the kvstore gateway cannot apply a filter expression.")
