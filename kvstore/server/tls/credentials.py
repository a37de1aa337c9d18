"""What a port shows and trusts, read from its files and tried out before anybody meets it."""

from __future__ import annotations

import ssl
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm

from kvstore.server.tls.files import NotYetValid, TlsFiles
from kvstore.tls import pem

_NOT_YET_VALID = 9
_VERIFY_PROBLEMS = {
    _NOT_YET_VALID: "has an authority that is not yet valid: wait, or set this machine's clock",
    10: "has an authority that has expired: renew that, in this file or in {ca}",
    26: "is not made for this use: its key usage and type must allow both servers and clients",
}
"""By OpenSSL's X509_V_ERR."""
_UNKNOWN_CA = (
    "is from an unknown authority, or its chain is not valid ({why}): {ca} must hold the authority that has signed it, "
    "or this file those in between"
)


@dataclass(frozen=True, slots=True)
class PortCredentials:
    """Of one moment."""

    chain: list[x509.Certificate]
    """The port's own certificate comes first."""
    trusted_cas: frozenset[x509.Certificate]
    server_context: ssl.SSLContext
    client_context: ssl.SSLContext
    expires: datetime
    """When its certificate does; or that of its issuer, or the last of its authorities, if that is sooner."""

    def has_issuer_of(self, certificate: x509.Certificate) -> bool:
        """Whether one of its authorities has itself signed that."""
        return any(_has_signed(candidate, certificate) for candidate in self.trusted_cas)


def load(files: TlsFiles) -> PortCredentials:
    """Raises ValueError, whose text names the file and says what to do; NotYetValid if waiting may cure it."""
    now = datetime.now(UTC)
    chain, key = pem.read_pair(files.cert, files.key)
    try:
        problem = pem.validity_problem(chain[0]) or node_certificate_problem(chain[0], files.node)
        is_early = now < chain[0].not_valid_before_utc
    except pem.MALFORMED as error:
        problem = f"is malformed ({error}): have it made anew"
        is_early = False
    if problem:
        raise (NotYetValid if is_early else ValueError)(f"the certificate in {files.cert} {problem}")
    cas = pem.read_certificates(files.ca) if files.ca else []
    if cas and all(map(pem.validity_problem, cas)):
        early = [candidate for candidate in cas if now < candidate.not_valid_before_utc]
        problem = pem.validity_problem((early or cas)[0])
        raise (NotYetValid if early else ValueError)(f"the authority in {files.ca} {problem}")
    key_and_chain = pem.key_pem(key) + pem.certificates_pem(*chain)
    trusted = pem.certificates_pem(*cas)
    try:
        server_context = _configure_context(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), key_and_chain, trusted)
        client_context = _configure_context(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), key_and_chain, trusted)
        if files.node:
            _test_handshake(client_context, server_context)
    except ssl.SSLCertVerificationError as error:
        problem = _VERIFY_PROBLEMS.get(error.verify_code, _UNKNOWN_CA).format(ca=files.ca, why=error.verify_message)
        error_type = NotYetValid if error.verify_code == _NOT_YET_VALID else ValueError
        raise error_type(f"the certificate in {files.cert} {problem}") from None
    except OSError as error:
        raise ValueError(f"the certificate in {files.cert} can't be used for TLS: {error}") from None
    issuers = [candidate for candidate in (*chain[1:], *cas) if _has_signed(candidate, chain[0])]
    expires = min(
        max(candidate.not_valid_after_utc for candidate in group) for group in (chain[:1], issuers, cas) if group
    )
    return PortCredentials(chain, frozenset(cas), server_context, client_context, expires)


def node_certificate_problem(certificate: x509.Certificate, name: str | None) -> str | None:
    """Why it is not that node's, as the end of a sentence about it. None as a name: it is only to serve HTTPS."""
    if not pem.allows_usage(certificate, pem.SERVER_AUTH):
        return "is an application's, not a node's: it lacks the usage serverAuth"
    if name is None:
        return None
    if not pem.allows_usage(certificate, pem.CLIENT_AUTH):
        return "lacks the usage clientAuth, and nodes call each other: give one that has it as --peer-tls-cert"
    if name not in (names := pem.names_of(certificate)):
        return f"has the wrong name: it must name the node {name:.64}, and names {', '.join(names) or 'nobody':.200}"
    return None


def _has_signed(issuer: x509.Certificate, certificate: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(issuer)
    except (ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm):
        return False
    return True


def _configure_context(context: ssl.SSLContext, key_and_chain: bytes, trusted: bytes) -> ssl.SSLContext:
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.options |= ssl.OP_NO_RENEGOTIATION
    context.check_hostname = False  # a node is known by its name, wherever it is: why_not_of_node
    with pem.as_file(key_and_chain) as path:
        context.load_cert_chain(path)
    if trusted:
        context.verify_mode = ssl.CERT_REQUIRED
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # an authority need not be a root
        context.load_verify_locations(cadata=trusted.decode())
    return context


def _test_handshake(client_context: ssl.SSLContext, server_context: ssl.SSLContext) -> None:
    """With itself, in memory: raises what a peer that trusts the same would."""
    to_server = ssl.MemoryBIO()
    to_client = ssl.MemoryBIO()
    for end in (
        client_context.wrap_bio(to_client, to_server),
        server_context.wrap_bio(to_server, to_client, server_side=True),
    ) * 3:
        with suppress(ssl.SSLWantReadError):
            end.do_handshake()
