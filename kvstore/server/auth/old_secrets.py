"""Tracks the uses of secrets that a rotation has replaced.

The first use of a secret removes the entries whose grace period has ended, so the token table bounds their number.
"""

from collections.abc import Callable

from kvstore.server.auth.keyring import Keyring
from kvstore.server.auth.tokens import TokenRecord, digest_of

IN_USE_MS = 300_000
"""A node cannot know that all clients have switched, so it reports a secret for this long after its last use."""


class OldSecretUses:
    def __init__(self, keyring: Keyring, wall_ms: Callable[[], int]) -> None:
        self._keyring = keyring
        self._wall_ms = wall_ms
        self._counts: dict[str | None, int] = {}
        self._used_ms: dict[bytes, int] = {}

    def record(self, name: str | None, secret: str) -> None:
        if (digest := digest_of(secret)) not in self._used_ms:
            self._counts = self.counts()
            self._used_ms = {row.digest: self._used_ms.get(row.digest, 0) for row in self._valid_rows()}
        self._counts[name] = self._counts.get(name, 0) + 1
        self._used_ms[digest] = self._wall_ms()

    def counts(self) -> dict[str | None, int]:
        """Return how often this node has accepted an old secret, for each token that is in a grace period."""
        return {row.name: self._counts.get(row.name, 0) for row in self._valid_rows()}

    def ages_s(self) -> dict[str, int]:
        """Return the time since the last use, for each token with an old secret that still works and is in use."""
        now_ms = self._wall_ms()
        ages = [(abs(now_ms - self._used_ms.get(row.digest, 0)), row.name) for row in self._valid_rows()]
        return {name: age_ms // 1000 for age_ms, name in sorted(ages, reverse=True) if age_ms < IN_USE_MS}

    def _valid_rows(self) -> list[TokenRecord]:
        now_ms = self._wall_ms()
        return [row for token in self._keyring.tokens for row in token.old if not row.is_expired(now_ms)]
