"""Certificates and keys from files as people save them: with marks, carriage returns, comments, several in one.

What can't be used raises ValueError, whose text names the file and says what to do, and never shows a key.
"""

from __future__ import annotations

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

from kvstore.api.text_files import read_text, redact_path

SERVER_AUTH = ExtendedKeyUsageOID.SERVER_AUTH
CLIENT_AUTH = ExtendedKeyUsageOID.CLIENT_AUTH
_BLOCK = re.compile(r"-----BEGIN ([A-Z0-9 ]+)-----.*?-----END \1-----", re.DOTALL)
MALFORMED = (ValueError, x509.DuplicateExtension, x509.UnsupportedGeneralNameType)
"""What a certificate raises when it is first asked for extensions that are."""

# Public authorities in every system's bundle have such numbers, and who uses it can do nothing about that.
warnings.filterwarnings("ignore", "Parsed a (negative )?serial number")


def read_certificates(path: Path) -> list[x509.Certificate]:
    """All that the file holds; at least one."""
    blocks = _read_blocks(path, "CERTIFICATE")
    try:
        return [x509.load_pem_x509_certificate(block) for block in blocks]
    except (ValueError, x509.InvalidVersion):
        if any(block.startswith(b"-----BEGIN TRUSTED") for block in blocks):
            raise ValueError(f"{path} has OpenSSL's own form: `openssl x509 -in {path}` prints the usual one") from None
        raise ValueError(f"{path} holds a damaged certificate: copy it once more") from None


def read_pair(cert: Path, key: Path) -> tuple[list[x509.Certificate], PrivateKeyTypes]:
    """The certificate of the key, followed by the rest of its chain; and the key."""
    chain = read_certificates(cert)
    private_key = _read_key(key)
    try:
        leaf = next((item for item in chain if item.public_key() == private_key.public_key()), None)
    except (ValueError, UnsupportedAlgorithm):
        raise ValueError(f"{cert} holds a certificate whose key is damaged, or is none for TLS") from None
    if leaf is None:
        raise ValueError(f"the key in {key} does not match the certificate in {cert}: give the two that are a pair")
    return [leaf, *(item for item in chain if item is not leaf)], private_key


def _read_key(path: Path) -> PrivateKeyTypes:
    block = _read_blocks(path, "PRIVATE KEY")[0]
    try:  # the key is the operator's own, and testing its primes would hold a running node up
        return serialization.load_pem_private_key(block, None, unsafe_skip_rsa_key_validation=True)
    except TypeError:
        raise ValueError(
            f"the key in {path} is encrypted, and nobody is asked for its passphrase: "
            f"`openssl pkey -in {path} -out NEW` writes it without one"
        ) from None
    except (ValueError, UnsupportedAlgorithm):
        raise ValueError(f"the key in {path} is damaged, or is none for TLS: copy it once more") from None


def _read_blocks(path: Path, kind: str) -> list[bytes]:
    try:
        text = "\n".join(line.strip() for line in _text_of(path).split("\n"))
    except OSError as error:
        raise ValueError(f"{redact_path(str(path))} can't be read ({error.strerror})") from None
    except ValueError:
        raise ValueError(f"{path} is not PEM, the text with -----BEGIN: openssl converts DER and PKCS#12") from None
    blocks = list(_BLOCK.finditer(text))
    if len(blocks) != text.count("-----BEGIN"):
        raise ValueError(f"{path} is cut off, an -----END line is missing: copy it once more")
    if wanted := [block[0].encode() for block in blocks if block[1].endswith(kind)]:
        return wanted
    instead = f", but a {blocks[0][1].lower()}" if blocks else ""
    raise ValueError(f"{path} holds no {kind.lower()}{instead}: give a PEM file with -----BEGIN {kind}-----")


def _text_of(path: Path) -> str:
    """What stands between the blocks, such as a subject that Windows has written, may be in any encoding."""
    try:
        return read_text(path)
    except ValueError:
        text = path.read_text("ascii", "replace")
        if "-----BEGIN" not in text:
            raise
        return text


def certificates_pem(*certificates: x509.Certificate) -> bytes:
    """As a file holds them."""
    return b"".join(item.public_bytes(serialization.Encoding.PEM) for item in certificates)


def key_pem(key: PrivateKeyTypes) -> bytes:
    """As a file holds it."""
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


@contextmanager
def as_file(content: bytes) -> Iterator[str]:
    """ssl takes a key from a path only, and the one on disk may have changed since it was looked at."""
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
    """Its alternative names: hosts and addresses."""
    with suppress(x509.ExtensionNotFound):
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        return [str(name.value).lower() for name in names if isinstance(name, x509.DNSName | x509.IPAddress)]
    return []


def names_of(certificate: x509.Certificate) -> list[str]:
    """Its common name, and its hosts."""
    common = []
    with suppress(ValueError):  # OpenSSL takes subjects that can't be parsed here
        common = certificate.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)
    return list(dict.fromkeys([*(str(item.value).lower() for item in common), *hosts_of(certificate)]))


def allows_usage(certificate: x509.Certificate, usage: x509.ObjectIdentifier) -> bool:
    """Whether it is good SERVER_AUTH, or CLIENT_AUTH. One that does not say is good for both."""
    with suppress(x509.ExtensionNotFound):
        return usage in certificate.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    return True


def validity_problem(certificate: x509.Certificate) -> str | None:
    """Why it is not valid now, as the end of a sentence about it."""
    now = datetime.now(UTC)
    begins = certificate.not_valid_before_utc
    ends = certificate.not_valid_after_utc
    if now > ends:
        return f"has expired ({ends:%Y-%m-%d %H:%M} UTC): renew it"
    if now < begins:
        return f"is not yet valid (it is from {begins:%Y-%m-%d %H:%M} UTC on): wait, or set this machine's clock"
    return None
