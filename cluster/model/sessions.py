"""The state of a session, which guarantees read-your-writes and monotonic reads at any consistency level.

A session records the newest version of each key that its user has written or read. The state is small enough for an
HTTP header or a cookie. Once a session is full, requests for further keys run at the strong level, which needs no
recorded version. The guarantee therefore holds for any number of keys, and only becomes more expensive.

A weak increment or append gets its version only when it is delivered. The session notes it in a second entry of the
key, which has twice its provisional version, plus one once the delivery is known. Like a version, that number only
rises, so copies of a session still merge entry by entry.

A listing must know which keys to look for, so the encoded session also has as many key names as fit, newest first. They
are encrypted, and split over leading entries that repeat the digest of the first real entry. Of equal digests the last
one counts, so the names do not change the versions that a reader finds.
"""

import struct
from base64 import b64decode, urlsafe_b64encode
from collections.abc import Iterable
from hashlib import blake2b

from kvstore.cluster.model.session_names import CHUNK_BYTES, decrypt_names, encrypt_names
from kvstore.storage.ballot import NONE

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
            entries = list(_ENTRY.iter_unpack(packed))
        except ValueError, struct.error:
            raise ValueError(
                f"it is not a valid session token; send the KV-Session header of the last response, "
                f"or `{NEW}` to start a session"
            ) from None
        self._by_digest: dict[bytes, int] = dict(entries)
        self._names: set[bytes] = set()
        chunks = entries[: len(entries) - len(self._by_digest)]
        self._encrypted_names = b"".join(chunk.to_bytes(CHUNK_BYTES) for _, chunk in chunks)
        self.encryption_key: bytes | None = None
        """The key of the names. Without it, the text keeps the encrypted names that it came with, and adds none."""

    def use_encryption_key(self, encryption_key: bytes) -> None:
        """Decrypt the names that the session's text came with, and encrypt all names with this key from now on."""
        if encryption_key != self.encryption_key:
            for key in decrypt_names(self._encrypted_names, encryption_key, KEYS_MAX):
                self.note_name(key)
            self.encryption_key = encryption_key

    def __str__(self) -> str:
        """Encode the session for the KV-Session header. Any thread may call this method."""
        entries = list(self._by_digest.copy().items())
        chunks = [chunk for (chunk,) in struct.iter_unpack(">Q", self._names_that_fit(KEYS_MAX - len(entries)))]
        packed = b"".join(_ENTRY.pack(*entry) for entry in [(entries[0][0], chunk) for chunk in chunks] + entries)
        return _FORMAT_PREFIX + urlsafe_b64encode(packed).decode().rstrip("=")

    @property
    def is_full(self) -> bool:
        """True if the session may have used keys that it does not track. It has used those at the strong level."""
        return len(self._by_digest) >= KEYS_MAX

    def named_keys(self) -> list[bytes]:
        """Return the keys of which the session knows both a version and the name, in order."""
        return sorted(self._names.copy())

    def version_of(self, key: bytes) -> int:
        """Return the newest version that the session has seen of a key, or NONE."""
        return self._by_digest.get(_key_digest(key), NONE)

    def tracks(self, key: bytes) -> bool:
        return _key_digest(key) in self._by_digest

    def unnamed(self, version_max: int) -> tuple[list[int], list[int]]:
        """Return the versions of the keys without a name, and the provisional versions of their waiting changes.

        `version_max` lies between the real versions and the doubled ones, and so tells the two kinds of entries apart.
        """
        named = {_key_digest(key + suffix) for key in self._names for suffix in (b"", _CHANGE_SUFFIX)}
        numbers = [number for digest, number in self._by_digest.items() if number and digest not in named]
        changes = [number // 2 for number in numbers if number > version_max and number % 2 == 0]
        return [number for number in numbers if number <= version_max], changes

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
        if version:
            self.note_name(key.removesuffix(_CHANGE_SUFFIX))

    def reserve_change(self, key: bytes) -> bool:
        """Make room for a weak increment or append of a key. Return False if the session is full."""
        return self.reserve(key) is not None and self.reserve(key + _CHANGE_SUFFIX) is not None

    def reserve_all(self, uses: Iterable[tuple[bytes, bool]]) -> bool:
        """Make room for keys, each with True if it gets a weak change. Return False if the session is too full."""
        return all(self.reserve_change(key) if is_change else self.reserve(key) is not None for key, is_change in uses)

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
        for key in other._names:
            self.note_name(key)

    def note_name(self, key: bytes) -> None:
        """Remember the name of a key if the session tracks that key."""
        if _key_digest(key) in self._by_digest or _key_digest(key + _CHANGE_SUFFIX) in self._by_digest:
            self._names.add(key)

    def _names_that_fit(self, chunks_max: int) -> bytes:
        if self.encryption_key is None:
            return self._encrypted_names if len(self._encrypted_names) <= chunks_max * CHUNK_BYTES else b""
        newest_first = sorted(self.named_keys(), key=lambda key: -max(self.version_of(key), self.waiting_change(key)))
        return encrypt_names(newest_first, self.encryption_key, chunks_max)

    def _record_digest(self, digest: bytes, version: int) -> None:
        known = self._by_digest
        if digest in known or len(known) < KEYS_MAX:
            known.setdefault(digest, version)
            # Threads may share a session. Python switches threads only at a call or a loop, so this step is atomic.
            if version > known[digest]:  # noqa: PLR1730
                known[digest] = version


def _key_digest(key: bytes) -> bytes:
    return blake2b(key, digest_size=6).digest()
