"""Which files the settings name for each of a node's two ports."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

HTTP = "http"
PEER = "peer"
PORT_LABELS = {HTTP: "HTTPS (--tls-cert, --tls-key, --tls-client-ca)", PEER: "TLS between nodes (--peer-tls-ca)"}
"""What a fault in a port's files is told under."""


class NotYetValid(ValueError):
    """A certificate's validity has not begun. The usual cause is a clock that is behind, so waiting can cure it."""


@dataclass(frozen=True, slots=True)
class TlsFiles:
    """Those of one port."""

    cert: Path
    key: Path
    ca: Path | None
    """Where the other side has to show a certificate."""
    node: str | None = None
    """Whom the certificate must name, between nodes."""


def files_by_port(setting: Callable[[str], Any]) -> dict[str, TlsFiles]:
    """Of the ports that have TLS. A key that has no file of its own is in that of its certificate."""
    cert = setting("tls_cert")
    key = setting("tls_key")
    ports = {}
    if cert:
        ports[HTTP] = TlsFiles(cert, key or cert, setting("tls_client_ca"))
    cert = setting("peer_tls_cert") or cert
    key = setting("peer_tls_key") or key
    if cert and setting("peer_tls_ca"):
        ports[PEER] = TlsFiles(cert, key or cert, setting("peer_tls_ca"), setting("name"))
    return ports
