"""The outcome of asking to roll one key back to a version, which the command, the client and the console all follow."""

from msgspec import Struct

from kvstore.cluster.model import ownership

OWNED = (
    "Key in use: a live registration or Consul session owns the key, so a rollback leaves it alone. "
    "Nothing was written. Stop the owner first, or write the key with a put."
)
OWNER_GONE = (
    "Version not restorable: it belonged to a registration or Consul session that no longer owns the key. "
    "Nothing was written. To store the value without an owner, write it with a put."
)
EXPIRED = (
    "Version expired: its time to live has ended. Nothing was written. To store the value again, write it with a put."
)
TTL_MS_MIN = 100
"""The shortest TTL that a write accepts. A value with less time left counts as expired."""


class Restoration(Struct, frozen=True, omit_defaults=True):
    """How to write a version back. All fields are None for a deletion that may be repeated."""

    content_type: str | None = None
    ttl: float | None = None
    """The seconds until the value's original expiry time."""
    refusal: str | None = None
    """The error message if the version must not be written back."""

    @classmethod
    def of_value(cls, content_type: str, expires_at_ms: int, now_ms: int) -> Restoration:
        """Keep a value's expiry time, and leave out the Consul session that held it, so that no lock is handed back."""
        if expires_at_ms and expires_at_ms - now_ms < TTL_MS_MIN:
            return cls(refusal=EXPIRED)
        return cls(ownership.without_holder(content_type), (expires_at_ms - now_ms) / 1000 if expires_at_ms else None)
