"""Extends an access token, or gives it a new secret while its old secrets work for a grace period.

The functions are pure, and give the same result if they are applied to their own result.
"""

from msgspec.structs import replace

from kvstore.errors import TooLarge
from kvstore.server.auth.tokens import Token

OLD_SECRETS_MAX = 8
"""The most old secrets that a token has at once. This leaves room for repeated rotations whose responses were lost."""


def with_expiry(token: Token, expires_ms: int | None, now_ms: int) -> Token:
    """Set the time at which a token expires. None of its old secrets works beyond that time."""
    lifetime_ms = None if expires_ms is None else expires_ms - now_ms
    old = tuple(replace(row, expires_ms=earliest(row.expires_ms, expires_ms)) for row in token.old)
    return Token(replace(token.current, expires_ms=expires_ms, lifetime_ms=lifetime_ms), old)


def with_grace(token: Token, until_ms: int) -> Token:
    """Set the time at which all old secrets of a token stop working."""
    until = earliest(until_ms, token.current.expires_ms)
    return Token(token.current, tuple(replace(row, expires_ms=until) for row in token.old))


def with_secret(token: Token, digest: bytes, grace_ms: int, now_ms: int) -> Token:
    """Replace the secret of a token, and keep the replaced one for `grace_ms`.

    Earlier secrets keep their own grace periods, because an application may still use the oldest. A grace period of 0
    ends them all. Raises TooLarge if the token would have too many old secrets.
    """
    if any(row.digest == digest for row in token.rows):
        return token
    current = replace(token.current, digest=digest)
    if not grace_ms:
        return Token(current)
    if len(token.old) >= OLD_SECRETS_MAX:
        raise TooLarge(
            f"Too many old secrets: the token {current.name} has {len(token.old)} that still work. Nothing was "
            f"changed. Once no application uses them, run `kvstore token extend {current.name} --grace 0`.",
            limit=OLD_SECRETS_MAX,
        )
    replaced = replace(token.current, expires_ms=earliest(now_ms + grace_ms, current.expires_ms))
    return Token(current, (*token.old, replaced))


def earliest(*times_ms: int | None) -> int | None:
    """Return the earliest of these expiry times, where None means never."""
    return min((time_ms for time_ms in times_ms if time_ms is not None), default=None)
