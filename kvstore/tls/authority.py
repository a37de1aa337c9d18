"""A small certificate authority (CA) that issues certificates for the nodes and clients of a cluster.

All files are in one directory: `ca.pem` and `ca-key.pem` for the CA, and `NAME.pem` and `NAME-key.pem` for each node or
client. A node certificate allows both server and client authentication, while a client certificate allows only client
authentication. Nodes use this difference to tell other nodes from clients.
"""

import ipaddress
import secrets
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, rsa

from kvstore.output_files import replace_together
from kvstore.tls import pem

DAYS = 730
"""The default lifetime of a certificate in days. Apple's systems reject server certificates valid for over 825 days."""
AUTHORITY_DAYS = 3_650
"""The lifetime of a new CA certificate in days."""
LOCAL_HOSTS = ("localhost", "127.0.0.1", "::1")
"""The hosts that every node certificate includes, so that tools on the node's own machine can connect."""
_BACKDATED = timedelta(hours=1)
"""How far the start of a certificate's validity is moved back, so that it works on a machine whose clock is behind."""


@dataclass(frozen=True, slots=True)
class Issued:
    """Describes a certificate that has been issued, and gives the paths of its certificate file and key file."""

    name: str
    cert: Path
    key: Path
    hosts: tuple[str, ...]
    """The host names and IP addresses that the certificate is valid for. Empty for a client certificate."""
    expires: datetime


class Authority:
    """A certificate authority (CA) that is stored in a directory and issues node and client certificates.

    Args:
        folder: The directory for the CA and the issued certificates. If it contains no CA, a new one is created.

    Raises:
        OSError: The directory or its files cannot be written.
        ValueError: The existing CA cannot be used. The message says what to do.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.cert, self.key = self._files("ca")
        self.is_new = not (self.cert.exists() or self.key.exists())
        """True if the CA was created by this instance, and False if it already existed."""
        if self.is_new:
            self._create_ca()
        try:
            (self._certificate, *_), key = pem.read_pair(self.cert, self.key)
        except ValueError as error:
            raise ValueError(
                f"{error}. The CA needs both its certificate and its key. To create a new CA, use another directory"
            ) from None
        if not isinstance(key, ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey):
            raise ValueError(f"{self.key} is neither an EC nor an RSA key. To create a new CA, use another directory")
        if problem := pem.validity_problem(self._certificate):
            raise ValueError(f"the CA certificate {self.cert} {problem}. To create a new CA, use another directory")
        self._signer = key

    def node(self, name: str, hosts: Sequence[str] = (), days: float = DAYS, since: datetime | None = None) -> Issued:
        """Issue or renew the certificate of a node, with a new private key.

        Args:
            name: The node name. The files are `NAME.pem` and `NAME-key.pem`.
            hosts: The node's host names and IP addresses. If empty, the hosts of the existing certificate are kept. The
                node name and LOCAL_HOSTS are always added.
            days: The lifetime of the certificate. It never extends beyond the lifetime of the CA.
            since: The start of the lifetime. The default is now.

        Returns:
            The file paths, hosts and expiry time of the new certificate.

        Raises:
            OSError: The files cannot be written.
        """
        hosts = hosts or self.hosts_of(name) or ()
        return self._issue(name, tuple(dict.fromkeys((name, *hosts, *LOCAL_HOSTS))), days, since)

    def client(self, name: str, days: float = DAYS, since: datetime | None = None) -> Issued:
        """Issue or renew the certificate of a client application, with a new private key.

        Args:
            name: The client's name. The files are `NAME.pem` and `NAME-key.pem`.
            days: The lifetime of the certificate. It never extends beyond the lifetime of the CA.
            since: The start of the lifetime. The default is now.

        Returns:
            The file paths and expiry time of the new certificate.

        Raises:
            OSError: The files cannot be written.
        """
        return self._issue(name, (), days, since)

    def hosts_of(self, name: str) -> list[str] | None:
        """Return the host names and IP addresses in a certificate that is in the CA's directory.

        Args:
            name: The name of a node or client.

        Returns:
            The hosts, which are an empty list for a client. None if there is no readable certificate with this name.
        """
        try:
            return pem.hosts_of(pem.read_certificates(self._files(name)[0])[0])
        except ValueError:
            return None

    def _files(self, name: str) -> tuple[Path, Path]:
        return self.folder / f"{name}.pem", self.folder / f"{name}-key.pem"

    def _create_ca(self) -> None:
        key = ec.generate_private_key(ec.SECP256R1())
        now = datetime.now(UTC)
        name = f"kvstore authority {secrets.token_hex(4)}"  # TLS libraries confuse two CAs with the same name.
        builder = _certificate_builder(name, key, now, now + timedelta(AUTHORITY_DAYS), issuer=None)
        self.folder.mkdir(parents=True, exist_ok=True)
        self._save("ca", builder.sign(key, hashes.SHA256()), key)

    def _issue(self, name: str, hosts: tuple[str, ...], days: float, since: datetime | None) -> Issued:
        key = ec.generate_private_key(ec.SECP256R1())
        since = since or datetime.now(UTC)
        until = min(since + timedelta(days), self._certificate.not_valid_after_utc)
        usages = [pem.SERVER_AUTH, pem.CLIENT_AUTH] if hosts else [pem.CLIENT_AUTH]
        builder = _certificate_builder(name, key, since, until, issuer=self._certificate.subject)
        builder = builder.add_extension(self._key_identifier(), False)
        builder = builder.add_extension(x509.ExtendedKeyUsage(usages), False)
        if hosts:
            builder = builder.add_extension(x509.SubjectAlternativeName(map(_alternative_name, hosts)), False)
        self._save(name, builder.sign(self._signer, hashes.SHA256()), key)
        return Issued(name, *self._files(name), hosts, until)

    def _key_identifier(self) -> x509.AuthorityKeyIdentifier:
        """Return the identifier of the CA's key, to put into an issued certificate.

        The identifier in the CA's own certificate is preferred to a computed one, because tools compute it in different
        ways.
        """
        with suppress(x509.ExtensionNotFound, *pem.MALFORMED):
            own = self._certificate.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
            return x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(own)
        return x509.AuthorityKeyIdentifier.from_issuer_public_key(self._signer.public_key())

    def _save(self, name: str, certificate: x509.Certificate, key: ec.EllipticCurvePrivateKey) -> None:
        """Write a certificate and its key. Each file is replaced atomically, because running nodes reload the files."""
        cert_file, key_file = self._files(name)
        replace_together((key_file, pem.key_pem(key), 0o600), (cert_file, pem.certificates_pem(certificate), 0o644))


def _certificate_builder(
    name: str, key: ec.EllipticCurvePrivateKey, since: datetime, until: datetime, *, issuer: x509.Name | None
) -> x509.CertificateBuilder:
    """Start a certificate. Without an `issuer`, it is the self-signed certificate of a CA."""
    is_ca = issuer is None
    subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, name)])
    usage = x509.KeyUsage(
        digital_signature=True,
        key_cert_sign=is_ca,
        crl_sign=is_ca,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(subject if issuer is None else issuer)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(since - _BACKDATED)
        .not_valid_after(until)
        .add_extension(x509.BasicConstraints(is_ca, 0 if is_ca else None), True)
        .add_extension(usage, True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), False)
    )


def _alternative_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)
