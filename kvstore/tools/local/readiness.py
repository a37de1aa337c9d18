"""Asks one node whether it is ready, with the standard library alone: cheap enough for a process that only waits."""

from __future__ import annotations

import http.client
import json
import ssl
from collections.abc import Mapping
from contextlib import closing, suppress
from pathlib import Path

from kvstore.api.text_files import read_toml
from kvstore.api.text_values import strip_quotes
from kvstore.backends.credentials import Credentials
from kvstore.backends.tls_errors import handshake_failure

PROBE_TIMEOUT_S = 1.0
"""A node on this machine answers a health check within milliseconds, even when it is busy."""


def http_get(
    host: str, port: int, path: str, timeout_s: float, tls: ssl.SSLContext | None, headers: Mapping[str, str]
) -> tuple[int, bytes]:
    """The status and the body; 0 and why, where there is no answer."""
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
        return 0, f"does not answer yet ({error or type(error).__name__})".encode()


def unready_reason(
    host: str,
    port: int,
    timeout_s: float = PROBE_TIMEOUT_S,
    *,
    tls: ssl.SSLContext | None = None,
    headers: Mapping[str, str] | None = None,
) -> str | None:
    """None when the node at that HTTP address is ready, else its reason in words."""
    return parse_readiness(*http_get(host, port, "/readyz", timeout_s, tls, headers or {}))


def parse_readiness(status: int, body: bytes) -> str | None:
    """The same of the page /readyz."""
    if status in {0, 200}:
        return None if status else body.decode()
    try:
        fields = json.loads(body)
    except ValueError:
        return f"answers {status}"
    reasons = fields.get("reasons") or fields.get("detail") if isinstance(fields, dict) else None
    if isinstance(reasons, list):
        return "; ".join(str(reason) for reason in reasons)
    return str(reasons or f"answers {status}")


class LocalNodeAccess:
    """A node of this machine, by the variables that it is started with: its own files let in who may read them."""

    def __init__(self, environ: Mapping[str, str]) -> None:
        self._environ = environ
        self._file = {}
        if config := strip_quotes(environ.get("KVSTORE_CONFIG", "")):
            with suppress(OSError, ValueError):  # the node says what is wrong with it
                self._file = read_toml(Path(config).expanduser())

    def setting(self, name: str) -> str:
        """As it is written; empty where it is not."""
        return strip_quotes(self._environ.get(f"KVSTORE_{name.upper()}", "")) or str(self._file.get(name, ""))

    def tls(self) -> ssl.SSLContext | None:
        """Knows it by its certificate, whatever names that has; None where it has none. Raises ValueError.

        One that wants a client's certificate is shown its own, unless KVSTORE_CERT names another.
        """
        if not (cert := self.setting("tls_cert")):
            return None
        setting_prefix = "tls_" if self.setting("tls_client_ca") and not self.setting("cert") else ""
        client_files = {name: self.setting(setting_prefix + name) for name in ("cert", "key")}
        context = Credentials.resolve({}, ca=cert, **client_files).context()
        context.check_hostname = False
        return context

    def headers(self) -> dict[str, str]:
        """With its root token, if it has one. Raises ValueError."""
        return Credentials.resolve({}, token_file=self.setting("root_token_file")).headers()
