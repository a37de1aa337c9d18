"""Loads the certificate, private key and trusted CAs of a port, and validates them before any connection uses them."""

import ssl
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm

from kvstore.server.tls.files import NotYetValid, TlsFiles
from kvstore.tls import pem

_NOT_YET_VALID = 9
_WRONG_USAGE = 26
_VERIFY_PROBLEMS = {
    _NOT_YET_VALID: "was issued by a CA that is not yet valid. Wait, or correct this machine's clock",
    10: "was issued by a CA that has expired. Renew the CA certificate in this file or in {ca}",
    _WRONG_USAGE: (
        "or one of its CAs has the wrong key usage. Their key usages and types must allow both server and client "
        "authentication"
    ),
}
"""The end of the error message for each OpenSSL verification code (X509_V_ERR_*) that has specific advice."""
_UNKNOWN_CA = (
    "is from an unknown CA, or its chain is invalid ({reason}). {ca} must contain the issuing CA, and any intermediate "
    "CAs must be in the certificate file"
)


@dataclass(frozen=True, slots=True)
class PortCredentials:
    """The certificates and SSL contexts of one port, as loaded from its files at one point in time."""

    chain: list[x509.Certificate]
    """The certificate chain, starting with the port's own certificate."""
    trusted_cas: frozenset[x509.Certificate]
    server_context: ssl.SSLContext
    client_context: ssl.SSLContext
    expires: datetime
    """The earliest time at which the port's certificate, its issuer, or the last of the trusted CAs expires."""

    def has_issuer_of(self, certificate: x509.Certificate) -> bool:
        """Return True if one of the trusted CAs has directly signed the certificate."""
        return any(_has_signed(candidate, certificate) for candidate in self.trusted_cas)


def load(files: TlsFiles) -> PortCredentials:
    """Load and validate the TLS files of a port.

    Raises:
        NotYetValid: A certificate is not valid yet, so a later attempt may succeed.
        ValueError: A file cannot be used. The message names the file and says what to do.
    """
    now = datetime.now(UTC)
    chain, key = pem.read_pair(files.cert, files.key)
    try:
        problem = pem.validity_problem(chain[0]) or node_certificate_problem(chain[0], files.node)
        is_early = now < chain[0].not_valid_before_utc
    except pem.MALFORMED as error:
        problem = f"is malformed ({error}). Issue a new certificate"
        is_early = False
    if problem:
        raise (NotYetValid if is_early else ValueError)(f"the certificate in {files.cert} {problem}")
    cas = pem.read_certificates(files.ca) if files.ca else []
    if cas and all(map(pem.validity_problem, cas)):
        early = [candidate for candidate in cas if now < candidate.not_valid_before_utc]
        problem = pem.validity_problem((early or cas)[0])
        raise (NotYetValid if early else ValueError)(f"the CA certificate in {files.ca} {problem}")
    key_and_chain = pem.key_pem(key) + pem.certificates_pem(*chain)
    trusted = pem.certificates_pem(*cas)
    try:
        server_context = _configure_context(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), key_and_chain, trusted)
        client_context = _configure_context(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), key_and_chain, trusted)
        if files.node:
            _test_handshake(client_context, server_context)
    except ssl.SSLCertVerificationError as error:
        if error.verify_code == _WRONG_USAGE and (problem := _ca_usage_problem(chain, cas, files)):
            raise ValueError(problem) from None
        problem = _VERIFY_PROBLEMS.get(error.verify_code, _UNKNOWN_CA).format(ca=files.ca, reason=error.verify_message)
        error_type = NotYetValid if error.verify_code == _NOT_YET_VALID else ValueError
        raise error_type(f"the certificate in {files.cert} {problem}") from None
    except OSError as error:
        raise ValueError(f"the certificate in {files.cert} cannot be used for TLS: {error}") from None
    issuers = [candidate for candidate in (*chain[1:], *cas) if _has_signed(candidate, chain[0])]
    expires = min(
        max(candidate.not_valid_after_utc for candidate in group) for group in (chain[:1], issuers, cas) if group
    )
    return PortCredentials(chain, frozenset(cas), server_context, client_context, expires)


def node_certificate_problem(certificate: x509.Certificate, name: str | None) -> str | None:
    """Check that a certificate is suitable for the node `name`, or only for serving HTTPS if `name` is None.

    Returns None if it is suitable, and otherwise a phrase that completes the sentence "the certificate ...".
    """
    if not pem.allows_usage(certificate, pem.SERVER_AUTH):
        return "is a client certificate, not a node certificate: it lacks the extended key usage serverAuth"
    if name is None:
        return None
    if not pem.allows_usage(certificate, pem.CLIENT_AUTH):
        return (
            "lacks the extended key usage clientAuth, which a node needs to connect to other nodes. "
            "Pass a certificate that has this usage as --peer-tls-cert"
        )
    if name not in (names := pem.names_of(certificate)):
        found = ", ".join(names) or "no name"
        return f"has the wrong name: it must contain the node name {name:.64}, but contains {found:.200}"
    return None


def _ca_usage_problem(chain: list[x509.Certificate], cas: list[x509.Certificate], files: TlsFiles) -> str | None:
    """Name the CA above a node's certificate that lacks an extended key usage. OpenSSL's error does not name it."""
    candidates = [*cas, *chain[1:]]
    certificate = chain[0]
    while issuer := next((candidate for candidate in candidates if _has_signed(candidate, certificate)), None):
        for name, usage in (("serverAuth", pem.SERVER_AUTH), ("clientAuth", pem.CLIENT_AUTH)):
            if not pem.allows_usage(issuer, usage):
                kind = "root" if _has_signed(issuer, issuer) else "intermediate"
                return (
                    f"the {kind} CA certificate {issuer.subject.rfc4514_string():.200} in "
                    f"{files.ca if issuer in cas else files.cert} lacks the extended key usage {name}, which restricts "
                    "every certificate below it. Get the node's certificate from a CA that allows both server and "
                    "client authentication"
                )
        candidates.remove(certificate := issuer)
    return None


def _has_signed(issuer: x509.Certificate, certificate: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(issuer)
    except ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm:
        return False
    return True


def _configure_context(context: ssl.SSLContext, key_and_chain: bytes, trusted: bytes) -> ssl.SSLContext:
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.options |= ssl.OP_NO_RENEGOTIATION
    context.check_hostname = False  # node_certificate_problem checks the node name instead of the host name.
    with pem.as_file(key_and_chain) as path:
        context.load_cert_chain(path)
    if trusted:
        context.verify_mode = ssl.CERT_REQUIRED
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # A trusted CA may be an intermediate CA.
        context.load_verify_locations(cadata=trusted.decode())
    return context


def _test_handshake(client_context: ssl.SSLContext, server_context: ssl.SSLContext) -> None:
    """Run a TLS handshake between the two contexts in memory, to raise any error that a real peer would run into."""
    to_server = ssl.MemoryBIO()
    to_client = ssl.MemoryBIO()
    client = client_context.wrap_bio(to_client, to_server)
    server = server_context.wrap_bio(to_server, to_client, server_side=True)
    for end in (client, server) * 3:
        with suppress(ssl.SSLWantReadError):
            end.do_handshake()
