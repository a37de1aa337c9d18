"""The state of a session, which guarantees read-your-writes and monotonic reads at any consistency level.

A session records the newest version of each key that its user has written or read. The state is small enough for an
HTTP header or a cookie. Once a session is full, requests for further keys run at the strong level, which needs no
recorded version. The guarantee therefore holds for any number of keys, and only becomes more expensive.

A weak increment or append gets its version only when it is delivered. The session notes it in a second entry of the
key, which has twice its provisional version, plus one once the delivery is known. Like a version, that number only
rises, so copies of a session still merge entry by entry.
"""

from __future__ import annotations

import struct
from base64 import b64decode, urlsafe_b64encode
from hashlib import blake2b

from kvstore.errors import VersionLost
from kvstore.storage.ballot import NONE, version_text

HEADER = "KV-Session"
NEW = "new"
"""The value of the KV-Session header that starts a new session."""
KEYS_MAX = 128
"""The most keys whose versions a read-your-writes session records.

That many keys take about 2,400 characters, which fits the 4,096 of a cookie or of nginx's header buffer.
"""
_ENTRY = struct.Struct(">6sQ")
"""One entry of an encoded read-your-writes session: a 48-bit digest of a key, and the newest version seen of it."""
_FORMAT_PREFIX = "v1."
_CHANGE_SUFFIX = b"\0change"
"""Names the second entry of a key. No key contains NUL."""


class SessionVersions:
    """The newest version of each key that one session has written or read."""

    def __init__(self, text: str = NEW) -> None:
        """Decode a read-your-writes session from the text that str() returned, or start a new one.

        Raise ValueError if the text is invalid.
        """
        encoded = "" if text == NEW else text.removeprefix(_FORMAT_PREFIX)
        try:
            packed = b64decode(encoded + "=" * (-len(encoded) % 4), b"-_", validate=True)
            self._by_digest: dict[bytes, int] = dict(_ENTRY.iter_unpack(packed))
        except (ValueError, struct.error):
            raise ValueError(
                f"it is not a valid session token; send the {HEADER} header of the last response, "
                f"or `{NEW}` to start a session"
            ) from None

    def __str__(self) -> str:
        """Encode the session for the KV-Session header. Any thread may call this method."""
        packed = b"".join(_ENTRY.pack(digest, version) for digest, version in self._by_digest.copy().items())
        return _FORMAT_PREFIX + urlsafe_b64encode(packed).decode().rstrip("=")

    def reserve(self, key: bytes) -> int | None:
        """Start tracking a key in the session before a weak or eventual request. Return the oldest acceptable version.

        If any version is acceptable, the result is the lowest version, NONE. If the session has no room for another
        key, the result is Python's None, and the request must run at the strong level.
        """
        self.record(key, NONE)
        return self._by_digest.get(_key_digest(key))

    def record(self, key: bytes, version: int) -> None:
        """Record that the session has written or read a version of a key. The version may be that of a deletion."""
        self._record_digest(_key_digest(key), version)

    def reserve_change(self, key: bytes) -> bool:
        """Make room for a weak increment or append of a key. Return False if the session is full."""
        return self.reserve(key) is not None and self.reserve(key + _CHANGE_SUFFIX) is not None

    def record_change(self, key: bytes, version: int, *, is_delivered: bool = False) -> None:
        """Record the provisional version of a weak increment or append that the session has made or seen."""
        self.record(key + _CHANGE_SUFFIX, 2 * version + is_delivered)

    def waiting_change(self, key: bytes) -> int:
        """Return the provisional version of the key's last weak change, or NONE if that is known to be delivered."""
        version, is_delivered = divmod(self._by_digest.get(_key_digest(key + _CHANGE_SUFFIX), NONE), 2)
        return NONE if is_delivered else version

    def version_before_change(self, key: bytes) -> int:
        """Return the version that the provisional version of the key's next weak change must exceed.

        A change may share the version of one that is still waiting, because their node adds them up.
        """
        return max(self._by_digest.get(_key_digest(key + _CHANGE_SUFFIX), NONE) - 1, NONE) // 2

    def merge(self, other: SessionVersions) -> None:
        """Add the versions from another copy of this session, such as the copy in a response."""
        for digest, version in other._by_digest.items():
            self._record_digest(digest, version)

    def _record_digest(self, digest: bytes, version: int) -> None:
        known = self._by_digest
        if digest in known or len(known) < KEYS_MAX:
            known.setdefault(digest, version)
            # Threads may share a session. Python switches threads only at a call or a loop, so this step is atomic.
            if version > known[digest]:  # noqa: PLR1730
                known[digest] = version


def version_lost_error(version: int) -> VersionLost:
    """Return the error for a read that requires a version of its key that the store does not have."""
    text = version_text(version)
    return VersionLost(
        f"Version lost: the store does not have version {text} of the key, or a newer one. The store was restored to "
        "an earlier state, the write failed, or the version belongs to another key or store. "
        "A retry will not help: start a new session "
        f"(`{HEADER}: {NEW}`), or read without at-least.",
        lost_version=text,
    )


def _key_digest(key: bytes) -> bytes:
    return blake2b(key, digest_size=6).digest()
