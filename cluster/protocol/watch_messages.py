"""What a node with watchers asks of all members: cluster/watching/."""

from __future__ import annotations

from typing import ClassVar

import msgspec

from kvstore.storage.record import NonNegativeInt64, Record


class ChangeLogEntry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A replica has accepted a record. That alone does not make it the key's."""

    position: int
    key: bytes
    record: Record
    has_value: bool
    """Else its value is left out."""
    rank: int
    previous_rank: int
    """The rank of what it replaced there: see watching/events.py."""


class ChangeLogPage(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=61):
    """A part of a replica's log; all that it tells of is on disk."""

    boot_id: int
    position: int
    """Where to go on."""
    entries: list[ChangeLogEntry]
    is_contiguous: bool
    """Else the log does not have the position that was asked for, and this is its end."""
    complete: bool = True


class ReadChangeLog(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=61):
    """Tell your notes of keys with these prefixes, from this position in the log of that run of your process."""

    reply_type: ClassVar[type] = ChangeLogPage
    prefixes: tuple[bytes, ...]
    boot_id: int
    position: int
    long_poll_node_id: int | None = None
    """The slot of who asks, if he would rather wait a moment than be told of none."""
    lookback: NonNegativeInt64 = 0
    """So many positions before it, too, as far as they are there."""


class ExpiringKeys(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=62):
    """Keys in byte order, and when their values expire."""

    expiries: list[tuple[bytes, int]]
    complete: bool


class ListExpiringKeys(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=62):
    """Tell your keys behind `after` whose values expire between these two Unix times."""

    reply_type: ClassVar[type] = ExpiringKeys
    prefix: bytes
    after: bytes
    from_ms: NonNegativeInt64
    until_ms: NonNegativeInt64
