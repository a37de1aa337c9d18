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
from kvstore.server.tls.credentials import load, why_not_of_node
from kvstore.server.tls.files import TlsFiles
from kvstore.tls import pem

LOOK_EVERY_S = 0.5
"""Files are taken up when two looks have found the same: whoever writes them is through by then."""
GRACE_LOOKS = 6
"""For so long a connection outlives its certificate: a node that has a new one calls anew meanwhile."""
QUIET_S = 10.0
LOG_LINES_MAX = 20
"""In that time each host's failure of one kind is logged once, and so many in all."""
OWN_EXPIRED = TlsFailure(EXPIRED.label, "this node's own certificate has expired; renew it")
log = structlog.get_logger()


@dataclass(slots=True)
class _Shown:
    """The certificate at the other end of a connection."""

    certificate: x509.Certificate
    expires: datetime
    authorities: frozenset[x509.Certificate] | None
    """Those among which its own is known to be."""
    looks_overdue: int = 0


class PortTls:
    """The Tls of cluster/link/tls.py. Raises as credentials.load does."""

    def __init__(self, port: str, files: TlsFiles, allows_plaintext: bool) -> None:
        self._port = port
        self._files = files
        self.allows_plaintext = allows_plaintext
        self._taken = self._seen = self._contents()
        self._credentials = load(files)
        self._shown: dict[TlsLayer, _Shown] = {}
        self._refused = ""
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
        return self._credentials.listening if listens else self._credentials.dialling

    def opened(self, layer: TlsLayer, session: ssl.SSLObject) -> None:
        """See Tls. OpenSSL does not look at the certificate of a session that is resumed."""
        if (encoded := session.getpeercert(binary_form=True)) is None:
            return
        certificate = x509.load_der_x509_certificate(encoded)
        is_current = session.context is self.context(listens=session.server_side)
        authorities = self._credentials.authorities if is_current else None
        shown = self._shown[layer] = _Shown(certificate, certificate.not_valid_after_utc, authorities)
        if failure := self._objection(shown, datetime.now(UTC)):
            layer.refuse(failure)

    def closed(self, layer: TlsLayer) -> None:
        """See Tls."""
        self._shown.pop(layer, None)

    def failed(self, layer: TlsLayer, failure: TlsFailure) -> None:
        """See Tls."""
        self.failures[failure.label] += 1
        if not self._logged:
            asyncio.get_running_loop().call_later(QUIET_S, self._logged.clear)
        if (layer.host, failure) not in self._logged and len(self._logged) < LOG_LINES_MAX:
            self._logged.add((layer.host, failure))
            log.warning("a TLS connection failed", port=self._port, host=layer.host, reason=failure.message)

    def check_node_certificate(self, layer: TlsLayer, name: str) -> str | None:
        """See Tls."""
        if (fault := why_not_of_node(self._shown[layer].certificate, name)) is None:
            return None
        self.failures["wrong-name"] += 1
        return f"the certificate shown for {name:.64} {fault}"

    def is_outdated(self, layer: TlsLayer) -> bool:
        """See Tls."""
        is_overdue = layer in self._shown and self._shown[layer].looks_overdue > 0
        return is_overdue or layer.get_extra_info("sslcontext") is not self._credentials.dialling

    def _objection(self, shown: _Shown, now: datetime) -> TlsFailure | None:
        authorities = self._credentials.authorities
        if shown.authorities is not authorities:
            are_kept = shown.authorities is not None and shown.authorities <= authorities
            if not are_kept and not self._credentials.has_issuer_of(shown.certificate):
                return UNKNOWN_CA
            shown.authorities = authorities
        return EXPIRED if now > shown.expires else None

    # -- as time goes by ---------------------------------------------------------------------------------------

    async def watch(self) -> None:
        """Until cancelled."""
        while True:
            await asyncio.sleep(LOOK_EVERY_S)
            await self._follow_files()
            now = datetime.now(UTC)
            was_expired = self._is_expired
            self._is_expired = now > self.expires
            if self._is_expired and not was_expired:
                log.error("this node's certificate has expired, or its authority; replace the file",
                          port=self._port, file=str(self._files.cert))  # fmt: skip
            # Peers that called under an earlier certificate would go on handing work to a node that can call nobody.
            is_shut_out = self._files.node and now > self._credentials.chain[0].not_valid_after_utc
            for layer, shown in list(self._shown.items()):
                failure = self._objection(shown, now) or (OWN_EXPIRED if is_shut_out else None)
                shown.looks_overdue = shown.looks_overdue + 1 if failure else 0
                if failure and shown.looks_overdue > GRACE_LOOKS:
                    layer.refuse(failure)

    async def _follow_files(self) -> None:
        """What was refused is tried again: it may have become valid."""
        before = self._seen
        self._seen = await asyncio.to_thread(self._contents)
        if self._seen != before:
            self._refused = ""
        elif self._seen != self._taken:
            try:
                self._credentials = await asyncio.to_thread(load, self._files)
                self._taken = self._seen
                log.info("certificates were reloaded", port=self._port, expires=self.expires.isoformat())
            except ValueError as fault:
                if str(fault) != self._refused:
                    self._refused = str(fault)
                    log.error("new certificates can't be used; the old ones stay", port=self._port, reason=str(fault))

    def _contents(self) -> list[bytes]:
        """Times and sizes would miss some ways to replace a file."""
        contents = []
        for path in filter(None, (self._files.cert, self._files.key, self._files.ca)):
            with suppress(OSError):
                contents.append(path.read_bytes())
        return contents
