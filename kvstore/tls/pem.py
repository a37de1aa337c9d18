"""Reads certificates and private keys from PEM files.

A file may have a byte order mark, Windows line endings, comments and several PEM blocks. For a file that cannot be
used, these functions raise ValueError with a message that names the file and says what to do. No message contains key
material.
"""

import os
import re
import tempfile
import warnings
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.types import PrivateKeyTypes
from cryptography.x509.oid import ExtendedKeyUsageOID

from kvstore.api.parsers.text_files import read_text, redact_path

SERVER_AUTH = ExtendedKeyUsageOID.SERVER_AUTH
CLIENT_AUTH = ExtendedKeyUsageOID.CLIENT_AUTH
FILE_BYTES_MAX = 4 << 20
"""The maximum size of a PEM file. A system's bundle of all public CAs has about a tenth of it."""
_BLOCK = re.compile(r"-----BEGIN ([A-Z0-9 ]+)-----(?>.*?-----)END \1-----", re.DOTALL)
MALFORMED = (ValueError, x509.DuplicateExtension, x509.UnsupportedGeneralNameType)
"""The exceptions that `cryptography` raises when the extensions of a malformed certificate are first accessed."""

# Some public CAs in system bundles have invalid serial numbers. Users cannot fix that, so do not warn about it.
warnings.filterwarnings("ignore", "Parsed a (negative )?serial number")


def read_certificates(path: Path) -> list[x509.Certificate]:
    """Return all certificates in a PEM file. Raises ValueError if the file has none or cannot be read."""
    blocks = _read_blocks(path, "CERTIFICATE")
    try:
        return [x509.load_pem_x509_certificate(block) for block in blocks]
    except ValueError, x509.InvalidVersion:
        if any(block.startswith(b"-----BEGIN TRUSTED") for block in blocks):
            raise ValueError(
                f"{path} is in OpenSSL's TRUSTED CERTIFICATE format. Convert it with `openssl x509 -in {path}`"
            ) from None
        raise ValueError(f"{path} contains a corrupt certificate. Copy the file again") from None


def read_pair(cert: Path, key: Path) -> tuple[list[x509.Certificate], PrivateKeyTypes]:
    """Return a certificate chain and its private key. The certificate that matches the key is first in the chain."""
    chain = read_certificates(cert)
    private_key = _read_key(key)
    try:
        leaf = next((item for item in chain if item.public_key() == private_key.public_key()), None)
    except ValueError, UnsupportedAlgorithm:
        raise ValueError(
            f"{cert} contains a certificate whose public key is corrupt or not supported for TLS"
        ) from None
    if leaf is None:
        raise ValueError(f"the private key in {key} does not match the certificate in {cert}. Use a matching pair")
    return [leaf, *(item for item in chain if item is not leaf)], private_key


def _read_key(path: Path) -> PrivateKeyTypes:
    block = _read_blocks(path, "PRIVATE KEY")[0]
    try:  # The operator's own key is trusted, and validating its RSA primes would block a running node.
        return serialization.load_pem_private_key(block, None, unsafe_skip_rsa_key_validation=True)
    except TypeError:
        raise ValueError(
            f"the private key in {path} is encrypted, and kvstore does not ask for passphrases. "
            f"Write an unencrypted copy with `openssl pkey -in {path} -out NEW`"
        ) from None
    except ValueError, UnsupportedAlgorithm:
        raise ValueError(
            f"the private key in {path} is corrupt or not supported for TLS. Copy the file again"
        ) from None


def _read_blocks(path: Path, kind: str) -> list[bytes]:
    """Return the PEM blocks of a file whose label ends in `kind`. Raises ValueError if there are none."""
    try:  # The comments between the blocks may use any encoding.
        text = "\n".join(line.strip() for line in read_text(path, FILE_BYTES_MAX, "replace").split("\n"))
    except OSError as error:
        raise ValueError(f"{redact_path(str(path))} cannot be read ({error.strerror})") from None
    except ValueError as error:
        raise ValueError(f"{path} cannot be used: {error}") from None
    if "-----BEGIN" not in text and "\N{REPLACEMENT CHARACTER}" in text:
        raise ValueError(
            f"{path} is not in PEM format (text with -----BEGIN). Use openssl to convert a DER or PKCS#12 file, and "
            "decompress a gzip file"
        )
    blocks = list(_BLOCK.finditer(text))
    if len(blocks) != text.count("-----BEGIN"):
        raise ValueError(f"{path} is truncated: an -----END line is missing. Copy the file again")
    if wanted := [block[0].encode() for block in blocks if block[1].endswith(kind)]:
        return wanted
    instead = f", but a {blocks[0][1].lower()}" if blocks else ""
    raise ValueError(f"{path} contains no {kind.lower()}{instead}. Use a PEM file with -----BEGIN {kind}-----")


def certificates_pem(*certificates: x509.Certificate) -> bytes:
    """Encode certificates as consecutive PEM blocks."""
    return b"".join(item.public_bytes(serialization.Encoding.PEM) for item in certificates)


def key_pem(key: PrivateKeyTypes) -> bytes:
    """Encode a private key as unencrypted PKCS#8 PEM."""
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


@contextmanager
def as_file(content: bytes) -> Iterator[str]:
    """Yield the path of a private temporary file with the given content, which on Linux exists only in memory.

    The ssl module can load a key only from a path, and the original file may have changed since it was validated.
    """
    if hasattr(os, "memfd_create"):
        with open(os.memfd_create("tls"), "wb", buffering=0) as in_memory:
            in_memory.write(content)
            yield f"/proc/self/fd/{in_memory.fileno()}"
    else:
        # Windows cannot open a NamedTemporaryFile a second time. Only this user can enter the directory.
        with tempfile.TemporaryDirectory(prefix="kvstore-") as directory:
            path = Path(directory, "tls.pem")
            path.write_bytes(content)
            yield str(path)


def hosts_of(certificate: x509.Certificate) -> list[str]:
    """Return the host names and IP addresses in a certificate's subject alternative names, in lower case."""
    with suppress(x509.ExtensionNotFound):
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        return [str(name.value).lower() for name in names if isinstance(name, x509.DNSName | x509.IPAddress)]
    return []


def names_of(certificate: x509.Certificate) -> list[str]:
    """Return a certificate's common name and its subject alternative names, in lower case."""
    common = []
    with suppress(ValueError):  # OpenSSL accepts some subjects that `cryptography` cannot parse.
        common = certificate.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)
    return list(dict.fromkeys([*(str(item.value).lower() for item in common), *hosts_of(certificate)]))


def allows_usage(certificate: x509.Certificate, usage: x509.ObjectIdentifier) -> bool:
    """Return True if a certificate allows the given usage, either TLS server or TLS client authentication.

    A certificate without extended key usages allows both.
    """
    with suppress(x509.ExtensionNotFound):
        return usage in certificate.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    return True


def validity_problem(certificate: x509.Certificate) -> str | None:
    """Return None if a certificate is currently valid, and otherwise a phrase that completes "the certificate ..."."""
    now = datetime.now(UTC)
    begins = certificate.not_valid_before_utc
    ends = certificate.not_valid_after_utc
    if now > ends:
        return f"has expired ({ends:%Y-%m-%d %H:%M} UTC). Renew it"
    if now < begins:
        return f"is not yet valid (it starts at {begins:%Y-%m-%d %H:%M} UTC). Wait, or correct this machine's clock"
    return None
