"""Sessions: which version of which key somebody has written or seen, small enough to be a header or a cookie. Pure.

A session that is full can't note another key. So requests for those are made at the strong level, where nothing has to
be remembered: its promise holds however many keys it meets, and only gets dearer.
"""

from __future__ import annotations

import struct
from base64 import b64decode, urlsafe_b64encode
from hashlib import blake2b

from kvstore.errors import VersionLost
from kvstore.storage.ballot import NONE, version_text

HEADER = "KV-Session"
NEW = "new"
KEYS_MAX = 128
"""About 2,400 characters: a cookie holds 4,096, and so do the headers of an answer behind nginx."""
_ENTRY = struct.Struct(">6sQ")
"""48 bits of the key's digest, and the version."""
_FORMAT_PREFIX = "v1."


class SessionVersions:
    """Those of one session."""

    def __init__(self, text: str = NEW) -> None:
        """text: what str() gave. Raises ValueError."""
        coded = "" if text == NEW else text.removeprefix(_FORMAT_PREFIX)
        try:
            packed = b64decode(coded + "=" * (-len(coded) % 4), b"-_", validate=True)
            self._by_digest: dict[bytes, int] = dict(_ENTRY.iter_unpack(packed))
        except (ValueError, struct.error):
            raise ValueError(f"it is no session; hand on what the last answer gave, or begin with `{NEW}`") from None

    def __str__(self) -> str:
        """Any thread may ask."""
        packed = b"".join(_ENTRY.pack(digest, version) for digest, version in self._by_digest.copy().items())
        return _FORMAT_PREFIX + urlsafe_b64encode(packed).decode().rstrip("=")

    def reserve(self, key: bytes) -> int | None:
        """Before a request below the strong level: the version that it must not fall behind, NONE for any.

        None where there is no room for the key: the request must be strong.
        """
        self.record(key, NONE)
        return self._by_digest.get(_key_digest(key))

    def record(self, key: bytes, version: int) -> None:
        """That version was written or seen, at any level; a deletion's, too."""
        self._record_digest(_key_digest(key), version)

    def merge(self, other: SessionVersions) -> None:
        """Notes what a copy of this session has come to."""
        for digest, version in other._by_digest.items():
            self._record_digest(digest, version)

    def _record_digest(self, digest: bytes, version: int) -> None:
        if digest in self._by_digest or len(self._by_digest) < KEYS_MAX:
            self._by_digest[digest] = max(version, self._by_digest.get(digest, NONE))


def version_lost_error(version: int) -> VersionLost:
    """The error for a read that requires a version of its key which the store does not have."""
    text = version_text(version)
    return VersionLost(
        f"The store has nothing as new as version {text} of the key. It was restored to an earlier state, the write "
        "failed, or the version belongs to another key or store. A retry will not help: start a new session "
        f"(`{HEADER}: {NEW}`), or read without at-least.",
        lost_version=text,
    )


def _key_digest(key: bytes) -> bytes:
    return blake2b(key, digest_size=6).digest()
