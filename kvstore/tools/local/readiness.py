"""Asks one node whether it is ready. It uses http.client instead of aiohttp, so that a health check starts quickly."""

import http.client
import json
import ssl
from collections.abc import Mapping
from contextlib import closing, suppress
from pathlib import Path

from kvstore.api.parsers.text_files import read_toml
from kvstore.api.parsers.text_values import strip_quotes
from kvstore.backends.credentials import Credentials
from kvstore.backends.tls_errors import handshake_failure

PROBE_TIMEOUT_S = 1.0
"""The timeout of a readiness request. A local node responds within milliseconds, even when it is busy."""


def http_get(
    host: str, port: int, path: str, timeout_s: float, tls: ssl.SSLContext | None, headers: Mapping[str, str]
) -> tuple[int, bytes]:
    """Send a GET request and return the status and the body. If no response arrives, return 0 and the reason."""
    connection = (
        http.client.HTTPConnection(host, port, timeout=timeout_s)
        if tls is None
        else http.client.HTTPSConnection(host, port, timeout=timeout_s, context=tls)
    )
    try:
        with closing(connection):
            connection.request("GET", path, headers=headers)
            response = connection.getresponse()
            return response.status, response.read()
    except ssl.SSLError as error:
        return 0, handshake_failure(error).encode()
    except (OSError, http.client.HTTPException) as error:
        return 0, f"no response yet ({error or type(error).__name__})".encode()


def parse_readiness(status: int, body: bytes) -> str | None:
    """Return the reason why a node is not ready, given its /readyz response from http_get(), or None if it is ready."""
    if status in {0, 200}:
        return None if status else body.decode()
    try:
        fields = json.loads(body)
    except ValueError:
        return f"/readyz returned status {status}"
    reasons = fields.get("reasons") or fields.get("detail") if isinstance(fields, dict) else None
    if isinstance(reasons, list):
        return "; ".join(str(reason) for reason in reasons)
    return str(reasons or f"/readyz returned status {status}")


class LocalNodeAccess:
    """Derives the credentials for a node on this machine from the node's own environment and configuration file.

    Any user who can read the node's certificate and token files can therefore connect without further settings.
    """

    def __init__(self, environ: Mapping[str, str]) -> None:
        self._environ = environ
        self._file = {}
        if config := strip_quotes(environ.get("KVSTORE_CONFIG", "")):
            with suppress(OSError, ValueError):  # The node itself reports an invalid configuration file.
                self._file = read_toml(Path(config).expanduser())

    def setting(self, name: str) -> str:
        """Return the unparsed value of a node setting, or "" if it is not set."""
        return strip_quotes(self._environ.get(f"KVSTORE_{name.upper()}", "")) or str(self._file.get(name, ""))

    def tls(self) -> ssl.SSLContext | None:
        """Return a TLS context that trusts the node's own certificate under any host name, or None without TLS.

        If the node requires a client certificate, the context presents the node's own, unless KVSTORE_CERT names
        another. Raises ValueError if a file is invalid.
        """
        if not (cert := self.setting("tls_cert")):
            return None
        setting_prefix = "tls_" if self.setting("tls_client_ca") and not self.setting("cert") else ""
        client_files = {name: self.setting(setting_prefix + name) for name in ("cert", "key")}
        context = Credentials.resolve({}, ca=cert, **client_files).context()
        context.check_hostname = False
        return context

    def headers(self) -> dict[str, str]:
        """Return the headers with the node's root token, if any. Raise ValueError if the token file is invalid."""
        return Credentials.resolve({}, token_file=self.setting("root_token_file")).headers()
