"""Decides whether a request may use the gateway, and with it the gateway's kvstore token.

The Host and Origin checks keep web pages out, and follow the same rules as those of a node. The Host header must be an
IP address, `localhost` or an allowed host, which defeats DNS rebinding. An Origin must be the gateway itself or an
allowed host.
"""

import hmac
import os

from aiohttp import hdrs, web

from kvstore.api.parsers.addresses import host_name, is_ip_address
from kvstore.tools.consul.errors import GatewayError
from kvstore.tools.consul.http.caller_account import user_id_of
from kvstore.tools.consul.http.parsing import request_path
from kvstore.tools.consul.settings import Settings

DESTROY_ROUTE = "/v1/session/destroy/"


def check_caller(request: web.Request, settings: Settings) -> None:
    """Raise GatewayError unless the request has an allowed Host and Origin, and the required token or account."""
    host = request.headers.get(hdrs.HOST, "")
    if host and not _is_allowed_host(host_name(host) or "", settings):
        advice = "Use the gateway's IP address, or add the name to its --allowed-hosts."
        raise GatewayError(403, f"Host not allowed: {host!a:.80} is not a known name of this gateway. {advice}")
    for origin in request.headers.getall(hdrs.ORIGIN, ()):
        scheme, _, authority = origin.lower().partition("://")
        is_same_origin = scheme == request.scheme and authority == host.lower()
        if not is_same_origin and not (scheme in ("http", "https") and host_name(authority) in settings.allowed_hosts):
            advice = "To allow them, add their host to its --allowed-hosts."
            raise GatewayError(403, f"Origin not allowed: pages from {origin!a:.80} may not use this gateway. {advice}")
    if settings.caller_token is not None:
        token = _token_of(request).encode(errors="backslashreplace")
        if not hmac.compare_digest(token, settings.caller_token.encode()):
            raise GatewayError(403, "Permission denied: send the gateway's caller token in the X-Consul-Token header.")
    elif settings.is_store_local and not _is_allowed_account(request):
        advice = "To admit other accounts, start the gateway with --caller-token-file."
        raise GatewayError(403, f"Permission denied: a gateway on a local file serves only its own account. {advice}")


def _is_allowed_account(request: web.Request) -> bool:
    caller, gateway = request.get_extra_info("peername"), request.get_extra_info("sockname")
    if (user_id := user_id_of(caller, gateway) if caller and gateway else None) is not None:
        return user_id in (os.geteuid(), 0)
    # A closed socket has no owner, and Consul's Go client often exits right after it has sent this request. The random
    # session id in the path shows that the caller had access.
    return request_path(request).startswith(DESTROY_ROUTE)


def _is_allowed_host(name: str, settings: Settings) -> bool:
    is_local = name == "localhost" or name.endswith(".localhost")
    return is_local or is_ip_address(name) or name == settings.host or name in settings.allowed_hosts


def _token_of(request: web.Request) -> str:
    """Return the caller's token from any of the three places where Consul accepts it."""
    scheme, _, credentials = request.headers.get(hdrs.AUTHORIZATION, "").partition(" ")
    bearer = credentials.strip() if scheme.lower() == "bearer" else ""
    return request.query.get("token") or request.headers.get("X-Consul-Token") or bearer
