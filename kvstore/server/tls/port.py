"""TLS of one port of a running node: follows its files, ends connections whose certificates count no longer, and tells
of those that fail."""

from __future__ import annotations

import asyncio
import ssl
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime

import structlog
from cryptography import x509

from kvstore.cluster.link.tls import TlsLayer
from kvstore.cluster.link.tls_failures import EXPIRED, UNKNOWN_CA, TlsFailure
from kvstore.server.tls.credentials import load, node_certificate_problem
from kvstore.server.tls.files import TlsFiles
from kvstore.tls import pem

CHECK_INTERVAL_S = 0.5
"""Files are taken up when two looks have found the same: whoever writes them is through by then."""
GRACE_CHECKS = 6
"""For so long a connection outlives its certificate: a node that has a new one calls anew meanwhile."""
LOG_WINDOW_S = 10.0
LOG_LINES_MAX = 20
"""In that time each host's failure of one kind is logged once, and so many in all."""
OWN_EXPIRED = TlsFailure(EXPIRED.label, "this node's own certificate has expired; renew it")
log = structlog.get_logger()


@dataclass(slots=True)
class _RemoteCertificate:
    """The certificate at the other end of a connection."""

    certificate: x509.Certificate
    expires: datetime
    verified_by: frozenset[x509.Certificate] | None
    """Those among which its own is known to be."""
    failed_checks: int = 0


class PortTls:
    """The Tls of cluster/link/tls.py. Raises as credentials.load does."""

    def __init__(self, port: str, files: TlsFiles, allows_plaintext: bool) -> None:
        self._port = port
        self._files = files
        self.allows_plaintext = allows_plaintext
        self._loaded_contents = self._last_contents = self._read_files()
        self._credentials = load(files)
        self._remote_certificates: dict[TlsLayer, _RemoteCertificate] = {}
        self._reload_error = ""
        self._is_expired = False
        self._logged: set[tuple[str, TlsFailure]] = set()
        self.failures = Counter({EXPIRED.label: 0, UNKNOWN_CA.label: 0})

    @property
    def hosts(self) -> list[str]:
        """Those that its certificate is good for."""
        return pem.names_of(self._credentials.chain[0])

    @property
    def expires(self) -> datetime:
        """See Credentials."""
        return self._credentials.expires

    # -- connections -------------------------------------------------------------------------------------------

    def context(self, *, listens: bool) -> ssl.SSLContext:
        """See Tls."""
        return self._credentials.server_context if listens else self._credentials.client_context

    def opened(self, layer: TlsLayer, session: ssl.SSLObject) -> None:
        """See Tls. OpenSSL does not look at the certificate of a session that is resumed."""
        if (encoded := session.getpeercert(binary_form=True)) is None:
            return
        certificate = x509.load_der_x509_certificate(encoded)
        is_current = session.context is self.context(listens=session.server_side)
        cas = self._credentials.trusted_cas if is_current else None
        remote = self._remote_certificates[layer] = _RemoteCertificate(
            certificate, certificate.not_valid_after_utc, cas
        )
        if failure := self._check_remote(remote, datetime.now(UTC)):
            layer.refuse(failure)

    def closed(self, layer: TlsLayer) -> None:
        """See Tls."""
        self._remote_certificates.pop(layer, None)

    def failed(self, layer: TlsLayer, failure: TlsFailure) -> None:
        """See Tls."""
        self.failures[failure.label] += 1
        if not self._logged:
            asyncio.get_running_loop().call_later(LOG_WINDOW_S, self._logged.clear)
        if (layer.host, failure) not in self._logged and len(self._logged) < LOG_LINES_MAX:
            self._logged.add((layer.host, failure))
            log.warning("a TLS connection failed", port=self._port, host=layer.host, reason=failure.message)

    def check_node_certificate(self, layer: TlsLayer, name: str) -> str | None:
        """See Tls."""
        if (fault := node_certificate_problem(self._remote_certificates[layer].certificate, name)) is None:
            return None
        self.failures["wrong-name"] += 1
        return f"the certificate shown for {name:.64} {fault}"

    def is_outdated(self, layer: TlsLayer) -> bool:
        """See Tls."""
        is_invalid = layer in self._remote_certificates and self._remote_certificates[layer].failed_checks > 0
        return is_invalid or layer.get_extra_info("sslcontext") is not self._credentials.client_context

    def _check_remote(self, remote: _RemoteCertificate, now: datetime) -> TlsFailure | None:
        cas = self._credentials.trusted_cas
        if remote.verified_by is not cas:
            are_still_trusted = remote.verified_by is not None and remote.verified_by <= cas
            if not are_still_trusted and not self._credentials.has_issuer_of(remote.certificate):
                return UNKNOWN_CA
            remote.verified_by = cas
        return EXPIRED if now > remote.expires else None

    # -- as time goes by ---------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Until cancelled."""
        while True:
            await asyncio.sleep(CHECK_INTERVAL_S)
            await self._reload_if_changed()
            now = datetime.now(UTC)
            was_expired = self._is_expired
            self._is_expired = now > self.expires
            if self._is_expired and not was_expired:
                log.error("this node's certificate has expired, or its authority; replace the file",
                          port=self._port, file=str(self._files.cert))  # fmt: skip
            # Peers that called under an earlier certificate would go on handing work to a node that can call nobody.
            is_own_expired = self._files.node and now > self._credentials.chain[0].not_valid_after_utc
            for layer, remote in list(self._remote_certificates.items()):
                failure = self._check_remote(remote, now) or (OWN_EXPIRED if is_own_expired else None)
                remote.failed_checks = remote.failed_checks + 1 if failure else 0
                if failure and remote.failed_checks > GRACE_CHECKS:
                    layer.refuse(failure)

    async def _reload_if_changed(self) -> None:
        """What was refused is tried again: it may have become valid."""
        before = self._last_contents
        self._last_contents = await asyncio.to_thread(self._read_files)
        if self._last_contents != before:
            self._reload_error = ""
        elif self._last_contents != self._loaded_contents:
            try:
                self._credentials = await asyncio.to_thread(load, self._files)
                self._loaded_contents = self._last_contents
                log.info("certificates were reloaded", port=self._port, expires=self.expires.isoformat())
            except ValueError as fault:
                if str(fault) != self._reload_error:
                    self._reload_error = str(fault)
                    log.error("new certificates can't be used; the old ones stay", port=self._port, reason=str(fault))

    def _read_files(self) -> list[bytes]:
        """Times and sizes would miss some ways to replace a file."""
        contents = []
        for path in filter(None, (self._files.cert, self._files.key, self._files.ca)):
            with suppress(OSError):
                contents.append(path.read_bytes())
        return contents
