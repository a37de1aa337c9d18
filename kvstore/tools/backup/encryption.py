"""Creates and reads encryption key files, and encrypts the frames of a backup file with AES-256-GCM.

Each backup file has its own AES key, which HKDF-SHA256 derives from the user's key and a random salt. The nonce is the
number of the frame. The associated data is the checksum of all earlier frames, including the unencrypted header, so a
frame can be decrypted only at its original position in its original file.
"""

import base64
import re
import secrets
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from kvstore.api.parsers.text_files import read_text
from kvstore.api.parsers.text_values import strip_quotes
from kvstore.output_files import sync_file
from kvstore.storage.new_files import create_private

KEY_BYTES = 32
SALT_BYTES = 32
KEY_CHECK_BYTES = 16
NONCE_BYTES = 12
KEY_FILE_BYTES_MAX = 64 << 10
"""The largest key file that is read, so that naming a backup by mistake does not load the backup into memory."""
_HKDF_INFO = b"kvstore backup 2"
_NOT_A_KEY = "the file must contain one key of 32 bytes, as 64 hexadecimal digits or in Base64"


@dataclass(frozen=True)
class EncryptionKey:
    secret: bytes = field(repr=False)


def create_key_file(path: Path) -> None:
    """Write a random key to a new file that only its owner can read. Raise OSError, such as FileExistsError."""
    file = create_private(path)
    try:
        with file:
            file.write(f"{secrets.token_hex(KEY_BYTES)}\n".encode())
            sync_file(file, path)
    except OSError:
        path.unlink()
        raise


def read_key_file(path: Path) -> EncryptionKey:
    """Return the key in a file. Blank lines and lines that start with # are ignored.

    Raises OSError, or a ValueError whose message never quotes the file's content.
    """
    if path.is_char_device():
        raise ValueError(_NOT_A_KEY)
    try:
        lines = [strip_quotes(line) for line in read_text(path, KEY_FILE_BYTES_MAX).splitlines()]
    except ValueError:
        raise ValueError(_NOT_A_KEY) from None
    text = "\n".join(line for line in lines if line and not line.startswith("#"))
    if re.fullmatch("[0-9A-Fa-f]{64}", text):
        return EncryptionKey(bytes.fromhex(text))
    if re.fullmatch("[0-9A-Za-z+/_-]{43}=", text):
        return EncryptionKey(base64.b64decode(text.replace("-", "+").replace("_", "/")))
    raise ValueError(_NOT_A_KEY if text else "the file contains no key")


class FrameCipher:
    """Encrypts or decrypts the frames of one backup file, which must be passed in order."""

    def __init__(self, key: EncryptionKey, salt: bytes | None = None) -> None:
        """Derive the file's AES key. Pass the salt of an existing file to read it, and no salt to write a new file."""
        salt = secrets.token_bytes(SALT_BYTES) if salt is None else salt
        derived = HKDF(SHA256(), KEY_BYTES + KEY_CHECK_BYTES, salt, _HKDF_INFO).derive(key.secret)
        self._aes = AESGCM(derived[:KEY_BYTES])
        self._nonces = (number.to_bytes(NONCE_BYTES) for number in count())
        self.key_frame = salt + derived[KEY_BYTES:]
        """The salt and a key check value, which lets a reader tell a wrong key from a modified file."""

    def encrypt(self, content: bytes, previous_checksum: bytes) -> bytes:
        """Return the encrypted content of the next frame, followed by its authentication tag."""
        return self._aes.encrypt(next(self._nonces), content, previous_checksum)

    def decrypt(self, content: bytes, previous_checksum: bytes) -> bytes:
        """Return the decrypted content of the next frame. Raise ValueError if the file was modified."""
        try:
            return self._aes.decrypt(next(self._nonces), content, previous_checksum)
        except InvalidTag:
            raise ValueError("authentication failed, so the file was modified after it was encrypted") from None
