"""A cluster's own certificate authority, in a folder: ca.pem, ca-key.pem, and NAME.pem with NAME-key.pem of each.

A node's certificate is good for both ends of a connection, an application's only for the one that calls: by that nodes
tell them apart.
"""

from __future__ import annotations

import ipaddress
import os
import secrets
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, rsa

from kvstore.tls import pem

DAYS = 730
"""Apple's systems refuse a server's certificate of more than 825."""
AUTHORITY_DAYS = 3_650
LOCAL_HOSTS = ("localhost", "127.0.0.1", "::1")
_BACKDATED = timedelta(hours=1)
"""A new certificate is valid at once, also on a machine whose clock is behind."""


@dataclass(frozen=True, slots=True)
class Issued:
    """A certificate and its key, on disk."""

    name: str
    cert: Path
    key: Path
    hosts: tuple[str, ...]
    """Empty for an application."""
    expires: datetime


class Authority:
    """The authority in that folder, which is made if there is none. Raises OSError, and ValueError with advice."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.cert, self.key = self._files("ca")
        self.is_new = not (self.cert.exists() or self.key.exists())
        if self.is_new:
            self._create_ca()
        try:
            (self._certificate, *_), key = pem.read_pair(self.cert, self.key)
        except ValueError as error:
            raise ValueError(
                f"{error}. The authority signs with both its files; a new one needs a new folder"
            ) from None
        if not isinstance(key, ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey):
            raise ValueError(f"{self.key} is neither an EC nor an RSA key: make a new authority in another folder")
        if problem := pem.validity_problem(self._certificate):
            raise ValueError(f"the authority {self.cert} {problem}; a new one needs a new folder")
        self._signer = key

    def node(self, name: str, hosts: Sequence[str] = (), days: float = DAYS, since: datetime | None = None) -> Issued:
        """Makes or renews a node's certificate, for `days` from now or `since`. Without hosts it keeps those it had."""
        hosts = hosts or self.hosts_of(name) or ()
        return self._issue(name, tuple(dict.fromkeys((name, *hosts, *LOCAL_HOSTS))), days, since)

    def client(self, name: str, days: float = DAYS, since: datetime | None = None) -> Issued:
        """Makes or renews an application's certificate."""
        return self._issue(name, (), days, since)

    def hosts_of(self, name: str) -> list[str] | None:
        """Those in the certificate that the folder has of that name; None where it has none."""
        try:
            return pem.hosts_of(pem.read_certificates(self._files(name)[0])[0])
        except ValueError:
            return None

    def _files(self, name: str) -> tuple[Path, Path]:
        return self.folder / f"{name}.pem", self.folder / f"{name}-key.pem"

    def _create_ca(self) -> None:
        key = ec.generate_private_key(ec.SECP256R1())
        now = datetime.now(UTC)
        name = f"kvstore authority {secrets.token_hex(4)}"  # two of one name are mistaken for each other
        builder = _certificate_builder(name, key, now, now + timedelta(AUTHORITY_DAYS), is_ca=True).issuer_name(
            _subject(name)
        )
        self.folder.mkdir(parents=True, exist_ok=True)
        self._save("ca", builder.sign(key, hashes.SHA256()), key)

    def _issue(self, name: str, hosts: tuple[str, ...], days: float, since: datetime | None) -> Issued:
        key = ec.generate_private_key(ec.SECP256R1())
        since = since or datetime.now(UTC)
        until = min(since + timedelta(days), self._certificate.not_valid_after_utc)
        builder = (
            _certificate_builder(name, key, since, until, is_ca=False)
            .issuer_name(self._certificate.subject)
            .add_extension(self._key_identifier(), False)
            .add_extension(
                x509.ExtendedKeyUsage([pem.SERVER_AUTH, pem.CLIENT_AUTH] if hosts else [pem.CLIENT_AUTH]), False
            )
        )
        if hosts:
            builder = builder.add_extension(x509.SubjectAlternativeName(map(_alternative_name, hosts)), False)
        self._save(name, builder.sign(self._signer, hashes.SHA256()), key)
        return Issued(name, *self._files(name), hosts, until)

    def _key_identifier(self) -> x509.AuthorityKeyIdentifier:
        """The one that the authority gives itself: tools derive it from the key in different ways."""
        with suppress(x509.ExtensionNotFound, *pem.MALFORMED):
            own = self._certificate.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
            return x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(own)
        return x509.AuthorityKeyIdentifier.from_issuer_public_key(self._signer.public_key())

    def _save(self, name: str, certificate: x509.Certificate, key: ec.EllipticCurvePrivateKey) -> None:
        cert_file, key_file = self._files(name)
        with tempfile.TemporaryDirectory(prefix=".new-", dir=self.folder) as staging:
            _write(Path(staging, "key"), pem.key_pem(key), 0o600)
            _write(Path(staging, "cert"), pem.certificates_pem(certificate), 0o644)
            Path(staging, "key").replace(key_file)
            Path(staging, "cert").replace(cert_file)


def _certificate_builder(
    name: str, key: ec.EllipticCurvePrivateKey, since: datetime, until: datetime, *, is_ca: bool
) -> x509.CertificateBuilder:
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
        .subject_name(_subject(name))
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(since - _BACKDATED)
        .not_valid_after(until)
        .add_extension(x509.BasicConstraints(is_ca, 0 if is_ca else None), True)
        .add_extension(usage, True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), False)
    )


def _subject(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, name)])


def _alternative_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def _write(path: Path, content: bytes, mode: int) -> None:
    with path.open("wb") as file:
        path.chmod(mode)
        file.write(content)
        file.flush()
        os.fsync(file.fileno())
