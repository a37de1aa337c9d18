"""The cluster's tokens: one strong register that holds them all, so that one read tells a node all that is valid.

Only digests are kept. A token is 256 bits of chance, so a slow hash would add nothing.
"""

from __future__ import annotations

import re
import secrets
from collections.abc import Callable
from hashlib import sha256

import msgspec

from kvstore.cluster.model.locks.register import Register
from kvstore.errors import Exists, TooLarge
from kvstore.server.auth.permissions import PermissionGrant

TABLE_BYTES_MAX = 512 << 10
"""Some thousand tokens: every node reads them twice a second."""
SECRET = re.compile("kvs_[0-9a-f]{64}")
"""What ours look like, so that scanners can find one that was left lying about."""
ROOT = "root"
"""The name of the token of --root-token-file, which is a node's own and not in the table."""


class TokenRecord(msgspec.Struct, frozen=True):
    """One row. Times are Unix milliseconds."""

    name: str
    digest: bytes
    grants: tuple[PermissionGrant, ...]
    created_ms: int = 0
    created_by: str | None = None
    """None where a node without authentication was asked."""
    expires_ms: int | None = None

    def is_expired(self, now_ms: int) -> bool:
        """Whether its time is over."""
        return self.expires_ms is not None and self.expires_ms <= now_ms


def new_secret() -> str:
    """A token as its owner has it."""
    return f"kvs_{secrets.token_hex(32)}"


def digest_of(secret: str) -> bytes:
    """A token as nodes have it."""
    return sha256(secret.encode("utf-8", "replace")).digest()


def redact_secrets(text: str) -> str:
    """For logs: a path, in which somebody may have written a token by mistake."""
    return SECRET.sub("kvs_...", text)


def decode(table: bytes | None) -> list[TokenRecord]:
    """The rows of the register's value."""
    return msgspec.msgpack.decode(table, type=list[TokenRecord]) if table else []


async def add(register: Register, token: TokenRecord, timeout_s: float) -> None:
    """Raises Exists, TooLarge or RegisterError."""

    def with_token(table: bytes | None, _: int) -> bytes | None:
        rows = decode(table)
        new_table = msgspec.msgpack.encode([*rows, token])
        return None if len(new_table) > TABLE_BYTES_MAX or any(row.name == token.name for row in rows) else new_table

    rows = decode((await register.change(with_token, timeout_s)).value)
    if token in rows:
        return
    if any(row.name == token.name for row in rows):
        detail = f"There is a token called {token.name} already, and none was made. Take another name, or revoke it."
        raise Exists(detail, code="token-exists")
    raise TooLarge("The table of tokens is full, and none was made. Revoke those not in use.", limit=TABLE_BYTES_MAX)


async def add_missing(register: Register, incoming: list[TokenRecord], timeout_s: float) -> None:
    """Adds those whose names are free. Raises RegisterError."""

    def merged(table: bytes | None, _: int) -> bytes:
        return msgspec.msgpack.encode(list({row.name: row for row in (*incoming, *decode(table))}.values()))

    await register.change(merged, timeout_s)


async def remove(register: Register, matches: Callable[[TokenRecord], bool], timeout_s: float) -> TokenRecord | None:
    """The token that is gone now; None where there was none. Raises RegisterError."""
    token = next(filter(matches, decode(await register.read(timeout_s))), None)

    def without_token(table: bytes | None, _: int) -> bytes | None:
        rows = decode(table)
        return msgspec.msgpack.encode([row for row in rows if row != token]) if token in rows else None

    if token is not None:
        await register.change(without_token, timeout_s)
    return token
