"""What stands where in an engine. Keys and values stand as they are; all else is JSON below one prefix.

A note counts only while it has the revision of its key, so whoever writes the key without it has made it void.
A change to this layout that older clients would misread needs a new version in layout_version.py.
"""

from __future__ import annotations

from collections.abc import Mapping
from hashlib import blake2b
from typing import TypeVar
from urllib.parse import quote, unquote

import msgspec

from kvstore.api import validation
from kvstore.api.limits import DEFAULT_CONTENT_TYPE
from kvstore.backends import local_ops
from kvstore.backends.engines.engine import Cell
from kvstore.errors import BadRequest, NotApplied, Unsupported

T = TypeVar("T")

RESERVED = b"__kvstore/"
METADATA, FENCES, LOCK, VOTE, IDEMPOTENCY = (
    RESERVED + part for part in (b"note/", b"fences/", b"lock/", b"vote/", b"once/")
)
DELETED = RESERVED + b"deleted"
"""Written with each deletion of ours, which tells it from an expiry."""
EXPIRED = b'"expired"'
"""The value of DELETED when a client deletes values because they have expired. Otherwise the value is empty."""
FORMAT = RESERVED + b"format"
"""Holds the version of this layout."""


class ValueMetadata(msgspec.Struct, frozen=True, omit_defaults=True):
    """What an engine does not keep of a value."""

    content_type: str = DEFAULT_CONTENT_TYPE
    expires_at_ms: int = 0


NO_METADATA = ValueMetadata()


def value_metadata(cell: Cell, other_cells: Mapping[bytes, Cell]) -> ValueMetadata:
    """beside: other cells of the same revision, by key."""
    metadata = other_cells.get(METADATA + cell.key)
    return (
        decode(metadata, ValueMetadata) if metadata is not None and metadata.revision == cell.revision else NO_METADATA
    )


def key_range(prefix: bytes) -> tuple[bytes, bytes]:
    """The first key with this prefix, and the first behind all of them."""
    return prefix or b"\x01", local_ops.prefix_end(prefix) or b"\xff"


def lock_prefix(prefix: str) -> bytes:
    """Of all locks whose names begin so."""
    return LOCK + quote(prefix).encode()


def lock_key(name: str, token_digest: bytes = b"") -> bytes:
    """Of a lock's state; with a digest, of the place of one who holds it or waits."""
    return lock_prefix(name) + b"#" + token_digest.hex().encode()


def lock_name(cell: Cell) -> str:
    """The way back."""
    return unquote(cell.key.removeprefix(LOCK).partition(b"#")[0])


def digest(data: bytes) -> str:
    """Of an idempotency key, or of all that a call means."""
    return blake2b(data, digest_size=16).hexdigest()


def check_not_reserved(key: bytes) -> None:
    """Of an application's key. Raises Unsupported."""
    if key.startswith(RESERVED):
        detail = f"On an engine, keys below {RESERVED.decode()} are reserved; nothing was done. Choose another key."
        raise Unsupported(detail, feature="reserved-prefix")


def is_visible(key: bytes) -> bool:
    """Whether listings and watches have it: not ours, nor another program's that no call could name."""
    try:
        return not validation.key(key).startswith(RESERVED)
    except BadRequest:
        return False


def decode(cell: Cell, kind: type[T]) -> T:
    """One of ours. Raises NotApplied."""
    try:
        return msgspec.json.decode(cell.value, type=kind)
    except msgspec.DecodeError as error:
        detail = f"Another program has written {cell.key.decode(errors='replace')} ({error}). Restore or delete it."
        raise NotApplied(detail, code="damaged") from None
