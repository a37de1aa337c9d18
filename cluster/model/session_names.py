"""Compresses and encrypts the key names in the text of a session, which applications put in cookies.

The cipher is AES-SIV, which needs no nonce and adds only its tag. A node derives the encryption key
(kvstore/server/http/pipeline/sessions.py).
"""

import zlib
from typing import TYPE_CHECKING

from kvstore.cluster.model.keys import KEY_BYTES_MAX

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.ciphers.aead import AESSIV

CHUNK_BYTES = 8
"""The length of the encrypted names is a multiple of this, the size of a version in the session."""
_TAG_BYTES = 16


def encrypt_names(names: list[bytes], encryption_key: bytes, chunks_max: int) -> bytes:
    """Encrypt as many of the first names as fit into `chunks_max` chunks."""
    bytes_max = chunks_max * CHUNK_BYTES - _TAG_BYTES
    while names and bytes_max > 0:
        data = zlib.compress(b"\0".join(sorted(names)), wbits=-zlib.MAX_WBITS)
        if len(data) <= bytes_max:
            return _cipher(encryption_key).encrypt(data + bytes(-len(data) % CHUNK_BYTES), None)
        names = names[: len(names) * bytes_max // len(data)]
    return b""


def decrypt_names(encrypted: bytes, encryption_key: bytes, names_max: int) -> list[bytes]:
    """Return the names, or none if they are damaged or were encrypted with another key."""
    if len(encrypted) <= _TAG_BYTES:
        return []
    from cryptography.exceptions import InvalidTag  # noqa: PLC0415 - only a session needs cryptography

    try:  # A client knows its encryption key, so even names that decrypt are untrusted input.
        data = _cipher(encryption_key).decrypt(encrypted, None)
        text = zlib.decompressobj(-zlib.MAX_WBITS).decompress(data, names_max * (KEY_BYTES_MAX + 1)).decode()
    except InvalidTag, zlib.error, UnicodeDecodeError:
        return []
    return [name for name in text.encode().split(b"\0", names_max)[:names_max] if 0 < len(name) <= KEY_BYTES_MAX]


def _cipher(encryption_key: bytes) -> AESSIV:
    from cryptography.hazmat.primitives.ciphers import aead  # noqa: PLC0415 - only a session needs cryptography

    return aead.AESSIV(encryption_key)
