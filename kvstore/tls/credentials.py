"""What a port shows and trusts, read from its files and tried out before anybody meets it."""

from __future__ import annotations

import ssl
from contextlib import suppress
from dataclasses import dataclass

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm

from kvstore.tls import pem
from kvstore.tls.files import TlsFiles


@dataclass(frozen=True, slots=True)
class Credentials:
    """Of one moment."""

    chain: list[x509.Certificate]
    """The port's own certificate comes first."""
    authorities: frozenset[x509.Certificate]
    listening: ssl.SSLContext
    dialling: ssl.SSLContext

    def has_issuer_of(self, certificate: x509.Certificate) -> bool:
        """Whether one of its authorities has itself signed that."""
        for issuer in self.authorities:
            with suppress(ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm):
                certificate.verify_directly_issued_by(issuer)
                return True
        return False


def load(files: TlsFiles) -> Credentials:
    """Raises ValueError, whose text names the file and says what to do."""
    chain, key = pem.read_pair(files.cert, files.key)
    if fault := pem.out_of_date(chain[0]) or why_not_of_node(chain[0], files.node):
        raise ValueError(f"the certificate in {files.cert} {fault}")
    authorities = pem.read_certificates(files.ca) if files.ca else []
    if authorities and all(map(pem.out_of_date, authorities)):
        raise ValueError(f"the authority in {files.ca} {pem.out_of_date(authorities[0])}")
    own, trusted = pem.key_pem(key) + pem.certificates_pem(*chain), pem.certificates_pem(*authorities)
    try:
        listening = _context(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), own, trusted)
        dialling = _context(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), own, trusted)
        if files.node:
            _shake_hands(dialling, listening)
    except ssl.SSLCertVerificationError as error:
        raise ValueError(
            f"the certificate in {files.cert} is from an unknown authority, or its chain is not valid "
            f"({error.verify_message}): {files.ca} must hold the authority that has signed it"
        ) from None
    except OSError as error:
        raise ValueError(f"the certificate in {files.cert} can't be used for TLS: {error}") from None
    return Credentials(chain, frozenset(authorities), listening, dialling)


def why_not_of_node(certificate: x509.Certificate, name: str | None) -> str | None:
    """Why it is not that node's, as the end of a sentence about it. None as a name: it is only to serve HTTPS."""
    if not pem.may_serve(certificate, pem.AS_SERVER):
        return "is an application's, not a node's: it lacks the usage serverAuth"
    if name is None:
        return None
    if not pem.may_serve(certificate, pem.AS_CLIENT):
        return "lacks the usage clientAuth, and nodes call each other: give one that has it as --peer-tls-cert"
    common = certificate.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)
    names = dict.fromkeys([*(str(one.value).lower() for one in common), *pem.hosts_of(certificate)])
    if name not in names:
        return f"has the wrong name: it must name the node {name:.64}, and names {', '.join(names) or 'nobody':.200}"
    return None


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
    there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
    for end in (dialling.wrap_bio(back, there), listening.wrap_bio(there, back, server_side=True)) * 3:
        with suppress(ssl.SSLWantReadError):
            end.do_handshake()
