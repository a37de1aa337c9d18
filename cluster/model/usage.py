"""What takes the space in a store: the kinds of data, and one page of their sums, as `GET /v1/usage` returns it.

A row counts with the length of its key plus the length of its value.
"""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from msgspec import Struct

from kvstore.cluster.model.history import HISTORY_PREFIX, VALUE_PREFIX
from kvstore.cluster.model.keys import REGISTER_PREFIX
from kvstore.cluster.model.locks.state import LOCK_PREFIX
from kvstore.cluster.model.locks.vote import vote_key
from kvstore.storage.row_sizes import NO_VALUE, RowSize

KINDS = KEYS, HISTORY, TOMBSTONES, EXPIRED, LOCKS, VOTES, INTERNAL = (
    "keys", "history", "tombstones", "expired", "locks", "votes", "internal",
)  # fmt: skip
DEPTH_MAX = 16
"""The most levels of folders. Each level can add a folder for each key to a page."""


class KeyLayout(NamedTuple):
    """The prefixes under which a store keeps its own data."""

    internal: bytes = REGISTER_PREFIX
    locks: bytes = LOCK_PREFIX
    votes: bytes = vote_key("")
    history: tuple[bytes, ...] = (HISTORY_PREFIX, VALUE_PREFIX)

    def classify(self, row: RowSize, now_ms: int) -> tuple[str, int]:
        """Return the kind of a row and its bytes."""
        key, size, expires_at_ms = row
        if size == NO_VALUE:
            return TOMBSTONES, len(key)
        if 0 < expires_at_ms <= now_ms:
            kind = EXPIRED
        elif not key.startswith(self.internal):
            kind = KEYS
        elif key.startswith(self.history):
            kind = HISTORY
        else:
            kind = LOCKS if key.startswith(self.locks) else VOTES if key.startswith(self.votes) else INTERNAL
        return kind, len(key) + size


NATIVE_LAYOUT = KeyLayout()
"""The layout of a cluster and of a local file."""


class Amount(Struct, gc=False):
    count: int = 0
    bytes: int = 0

    def add(self, count: int, size: int) -> None:
        self.count += count
        self.bytes += size


class Folder(Struct, gc=False):
    """The usage of the keys with a prefix, including those in subfolders."""

    prefix: str
    keys: int = 0
    bytes: int = 0
    history_bytes: int = 0
    dead_bytes: int = 0
    """The bytes of tombstones and expired values."""

    @property
    def total_bytes(self) -> int:
        return self.bytes + self.history_bytes + self.dead_bytes

    def add_row(self, kind: str, size: int) -> None:
        if kind == KEYS:
            self.keys += 1
            self.bytes += size
        elif kind == HISTORY:
            self.history_bytes += size
        else:
            self.dead_bytes += size

    def add(self, other: Folder) -> None:
        self.keys += other.keys
        self.bytes += other.bytes
        self.history_bytes += other.history_bytes
        self.dead_bytes += other.dead_bytes


class UsageQuery(Struct, frozen=True):
    prefix: str
    depth: int = 1
    delimiter: str = "/"
    cursor: str = ""
    """The `next` field of the previous page."""


class UsagePage(Struct, omit_defaults=True):
    """The sums of one part of a store. Those of all pages add up to the whole."""

    kinds: dict[str, Amount]
    """The kinds that were measured."""
    folders: list[Folder]
    """The folders in byte order. Only the last one and its parents can continue on a later page."""
    outside_folders: Folder
    is_restricted: bool = False
    """True if the access token does not cover everything under the prefix."""
    down: tuple[str, ...] = ()
    """The members that hold back tombstones because they are down."""
    next: str | None = None


def add_rows(kinds: dict[str, Amount], rows: Iterable[RowSize], layout: KeyLayout, now_ms: int) -> None:
    for row in rows:
        kind, size = layout.classify(row, now_ms)
        kinds[kind].add(1, size)


def describe_absent_members(names: Sequence[str]) -> str:
    """Say what no delete can free while these members are down."""
    return (
        "Each deleted or expired key keeps a tombstone while a member is down, and only its return or removal frees "
        f"them: bring back {', '.join(names)}, or remove what is lost with `kvstore cluster leave` or "
        "`kvstore cluster replace`"
    )
