"""The layout of the keys that kvstore stores in an engine.

The application's keys and values are stored unchanged, so other programs can use them too. Everything else is stored as
JSON under the reserved prefix `__kvstore/`.

A value's metadata is valid only while it has the same revision as the value. A program that overwrites the value
without the metadata therefore invalidates the metadata. Any change to this layout that running clients would misread
needs a new version in layout_version.py.
"""

from collections.abc import Mapping
from hashlib import blake2b
from urllib.parse import quote, unquote

import msgspec

from kvstore.api.bodies.copy_state import PROMOTION_KEY
from kvstore.api.limits import DEFAULT_CONTENT_TYPE
from kvstore.api.rules import validation
from kvstore.backends.engines.engine import Cell
from kvstore.cluster.model.locks.state import LockState
from kvstore.errors import BadRequest, NotApplied, Unsupported
from kvstore.storage.keyspace import end_of_prefix

RESERVED = b"__kvstore/"
"""The prefix of all keys that kvstore stores for its own use."""
METADATA = RESERVED + b"note/"
"""The prefix under which a value's content type and expiry time are stored, followed by the value's key."""
FENCES = RESERVED + b"fences/"
"""The prefix under which the highest fencing tokens that a key has seen are stored, followed by that key."""
LOCK = RESERVED + b"lock/"
"""The key prefix for locks. Each lock has one key for its state, and one key per holder or waiter."""
HELD = RESERVED + b"held/"
"""The prefix of the index of held locks. Each holder has an empty key here, with the name and lease of its claim."""
RETIRED = RESERVED + b"retired"
SWEEP = RESERVED + b"sweep"
"""The key that says how far the current sweep has come."""
VOTE = RESERVED + b"vote/"
"""The key prefix under which the winner of each vote is stored."""
IDEMPOTENCY = RESERVED + b"once/"
"""The prefix of idempotency records, followed by the digest of the idempotency key."""
USER = RESERVED + b"user/"
"""The prefix under which each user has its own IDEMPOTENCY and SWEEP, followed by the user's name and a slash."""
DELETED = RESERVED + b"deleted"
"""A marker key that every deleting commit of kvstore also writes, so that a watch can tell a delete from an expiry."""
EXPIRED = b'"expired"'
"""The value of the DELETED marker when a client deletes values because they have expired. It is otherwise empty."""
PROMOTION = RESERVED + PROMOTION_KEY
POLICIES = RESERVED + b"policies"
"""The key that holds the consistency settings of all prefixes."""
FORMAT = RESERVED + b"format"
"""The key that holds the version of the key layout."""


class ValueMetadata(msgspec.Struct, frozen=True, omit_defaults=True):
    """The properties of a value that an engine does not store itself: the content type and the expiry time."""

    content_type: str = DEFAULT_CONTENT_TYPE
    expires_at_ms: int = 0


NO_METADATA = ValueMetadata()


class StoredLock(LockState, frozen=True):
    is_indexed: bool = False
    """False if the last grant was stored without this field. Such a grant has no key under HELD."""


class Retired(msgspec.Struct, frozen=True):
    """The value of the key RETIRED. Each commit that depends on the absence of a lock or of tokens checks that key."""

    below: int = 0
    """The `retired_below` of backends/forgetting.py."""
    horizon_ms: int = 0
    """The horizon of the sweep that wrote the key."""


def retired(cell: Cell | None) -> Retired:
    return Retired() if cell is None else decode(cell, Retired)


def held_key(key: bytes) -> bytes:
    """Return the counterpart in the index of held locks for a key or a prefix under LOCK."""
    return HELD + key.removeprefix(LOCK)


def value_metadata(cell: Cell, other_cells: Mapping[bytes, Cell]) -> ValueMetadata:
    """Return a value's content type and expiry time, or the defaults if none are stored.

    `other_cells` contains the metadata keys, which must have been read at the same revision as the value.
    """
    metadata = other_cells.get(METADATA + cell.key)
    if metadata is None or metadata.revision != cell.revision:
        return NO_METADATA
    return decode(metadata, ValueMetadata)


def key_range(prefix: bytes) -> tuple[bytes, bytes]:
    """Return the start (inclusive) and the end (exclusive) of the range of keys with a prefix."""
    return prefix or b"\x01", end_of_prefix(prefix) or b"\xff"


UNLISTED_RANGES = (b"\0", b"\x01"), (b"\xff", b"\xff" * 4096)
"""The ranges before and after that of the empty prefix. All their keys are invalid."""


def unreserved_ranges(first: bytes, end: bytes) -> list[tuple[bytes, bytes]]:
    """Return the parts of a key range that lie before and after the reserved prefix, unless they are empty."""
    reserved, after_reserved = key_range(RESERVED)
    parts = (first, min(end, reserved)), (max(first, after_reserved), end)
    return [(low, high) for low, high in parts if low < high]


def lock_prefix(prefix: str) -> bytes:
    """Return the common prefix of the engine keys of all locks whose names start with `prefix`."""
    return LOCK + quote(prefix).encode()


def lock_key(name: str, token_digest: bytes = b"") -> bytes:
    """Return the engine key of a lock's state or, given the hash of a lock token, the key of that holder or waiter."""
    return lock_prefix(name) + b"#" + token_digest.hex().encode()


def lock_name(cell: Cell) -> str:
    """Return the name of the lock that a key under LOCK or HELD belongs to."""
    return unquote(cell.key.split(b"/", 2)[2].partition(b"#")[0])


def digest(data: bytes) -> str:
    """Return a 128-bit hash of `data` in hexadecimal, for use in engine keys and event ids."""
    return blake2b(data, digest_size=16).hexdigest()


def check_not_reserved(key: bytes) -> None:
    """Raise Unsupported if an application's key starts with the reserved prefix."""
    if key.startswith(RESERVED):
        detail = (
            f"Unsupported key: on an engine such as etcd, the prefix {RESERVED.decode()} is reserved for kvstore's own "
            "data. Nothing was done. Choose another key."
        )
        raise Unsupported(detail, feature="reserved-prefix")


def is_visible(key: bytes) -> bool:
    """Return True if listings and watches show this key. They hide reserved keys and keys that are invalid."""
    try:
        return not validation.key(key).startswith(RESERVED)
    except BadRequest:
        return False


def decode[T](cell: Cell, kind: type[T]) -> T:
    """Decode the JSON value of one of kvstore's internal keys. Raise NotApplied if the JSON is invalid."""
    try:
        return msgspec.json.decode(cell.value, type=kind)
    except msgspec.DecodeError as error:
        detail = (
            f"Corrupt internal key {cell.key.decode(errors='replace')} ({error}). Another program has probably "
            "overwritten it. Nothing was changed. Restore or delete that key."
        )
        raise NotApplied(detail, code="damaged") from None
