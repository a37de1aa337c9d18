"""Brings back the access tokens of a backup, or those that survive a forced recovery.

Neither a backup nor a minority of the replicas knows of every revocation and rotation. The tokens therefore come back
expired, unless the operator asks to keep them.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from kvstore.cluster.model.locks.register import Register
from kvstore.server.auth.renewal import earliest
from kvstore.server.auth.tokens import Token, TokenRecord, by_name, decode, encode

BACKDATE_MS = 3_600_000
"""A restored token expires this long before the restore, so that a node whose clock is behind rejects it too."""


def as_expired(rows: Iterable[TokenRecord], now_ms: int) -> list[Token]:
    """Return the tokens as expired, without their old secrets."""
    currents = (token.current for token in by_name(rows).values())
    return [Token(replace(row, expires_ms=earliest(row.expires_ms, now_ms - BACKDATE_MS))) for row in currents]


async def add(register: Register, rows: list[TokenRecord], now_ms: int, timeout_s: float, *, keep: bool) -> None:
    """Add each token unless the cluster has one with its name. Raises RegisterError if the update fails.

    With `keep`, a token also replaces its own expired copy, which an interrupted restore may have left.
    """
    incoming = list(by_name(rows).values()) if keep else as_expired(rows, now_ms)

    def merged(table: bytes | None, _now_ms: int) -> bytes:
        tokens = by_name(decode(table))
        for token in incoming:
            own = tokens.setdefault(token.current.name, token).current
            if keep and own.digest == token.current.digest and own.is_expired(now_ms):
                tokens[own.name] = token
        return encode(tokens.values())

    await register.change(merged, timeout_s)
