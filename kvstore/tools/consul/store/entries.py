"""Consul's view of a key, and how that view is stored.

A Consul key is the kvstore key with the same name and the same value, so both APIs can use it. Consul's metadata is
stored in parameters of the content type. ModifyIndex is not stored, because it is the key's version.
"""

import re
from dataclasses import dataclass

from kvstore.values import Entry, Value

UINT64_MAX = (1 << 64) - 1
SESSION_ID = "[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}"
_METADATA = re.compile(
    "application/octet-stream"
    "(?:; consul-flags=(?P<flags>[0-9]{1,20}))?"
    "(?:; consul-lock-index=(?P<lock_index>[0-9]{1,19}))?"
    "(?:; consul-create-index=(?P<create_index>[0-9]{1,19}))?"
    f"(?:; consul-session=(?P<session>{SESSION_ID}); consul-behavior=(?P<behavior>release|delete))?"
)


@dataclass(frozen=True)
class KeyEntry:
    """A key with its value and Consul's metadata."""

    key: str
    value: bytes
    flags: int = 0
    lock_index: int = 0
    session: str = ""
    """The session that acquired the key. The key counts as held only while that session exists."""
    behavior: str = ""
    """What happens to the key when its session ends. It is stored here because the session is gone by then."""
    create_index: int | None = None
    """The key's first version, or None while the write that creates the key is not committed."""
    modify_index: int | None = None
    """The key's version, or None while the write that changes the key is not committed."""
    has_ttl: bool = False
    """True if a client of kvstore's own API has given the key a TTL."""

    @classmethod
    def from_stored(cls, stored: Value | Entry) -> KeyEntry:
        """Decode a stored key. A key with any other content type has no flags and no holder."""
        version = int(stored.version, 16)
        match = _METADATA.fullmatch(stored.content_type)
        metadata = match.groupdict() if match else {}
        return cls(
            stored.key,
            stored.value or b"",
            flags=min(int(metadata.get("flags") or 0), UINT64_MAX),
            lock_index=int(metadata.get("lock_index") or 0),
            session=metadata.get("session") or "",
            behavior=metadata.get("behavior") or "",
            create_index=int(metadata.get("create_index") or version),
            modify_index=version,
            has_ttl=stored.expires_in is not None,
        )

    @property
    def content_type(self) -> str:
        """The content type that stores the entry's metadata."""
        parameters = {
            "flags": self.flags,
            "lock-index": self.lock_index,
            "create-index": self.create_index,
            "session": self.session,
            "behavior": self.behavior,
        }
        suffix = "".join(f"; consul-{name}={value}" for name, value in parameters.items() if value)
        return f"application/octet-stream{suffix}"
