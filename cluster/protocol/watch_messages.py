"""The messages with which a node that serves watches follows all members' changes (the cluster.watching package)."""

from __future__ import annotations

from typing import ClassVar

import msgspec

from kvstore.storage.record import NonNegativeInt64, Record


class ChangeLogEntry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Records that one replica accepted a record. The record is not necessarily committed on a majority."""

    position: int
    key: bytes
    record: Record
    has_value: bool
    """False if the value was left out of the record."""
    rank: int
    """The position of the record in the key's history, as defined in cluster/watching/events.py."""
    previous_rank: int
    """The rank of the record that this record replaced on the replica."""


class ChangeLogPage(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=61):
    """The reply to ReadChangeLog: a page of the replica's change log. All the changes in the page are on disk."""

    boot_id: int
    position: int
    """The log position from which to read the next page."""
    entries: list[ChangeLogEntry]
    is_contiguous: bool
    """False if the log does not contain the requested position. `position` is then the end of the log."""
    complete: bool = True


class ReadChangeLog(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=61):
    """Asks a replica for its change log entries for keys with the given prefixes, starting at `position`.

    A position is only valid in the log of the process that `boot_id` identifies.
    """

    reply_type: ClassVar[type] = ChangeLogPage
    prefixes: tuple[bytes, ...]
    boot_id: int
    position: int
    long_poll_node_id: int | None = None
    """The id of the sender, if the replica should wait briefly for new entries instead of returning an empty page."""
    lookback: NonNegativeInt64 = 0
    """The number of positions before `position` to include as well, if the log still has them."""


class ExpiringKeys(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=62):
    """The reply to ListExpiringKeys: keys in byte order, each with the expiry time of its value."""

    expiries: list[tuple[bytes, int]]
    complete: bool


class ListExpiringKeys(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=62):
    """Asks a replica for its keys after `after` whose values expire between the Unix times `from_ms` and `until_ms`."""

    reply_type: ClassVar[type] = ExpiringKeys
    prefix: bytes
    after: bytes
    from_ms: NonNegativeInt64
    until_ms: NonNegativeInt64
