"""Decides when an operator is warned that an access token expires, and writes that warning to the log."""

from collections.abc import Iterable
from typing import NamedTuple

import structlog

from kvstore.api.failures.error_mapping import rfc3339
from kvstore.server.auth.tokens import EXPIRED_KEPT_MS, Token, TokenRecord

DAY_MS = 86_400_000
NOTICE_MS_MAX = 30 * DAY_MS
"""The notice for a long-lived token, which is the same as for a certificate."""
NOTICE_DIVISOR = 3
"""The notice is at most a third of the lifetime, so that renewing a token always ends the warning."""
LIFETIME_MS_MIN = DAY_MS
"""A token with a shorter lifetime is meant to expire, and causes no warning."""
REPORTED_TOKENS_MAX = 100
"""The most tokens in the metrics and in the log. The token table can hold thousands."""
LOG_CHECK_INTERVAL_MS = 60_000
"""Warnings begin hours or days ahead, so an unchanged token table is checked only this often."""
log = structlog.get_logger()


class Expiry(NamedTuple):
    name: str
    expires_ms: int
    needs_renewal: bool


def expiry_of(token: TokenRecord, now_ms: int) -> Expiry | None:
    """Return None for a token that never expires, is short-lived, or expired long ago."""
    if token.expires_ms is None:
        return None
    notice_ms = notice_ms_of(token)
    if _lifetime_ms(token) < LIFETIME_MS_MIN or now_ms >= token.expires_ms + min(notice_ms, EXPIRED_KEPT_MS):
        return None
    return Expiry(token.name, token.expires_ms, now_ms >= token.expires_ms - notice_ms)


def notice_ms_of(token: TokenRecord) -> int:
    """Return how long before its expiry a token needs renewal."""
    return min(_lifetime_ms(token) // NOTICE_DIVISOR, NOTICE_MS_MAX)


def _lifetime_ms(token: TokenRecord) -> int:
    return token.lifetime_ms or (token.expires_ms or 0) - token.created_ms


def needs_renewal(token: TokenRecord, now_ms: int) -> bool:
    expiry = expiry_of(token, now_ms)
    return expiry is not None and expiry.needs_renewal


def most_urgent(tokens: Iterable[Token], now_ms: int) -> list[Expiry]:
    """Return the tokens to report. Those that need renewal come first, and among them those that still work."""
    expiries = [expiry for token in tokens if (expiry := expiry_of(token.current, now_ms))]
    expiries.sort(key=lambda expiry: (not expiry.needs_renewal, expiry.expires_ms <= now_ms, expiry.expires_ms))
    return expiries[:REPORTED_TOKENS_MAX]


class ExpiryLog:
    """Logs each token that needs renewal once a day."""

    def __init__(self) -> None:
        self._checked: list[Token] | None = None
        self._checked_ms = 0
        self._logged_ms: dict[Expiry, int] = {}

    def check(self, tokens: list[Token], now_ms: int) -> None:
        if tokens is self._checked and abs(now_ms - self._checked_ms) < LOG_CHECK_INTERVAL_MS:
            return
        self._checked, self._checked_ms = tokens, now_ms
        due = [expiry for expiry in most_urgent(tokens, now_ms) if expiry.needs_renewal]
        self._logged_ms = {expiry: self._logged_ms.get(expiry, 0) for expiry in due}
        for expiry in due:
            if now_ms - self._logged_ms[expiry] >= DAY_MS:
                self._logged_ms[expiry] = now_ms
                log.warning(
                    "an access token needs renewal; extend, rotate or revoke it",
                    name=expiry.name,
                    expires=rfc3339(expiry.expires_ms),
                )
