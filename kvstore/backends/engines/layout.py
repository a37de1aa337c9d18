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
NOTE, FENCES, LOCK, VOTE, ONCE = (RESERVED + part for part in (b"note/", b"fences/", b"lock/", b"vote/", b"once/"))
DELETED = RESERVED + b"deleted"
"""Written with each deletion of ours, which tells it from an expiry."""
EXPIRED = b'"expired"'
"""The value of DELETED when a client deletes values because they have expired. Otherwise the value is empty."""
FORMAT = RESERVED + b"format"
"""Holds the version of this layout."""


class Note(msgspec.Struct, frozen=True, omit_defaults=True):
    """What an engine does not keep of a value."""

    content_type: str = DEFAULT_CONTENT_TYPE
    expires_at_ms: int = 0


NO_NOTE = Note()


def note_of(cell: Cell, beside: Mapping[bytes, Cell]) -> Note:
    """beside: other cells of the same revision, by key."""
    note = beside.get(NOTE + cell.key)
    return decoded(note, Note) if note is not None and note.revision == cell.revision else NO_NOTE


def span(prefix: bytes) -> tuple[bytes, bytes]:
    """The first key with this prefix, and the first behind all of them."""
    return prefix or b"\x01", local_ops.end_of(prefix) or b"\xff"


def lock_prefix(prefix: str) -> bytes:
    """Of all locks whose names begin so."""
    return LOCK + quote(prefix).encode()


def lock_key(name: str, token_digest: bytes = b"") -> bytes:
    """Of a lock's state; with a digest, of the place of one who holds it or waits."""
    return lock_prefix(name) + b"#" + token_digest.hex().encode()


def name_of_lock(cell: Cell) -> str:
    """The way back."""
    return unquote(cell.key.removeprefix(LOCK).partition(b"#")[0])


def digest(said: bytes) -> str:
    """Of an idempotency key, or of all that a call means."""
    return blake2b(said, digest_size=16).hexdigest()


def check(key: bytes) -> None:
    """Of an application's key. Raises Unsupported."""
    if key.startswith(RESERVED):
        detail = f"On an engine, keys below {RESERVED.decode()} are reserved; nothing was done. Choose another key."
        raise Unsupported(detail, feature="reserved-prefix")


def is_shown(key: bytes) -> bool:
    """Whether listings and watches have it: not ours, nor another program's that no call could name."""
    try:
        return not validation.key(key).startswith(RESERVED)
    except BadRequest:
        return False


def decoded(cell: Cell, kind: type[T]) -> T:
    """One of ours. Raises NotApplied."""
    try:
        return msgspec.json.decode(cell.value, type=kind)
    except msgspec.DecodeError as fault:
        detail = f"Another program has written {cell.key.decode(errors='replace')} ({fault}). Restore or delete it."
        raise NotApplied(detail, code="damaged") from None
