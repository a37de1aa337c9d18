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
_NOT_VERIFIED = {
    _NOT_YET_VALID: "has an authority that is not yet valid: wait, or set this machine's clock",
    10: "has an authority that has expired: renew that, in this file or in {ca}",
    26: "is not made for this use: its key usage and type must allow both servers and clients",
}
"""By OpenSSL's X509_V_ERR."""
_UNKNOWN_AUTHORITY = (
    "is from an unknown authority, or its chain is not valid ({why}): {ca} must hold the authority that has signed it, "
    "or this file those in between"
)


@dataclass(frozen=True, slots=True)
class Credentials:
    """Of one moment."""

    chain: list[x509.Certificate]
    """The port's own certificate comes first."""
    authorities: frozenset[x509.Certificate]
    listening: ssl.SSLContext
    dialling: ssl.SSLContext
    expires: datetime
    """When its certificate does; or that of its issuer, or the last of its authorities, if that is sooner."""

    def has_issuer_of(self, certificate: x509.Certificate) -> bool:
        """Whether one of its authorities has itself signed that."""
        return any(_has_signed(one, certificate) for one in self.authorities)


def load(files: TlsFiles) -> Credentials:
    """Raises ValueError, whose text names the file and says what to do; NotYetValid if waiting may cure it."""
    now = datetime.now(UTC)
    chain, key = pem.read_pair(files.cert, files.key)
    try:
        fault = pem.out_of_date(chain[0]) or why_not_of_node(chain[0], files.node)
        is_early = now < chain[0].not_valid_before_utc
    except pem.MALFORMED as error:
        fault = f"is malformed ({error}): have it made anew"
        is_early = False
    if fault:
        raise (NotYetValid if is_early else ValueError)(f"the certificate in {files.cert} {fault}")
    authorities = pem.read_certificates(files.ca) if files.ca else []
    if authorities and all(map(pem.out_of_date, authorities)):
        early = [one for one in authorities if now < one.not_valid_before_utc]
        fault = pem.out_of_date((early or authorities)[0])
        raise (NotYetValid if early else ValueError)(f"the authority in {files.ca} {fault}")
    own = pem.key_pem(key) + pem.certificates_pem(*chain)
    trusted = pem.certificates_pem(*authorities)
    try:
        listening = _context(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), own, trusted)
        dialling = _context(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), own, trusted)
        if files.node:
            _shake_hands(dialling, listening)
    except ssl.SSLCertVerificationError as error:
        fault = _NOT_VERIFIED.get(error.verify_code, _UNKNOWN_AUTHORITY).format(ca=files.ca, why=error.verify_message)
        kind = NotYetValid if error.verify_code == _NOT_YET_VALID else ValueError
        raise kind(f"the certificate in {files.cert} {fault}") from None
    except OSError as error:
        raise ValueError(f"the certificate in {files.cert} can't be used for TLS: {error}") from None
    issuers = [one for one in (*chain[1:], *authorities) if _has_signed(one, chain[0])]
    expires = min(max(one.not_valid_after_utc for one in some) for some in (chain[:1], issuers, authorities) if some)
    return Credentials(chain, frozenset(authorities), listening, dialling, expires)


def why_not_of_node(certificate: x509.Certificate, name: str | None) -> str | None:
    """Why it is not that node's, as the end of a sentence about it. None as a name: it is only to serve HTTPS."""
    if not pem.may_serve(certificate, pem.AS_SERVER):
        return "is an application's, not a node's: it lacks the usage serverAuth"
    if name is None:
        return None
    if not pem.may_serve(certificate, pem.AS_CLIENT):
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


def _context(context: ssl.SSLContext, own: bytes, trusted: bytes) -> ssl.SSLContext:
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.options |= ssl.OP_NO_RENEGOTIATION
    context.check_hostname = False  # a node is known by its name, wherever it is: why_not_of_node
    with pem.as_file(own) as path:
        context.load_cert_chain(path)
    if trusted:
        context.verify_mode = ssl.CERT_REQUIRED
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # an authority need not be a root
        context.load_verify_locations(cadata=trusted.decode())
    return context


def _shake_hands(dialling: ssl.SSLContext, listening: ssl.SSLContext) -> None:
    """With itself, in memory: raises what a peer that trusts the same would."""
    there = ssl.MemoryBIO()
    back = ssl.MemoryBIO()
    for end in (dialling.wrap_bio(back, there), listening.wrap_bio(there, back, server_side=True)) * 3:
        with suppress(ssl.SSLWantReadError):
            end.do_handshake()
