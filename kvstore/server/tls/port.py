"""Manages TLS on one port of a running node.

It reloads certificate files when they change, closes connections whose certificates are no longer valid, and logs and
counts failed handshakes.
"""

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
from kvstore.cluster.runtime.workers import in_daemon_thread
from kvstore.server.tls.credentials import load, node_certificate_problem
from kvstore.server.tls.files import TlsFiles
from kvstore.tls import pem

CHECK_INTERVAL_S = 0.5
"""How often the certificate files and open connections are checked. Changed files are loaded only after two checks have
found the same contents, so that half-written files are not loaded.
"""
SETTLE_S = 0.05
"""The time between the two checks of a requested reload. It is short, because the files should be complete by then."""
GRACE_CHECKS = 6
"""The number of periodic certificate checks for which a connection stays open after its certificate has become invalid.
This gives a peer that has a new certificate time to reconnect.
"""
LOG_WINDOW_S = 10.0
"""Within a window of this length, each kind of TLS failure is logged only once for each host."""
LOG_LINES_MAX = 20
"""The most TLS failures that are logged within LOG_WINDOW_S, so that failing clients cannot flood the log."""
OWN_EXPIRED = TlsFailure(EXPIRED.label, "Certificate expired: this node's own certificate must be renewed")
log = structlog.get_logger()


@dataclass(slots=True)
class _RemoteCertificate:
    """The certificate that the other side of an open connection has presented."""

    certificate: x509.Certificate
    expires: datetime
    verified_by: frozenset[x509.Certificate] | None
    """The set of trusted CAs against which the certificate was last verified, or None if it must be verified again."""
    failed_checks: int = 0
    """The number of consecutive periodic checks that have found the connection invalid."""


class PortTls:
    """Implements TlsProvider (cluster/link/tls.py) for the HTTP port or the peer port of a node.

    The constructor raises ValueError if the certificate files cannot be used.
    """

    def __init__(self, port: str, files: TlsFiles, allows_plaintext: bool) -> None:
        self._port = port
        self._files = files
        self.allows_plaintext = allows_plaintext
        self._loaded_contents = self._read_files()
        self._last_contents = self._loaded_contents
        self._credentials = load(files)
        self._remote_certificates: dict[TlsLayer, _RemoteCertificate] = {}
        self._reload_error = ""
        self._reload_requested = asyncio.Event()
        self._reloading = asyncio.Lock()
        self._is_expired = False
        self._logged: set[tuple[str, TlsFailure]] = set()
        self.failures = Counter({EXPIRED.label: 0, UNKNOWN_CA.label: 0})
        """The number of failed handshakes for each `reason` label of the metric kvstore_tls_handshakes_failed."""

    @property
    def hosts(self) -> list[str]:
        """The host names and IP addresses in this port's certificate, including its common name."""
        return pem.names_of(self._credentials.chain[0])

    @property
    def expires(self) -> datetime:
        """The time at which this port's certificate or its CA expires, whichever is earlier."""
        return self._credentials.expires

    # -- connections -------------------------------------------------------------------------------------------

    def context(self, *, listens: bool) -> ssl.SSLContext:
        """Return the SSL context for a new connection: the server context if `listens`, and otherwise the client
        context.
        """
        return self._credentials.server_context if listens else self._credentials.client_context

    def opened(self, layer: TlsLayer, session: ssl.SSLObject) -> None:
        """Start tracking the remote certificate of a new connection, and close the connection if that is invalid.

        The certificate is checked here because OpenSSL does not verify it again when a session is resumed.
        """
        if (encoded := session.getpeercert(binary_form=True)) is None:
            return
        certificate = x509.load_der_x509_certificate(encoded)
        is_current = session.context is self.context(listens=session.server_side)
        cas = self._credentials.trusted_cas if is_current else None
        remote = _RemoteCertificate(certificate, certificate.not_valid_after_utc, cas)
        self._remote_certificates[layer] = remote
        if failure := self._check_remote(remote, datetime.now(UTC)):
            layer.refuse(failure)

    def closed(self, layer: TlsLayer) -> None:
        """Stop tracking a connection that has closed."""
        self._remote_certificates.pop(layer, None)

    def failed(self, layer: TlsLayer, failure: TlsFailure) -> None:
        """Count a TLS failure, and log it unless the log's rate limit has been reached."""
        self.failures[failure.label] += 1
        if not self._logged:
            asyncio.get_running_loop().call_later(LOG_WINDOW_S, self._logged.clear)
        if (layer.host, failure) not in self._logged and len(self._logged) < LOG_LINES_MAX:
            self._logged.add((layer.host, failure))
            log.warning("a TLS connection failed", port=self._port, host=layer.host, reason=failure.message)

    def check_node_certificate(self, layer: TlsLayer, name: str) -> str | None:
        """Return None if a connection's remote certificate belongs to the node `name`, or else an error message."""
        if (error := node_certificate_problem(self._remote_certificates[layer].certificate, name)) is None:
            return None
        self.failures["wrong-name"] += 1
        return f"the certificate presented for {name:.64} {error}"

    def is_outdated(self, layer: TlsLayer) -> bool:
        """Return True if an outgoing connection uses certificates that have been replaced or are no longer valid."""
        is_invalid = layer in self._remote_certificates and self._remote_certificates[layer].failed_checks > 0
        return is_invalid or layer.get_extra_info("sslcontext") is not self._credentials.client_context

    def _check_remote(self, remote: _RemoteCertificate, now: datetime) -> TlsFailure | None:
        """Return a failure if the remote certificate has expired or its CA is no longer trusted, and None otherwise."""
        cas = self._credentials.trusted_cas
        if remote.verified_by is not cas:
            are_still_trusted = remote.verified_by is not None and remote.verified_by <= cas
            if not are_still_trusted and not self._credentials.has_issuer_of(remote.certificate):
                return UNKNOWN_CA
            remote.verified_by = cas
        return EXPIRED if now > remote.expires else None

    # -- periodic checks ---------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Reload changed certificate files and close connections that have become invalid, until cancelled."""
        while True:
            await asyncio.sleep(CHECK_INTERVAL_S)
            async with self._reloading:
                await self._reload_if_changed()
            now = datetime.now(UTC)
            was_expired = self._is_expired
            self._is_expired = now > self.expires
            if self._is_expired and not was_expired:
                log.error(
                    "this node's certificate has expired, or its CA certificate has; replace the file",
                    port=self._port,
                    file=str(self._files.cert),
                )
            # A node whose own certificate has expired cannot connect to any peer. Close its older connections too, or
            # peers would keep forwarding work to it.
            is_own_expired = self._files.node and now > self._credentials.chain[0].not_valid_after_utc
            for layer, remote in list(self._remote_certificates.items()):
                failure = self._check_remote(remote, now) or (OWN_EXPIRED if is_own_expired else None)
                remote.failed_checks = remote.failed_checks + 1 if failure else 0
                if failure and remote.failed_checks > GRACE_CHECKS:
                    layer.refuse(failure)

    def request_reload(self) -> None:
        """Check the certificate files without waiting for the next periodic check."""
        self._reload_requested.set()

    async def reload_on_request(self) -> None:
        """Serve request_reload() until cancelled. The reason for rejecting the files is logged again each time."""
        while True:
            await self._reload_requested.wait()
            async with self._reloading:
                self._reload_requested.clear()
                self._reload_error = ""
                await self._reload_if_changed()
                await asyncio.sleep(SETTLE_S)
                await self._reload_if_changed()

    async def _reload_if_changed(self) -> None:
        """Load the certificate files if they have changed. Rejected files are tried again, because they may become
        valid.
        """
        before = self._last_contents
        self._last_contents = await asyncio.wrap_future(in_daemon_thread(self._read_files, "read the TLS files"))
        if self._last_contents != before:
            self._reload_error = ""
        elif self._last_contents != self._loaded_contents:
            try:
                loading = in_daemon_thread(lambda: load(self._files), "load the TLS files")
                self._credentials = await asyncio.wrap_future(loading)
                self._loaded_contents = self._last_contents
                log.info("certificates were reloaded", port=self._port, expires=self.expires.isoformat())
            except ValueError as error:
                if str(error) != self._reload_error:
                    self._reload_error = str(error)
                    log.error(
                        "cannot load the new certificates; the old ones stay in use", port=self._port, reason=str(error)
                    )

    def _read_files(self) -> list[bytes]:
        """Return the contents of the readable TLS files. Comparing only times and sizes would miss some changes."""
        contents = []
        for path in filter(None, (self._files.cert, self._files.key, self._files.ca)):
            with suppress(OSError), path.open("rb") as file:
                contents.append(file.read(pem.FILE_BYTES_MAX + 1))
        return contents
