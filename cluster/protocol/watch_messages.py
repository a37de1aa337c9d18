"""What a node with watchers asks of all members: cluster/watching/."""

from __future__ import annotations

from typing import ClassVar

import msgspec

from kvstore.storage.record import NonNegativeInt64, Record


class Note(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A replica has accepted a record. That alone does not make it the key's."""

    position: int
    key: bytes
    record: Record
    is_whole: bool
    """Else its value is left out."""
    rank: int
    was: int
    """The rank of what it replaced there: see watching/events.py."""


class Notes(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=61):
    """A part of a replica's log; all that it tells of is on disk."""

    boot: int
    position: int
    """Where to go on."""
    notes: list[Note]
    is_unbroken: bool
    """Else the log does not have the position that was asked for, and this is its end."""
    complete: bool = True


class Follow(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=61):
    """Tell your notes of keys with these prefixes, from this position in the log of that run of your process."""

    grant: ClassVar[type] = Notes
    prefixes: tuple[bytes, ...]
    boot: int
    position: int
    waiter: int | None = None
    """The slot of who asks, if he would rather wait a moment than be told of none."""
    back: NonNegativeInt64 = 0
    """So many positions before it, too, as far as they are there."""


class Expiring(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=62):
    """Keys in byte order, and when their values expire."""

    moments: list[tuple[bytes, int]]
    complete: bool


class AskExpiring(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=62):
    """Tell your keys behind `after` whose values expire between these two Unix times."""

    grant: ClassVar[type] = Expiring
    prefix: bytes
    after: bytes
    from_ms: NonNegativeInt64
    until_ms: NonNegativeInt64
