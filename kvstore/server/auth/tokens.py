"""Stores all access tokens under one strongly consistent internal key, so that a node can load them in one read.

Only the SHA-256 digest of each token is stored. A token consists of 256 random bits, so a slow password hash would not
add security.
"""

from __future__ import annotations

import re
import secrets
from collections.abc import Callable
from hashlib import sha256
from typing import NamedTuple, Protocol

import msgspec

from kvstore.cluster.model.locks.register import Register
from kvstore.errors import Exists, TooLarge
from kvstore.server.auth.permissions import PermissionGrant

TABLE_BYTES_MAX = 512 << 10
"""The maximum encoded size of the token table, which is enough for a few thousand tokens. The table must stay small
because every node reads it twice a second.
"""
SECRET = re.compile("kvs_[0-9a-f]{64}")
"""Matches the tokens that kvstore generates. The fixed prefix lets secret scanners recognize a leaked token."""
ROOT = "root"
"""The name of the token in --root-token-file. That token is local to a node and is not in the token table."""


class TokenRecord(msgspec.Struct, frozen=True):
    """The stored form of one access token. Times are Unix milliseconds."""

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

    def is_expired(self, now_ms: int) -> bool:
        return self.expires_ms is not None and self.expires_ms <= now_ms


class TableVersion(NamedTuple):
    """The encoded token table with its version, which is 0 if the table has never been written."""

    version: int
    table: bytes | None


class TokenStore(Protocol):
    """Gives a node the cluster's token table, and a place in its own data directory for a copy."""

    @property
    def cluster_id(self) -> str:
        """The id of the cluster that this node belongs to."""

    async def read_strongly(self, timeout_s: float) -> TableVersion | None:
        """Return the current table, or None if no majority replied."""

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


async def add(register: Register, token: TokenRecord, timeout_s: float) -> None:
    """Add a token to the token table.

    Raises:
        Exists: Another token has the same name.
        TooLarge: The table would exceed TABLE_BYTES_MAX.
        RegisterError: The table could not be updated, or the outcome is unknown.
    """

    def with_token(table: bytes | None, _: int) -> bytes | None:
        rows = decode(table)
        new_table = msgspec.msgpack.encode([*rows, token])
        return None if len(new_table) > TABLE_BYTES_MAX or any(row.name == token.name for row in rows) else new_table

    rows = decode((await register.change(with_token, timeout_s)).value)
    if any(row.digest == token.digest for row in rows):
        return
    if any(row.name == token.name for row in rows):
        detail = (
            f"A token named {token.name} already exists. No token was created. "
            "Choose another name, or revoke the existing token."
        )
        raise Exists(detail, code="token-exists")
    raise TooLarge(
        "Too many tokens: the token table is full. No token was created. Revoke unused tokens first.",
        limit=TABLE_BYTES_MAX,
    )


async def add_missing(register: Register, incoming: list[TokenRecord], timeout_s: float) -> None:
    """Add each of the given access tokens unless the token table already has one with its name.

    Raises RegisterError if the update fails.
    """

    def merged(table: bytes | None, _: int) -> bytes:
        return msgspec.msgpack.encode(list({row.name: row for row in (*incoming, *decode(table))}.values()))

    await register.change(merged, timeout_s)


async def remove(register: Register, matches: Callable[[TokenRecord], bool], timeout_s: float) -> TokenRecord | None:
    """Remove the first token for which `matches` is true, and return it. Return None if no token matches.

    Raises RegisterError if the token table cannot be read or updated.
    """
    token = next(filter(matches, decode(await register.read(timeout_s))), None)
    if token is None:
        return None

    def without_token(table: bytes | None, _: int) -> bytes | None:
        rows = decode(table)
        # Only digests are compared, because an older release may have dropped a field since the table was read.
        kept = [row for row in rows if row.digest != token.digest]
        return msgspec.msgpack.encode(kept) if len(kept) < len(rows) else None

    await register.change(without_token, timeout_s)
    return token
