"""Makes version 7 UUIDs as a client in another language would."""

import secrets
import time
from uuid import UUID


def uuid7(ahead_ms: int = 0, *, unix_ms: int | None = None, random_bits: int | None = None) -> str:
    """Return a UUID with this time and these 74 bits, which by default are the current time and random."""
    unix_ms = (time.time_ns() // 1_000_000 if unix_ms is None else unix_ms) + ahead_ms
    high, low = divmod(secrets.randbits(74) if random_bits is None else random_bits, 1 << 62)
    return str(UUID(int=unix_ms << 80 | 7 << 76 | high << 64 | 2 << 62 | low))


def logged(path: str) -> str:
    return f"{path}{'&' if '?' in path else '?'}idempotency=logged"
