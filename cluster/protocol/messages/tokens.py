"""The messages with which members pass on their copies of the token table (tokens/lease.py)."""

import msgspec


class CopyVersion(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The version of a member's copy, as its heartbeat replies report it."""

    epoch: int
    version: int


class TableCopy(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=330):
    """A committed token table, and the reply to FetchTokens."""

    epoch: int
    """The topology epoch of the strong read that returned the table. The copy counts in no other epoch."""
    version: int
    """The version of the table's key, or 0 if it has never been written."""
    table: bytes | None


class FetchTokens(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=330):
    """Asks a member for its copy."""


class StoreTokens(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=331):
    """Asks a member to reply once this copy or a newer one is on its disk."""

    copy: TableCopy


class TokensStored(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=331):
    """The reply to StoreTokens."""
