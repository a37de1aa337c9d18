"""Stores all access tokens under one strongly consistent internal key, so that a node can load them in one read.

Only the SHA-256 digest of each token is stored. A token consists of 256 random bits, so a slow password hash would not
add security.

The table has one row for each secret. The first row with a name is the token's current secret, and the others are old
secrets, which expire at the end of their grace periods. Older releases therefore accept all of them.

Tokens and old secrets are removed only by `majority_ms`, a time that the clocks of a majority have reached, so that one
wrong clock cannot remove a valid one. The register's own time is unsuitable: it stays ahead after a clock is corrected.
"""

import re
import secrets
from collections.abc import Callable, Iterable
from hashlib import sha256
from typing import NamedTuple, Protocol

import msgspec

from kvstore.cluster.model.locks.register import Register
from kvstore.errors import Exists, KvstoreError, TooLarge
from kvstore.server.auth.permissions import PermissionGrant

TABLE_BYTES_MAX = 512 << 10
"""The maximum encoded size of the token table, which is enough for a few thousand tokens. The table must stay small
because every node reads it twice a second.
"""
EXPIRED_KEPT_MS = 7 * 86_400_000
"""How long an expired token is kept, so that the operator can see why its application fails, and can extend it."""
SECRET = re.compile("kvs_[0-9a-f]{64}")
"""Matches the tokens that kvstore generates. The fixed prefix lets secret scanners recognize a leaked token."""
ROOT = "root"
"""The name of the token in --root-token-file. That token is local to a node and is not in the token table."""


class TokenRecord(msgspec.Struct, frozen=True):
    """The stored form of one secret of an access token. Times are Unix milliseconds."""

    name: str
    digest: bytes
    grants: tuple[PermissionGrant, ...]
    created_ms: int = 0
    created_by: str | None = None
    """The name of the access token that was used to create this one, or None if authentication was off at that time."""
    expires_ms: int | None = None
    offline_ms: int | None = None
    """For how long after its last strong read of the table a node accepts this token for weak and eventual requests.
    Older releases ignore this field, and drop it when they rewrite the table.
    """
    rate_per_s: int | None = None
    """The most requests per second that each node serves for this token. Older releases ignore and drop it too."""
    lifetime_ms: int | None = None
    """The time from the last renewal until `expires_ms`, or None if the token was not renewed. It only decides when the
    expiry warning begins. Older releases ignore and drop it too.
    """

    def is_expired(self, now_ms: int) -> bool:
        return self.expires_ms is not None and self.expires_ms <= now_ms


class Token(NamedTuple):
    """An access token with all its secrets."""

    current: TokenRecord
    old: tuple[TokenRecord, ...] = ()

    @property
    def rows(self) -> tuple[TokenRecord, ...]:
        return self.current, *self.old

    def without_ended_secrets(self, now_ms: int) -> Token:
        return Token(self.current, tuple(row for row in self.old if not row.is_expired(now_ms)))


class TableVersion(NamedTuple):
    """The encoded token table with its version, which is 0 if the table has never been written."""

    version: int
    table: bytes | None


class TokenStore(Protocol):
    """Gives a node the cluster's token table, and a place in its own data directory for a copy."""

    @property
    def cluster_id(self) -> str:
        """The id of the cluster that this node belongs to."""

    async def read_current(self) -> TableVersion | None:
        """Return a table with every acknowledged change, or None if no majority of its replicas or members replied."""

    async def read_weakly(self, timeout_s: float) -> TableVersion | None:
        """Return the table of the nearest replica, which may be outdated or uncommitted, or None if none replied."""

    def load(self) -> bytes:
        """Return the bytes that were last saved, or empty bytes."""

    def save(self, encoded: bytes) -> None:
        """Queue the bytes for the node's next commit."""


def new_secret() -> str:
    """Generate a random token in the form that clients send."""
    return f"kvs_{secrets.token_hex(32)}"


def digest_of(secret: str) -> bytes:
    """Return the SHA-256 digest of a token, which nodes store instead of the token itself."""
    return sha256(secret.encode("utf-8", "replace")).digest()


def redact_secrets(text: str) -> str:
    """Mask all tokens in a text that will be logged, such as a request path that contains a token by mistake."""
    return SECRET.sub("kvs_...", text)


def decode(table: bytes | None) -> list[TokenRecord]:
    """Decode the table of access tokens from its stored bytes. If nothing is stored yet, the table is empty."""
    return msgspec.msgpack.decode(table, type=list[TokenRecord]) if table else []


def by_name(rows: Iterable[TokenRecord]) -> dict[str, Token]:
    """Combine the rows of the token table into tokens."""
    found: dict[str, Token] = {}
    for row in rows:
        if (token := found.get(row.name)) is None:
            found[row.name] = Token(row)
        elif row.digest != token.current.digest:
            found[row.name] = Token(token.current, (*token.old, row))
    return found


def encode(tokens: Iterable[Token], majority_ms: int = 0) -> bytes:
    """Encode the token table, without the old secrets whose grace periods have ended by `majority_ms`."""
    rows: list[TokenRecord] = []
    for token in tokens:
        kept = token.without_ended_secrets(majority_ms)
        # An older release revokes the first row with a name, but restores the last. Both must be the current secret.
        rows += (*kept.rows, kept.current) if kept.old else kept.rows
    return msgspec.msgpack.encode(rows)


def _encode_with_room(others: Iterable[Token], token: Token, majority_ms: int) -> bytes:
    """Encode the table with `token`. If it is too large, leave out other tokens that have expired, oldest first."""
    kept = {other.current.name: other for other in others} | {token.current.name: token}
    table = encode(kept.values(), majority_ms)
    excess_bytes = len(table) - TABLE_BYTES_MAX
    if excess_bytes <= 0:
        return table
    expired = (other.current for other in kept.values() if other is not token and other.current.is_expired(majority_ms))
    for row in sorted(expired, key=lambda row: row.expires_ms or 0):
        del kept[row.name]
        if (excess_bytes := excess_bytes - len(msgspec.msgpack.encode(row))) <= 0:
            break
    return encode(kept.values(), majority_ms)


async def read(register: Register, timeout_s: float) -> dict[str, Token]:
    """Return all tokens by name. Raises RegisterError if the token table cannot be read."""
    return by_name(decode(await register.read(timeout_s)))


async def add(register: Register, token: TokenRecord, majority_ms: int, timeout_s: float) -> None:
    """Add a token to the token table.

    Raises:
        Exists: Another token has the same name.
        TooLarge: The table would exceed TABLE_BYTES_MAX.
        RegisterError: The table could not be updated, or the outcome is unknown.
    """

    def with_token(table: bytes | None, _now_ms: int) -> bytes | None:
        existing = by_name(decode(table))
        new_table = _encode_with_room(existing.values(), Token(token), majority_ms)
        return None if len(new_table) > TABLE_BYTES_MAX or token.name in existing else new_table

    rows = decode((await register.change(with_token, timeout_s)).value)
    if any(row.digest == token.digest for row in rows):
        return
    if any(row.name == token.name for row in rows):
        detail = (
            f"A token named {token.name} already exists. No token was created. "
            "Choose another name, or extend, rotate or revoke the existing token."
        )
        raise Exists(detail, code="token-exists")
    raise _table_full("No token was created")


async def update(
    register: Register, name: str, change: Callable[[Token | None], Token], majority_ms: int, timeout_s: float
) -> Token:
    """Replace the token that has this name with the result of `change`, and return that result.

    `change` may be called several times. It gets None if there is no such token, and raises KvstoreError to refuse.

    Raises:
        TooLarge: The table has no room for another secret.
        RegisterError: The table could not be updated, or the outcome is unknown.
    """

    def changed(table: bytes | None) -> bytes:
        existing = by_name(decode(table))
        before = existing.get(name)
        after = change(before)
        new_table = _encode_with_room(existing.values(), after, majority_ms)
        if len(new_table) > TABLE_BYTES_MAX and before is not None and len(after.old) > len(before.old):
            raise _table_full("Nothing was changed")
        return new_table

    refusals: list[KvstoreError] = []

    def changed_unless_refused(table: bytes | None, _now_ms: int) -> bytes | None:
        try:
            return changed(table)
        except KvstoreError as error:  # The refusal counts only once the register has confirmed this table.
            refusals.append(error)
            return None

    result = await register.change(changed_unless_refused, timeout_s)
    if not result.is_new:
        raise refusals[-1]
    return by_name(decode(result.value))[name]


async def remove(register: Register, token: TokenRecord, timeout_s: float) -> None:
    """Remove a token with all its secrets. Raises RegisterError if the token table cannot be updated."""

    def without_token(table: bytes | None, _now_ms: int) -> bytes | None:
        existing = by_name(decode(table))
        found = existing.pop(token.name, None)
        # A token that was rotated since it was read is still the same one, but a new token with its name is not.
        is_same = found and (found.current.created_ms, found.current.grants) == (token.created_ms, token.grants)
        return encode(existing.values()) if is_same else None

    await register.change(without_token, timeout_s)


async def remove_expired(register: Register, majority_ms: int, timeout_s: float) -> list[str]:
    """Remove the old secrets that have ended, and the tokens that have been expired for EXPIRED_KEPT_MS.

    Return the names of those tokens. Raises RegisterError if the token table cannot be read or updated.
    """

    def without_expired(table: bytes | None, _now_ms: int = 0) -> bytes | None:
        existing = list(by_name(decode(table)).values())
        kept = [
            token.without_ended_secrets(majority_ms)
            for token in existing
            if not token.current.is_expired(majority_ms - EXPIRED_KEPT_MS)
        ]
        return None if kept == existing else encode(kept, majority_ms)

    before = await register.read(timeout_s)
    if without_expired(before) is None:  # Even a change that writes nothing would store a promise on each replica.
        return []
    after = (await register.change(without_expired, timeout_s)).value
    return sorted(by_name(decode(before)).keys() - by_name(decode(after)).keys())


def _table_full(outcome: str) -> TooLarge:
    detail = f"Too many tokens: the token table is full. {outcome}. Revoke unused tokens first."
    return TooLarge(detail, limit=TABLE_BYTES_MAX)
