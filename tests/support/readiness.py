"""Asks a node whether it is ready."""

import ssl

from kvstore.tools.local.readiness import PROBE_TIMEOUT_S, http_get, parse_readiness


def unready_reason(host: str, port: int, *, tls: ssl.SSLContext | None = None) -> str | None:
    """Return the reason why the node at an HTTP address is not ready, or None if it is ready."""
    return parse_readiness(*http_get(host, port, "/readyz", PROBE_TIMEOUT_S, tls, {}))
