"""Determines from the settings which certificate, key and CA files the HTTP port and the peer port use."""

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

HTTP = "http"
PEER = "peer"
PORT_LABELS = {HTTP: "HTTPS (--tls-cert, --tls-key, --tls-client-ca)", PEER: "TLS between nodes (--peer-tls-ca)"}
"""How error messages refer to the TLS configuration of each port."""


class NotYetValid(ValueError):
    """A certificate is not valid yet. The usual cause is a clock that is behind, so waiting can fix the problem."""


@dataclass(frozen=True, slots=True)
class TlsFiles:
    """The paths of the certificate, private key and CA files of one port."""

    cert: Path
    key: Path
    ca: Path | None
    """The file with the trusted CAs, or None if the other side does not have to present a certificate."""
    node: str | None = None
    """The node name that the certificate must contain. It is set only for the peer port."""


def files_by_port(setting: Callable[[str], Any]) -> dict[str, TlsFiles]:
    """Return the TlsFiles of each port that uses TLS. `setting` returns the value of a setting by its name.

    If no key file is configured, the private key is expected in the certificate file.
    """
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
