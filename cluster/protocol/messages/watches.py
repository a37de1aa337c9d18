"""The messages with which a node that serves watches follows all members' changes (the cluster.watching package)."""

import msgspec

from kvstore.storage.record import NonNegativeInt64, Record


class ChangeLogEntry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An entry in the log that feeds watches: one replica accepted a write. The write may not be committed on a
    majority.
    """

    position: int
    key: bytes
    record: Record
    has_value: bool
    """False if the value was left out of the record."""
    rank: int
    """A number that orders the records of one key, derived from the version (rank_of in cluster/watching/events.py)."""
    previous_rank: int
    """The `rank` (place in the key's history) of the record that this write replaced on the replica."""
    attempt: int | None = None
    """For an intent, the number of its transaction attempt."""


class ChangeLogPage(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=61):
    """The reply to ReadChangeLog: a page of the replica's change log. All the changes in the page are on disk."""

    boot_id: int
    position: int
    """The log position from which to read the next page."""
    entries: list[ChangeLogEntry]
    is_contiguous: bool
    """False if the replica's change log lacks the requested position, so that a watch may have missed writes.
    `position` is then the end of the log.
    """
    complete: bool = True


class ReadChangeLog(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=61):
    """Asks a replica for its recent writes to keys with the given prefixes, starting at `position` in its change log.

    A position is only valid until the replica restarts. `boot_id` identifies the process that the position came from.
    """

    prefixes: tuple[bytes, ...]
    boot_id: int
    position: int
    long_poll_node_id: int | None = None
    """Set to the sender's node id to long-poll: the replica then waits briefly for new writes if it has none to return.
    """
    lookback: NonNegativeInt64 = 0
    """How many change log entries before `position` the replica should also search, if it still has them."""


class ExpiringKeys(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=62):
    """The reply to ListExpiringKeys: keys in byte order, each with the expiry time of its value."""

    expiries: list[tuple[bytes, int]]
    complete: bool


class ListExpiringKeys(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=62):
    """Asks a replica for its keys after `after` whose values expire between the Unix times `from_ms` and `until_ms`."""

    prefix: bytes
    after: bytes
    from_ms: NonNegativeInt64
    until_ms: NonNegativeInt64


class WatchProgress(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=63):
    """The reply to ReadWatchProgress."""

    events: list[int | None]
    """For each watch, how many of its events include every strong write that was acknowledged before the request.

    It is None if the watch has ended, or if the node could not find out in time.
    """


class ReadWatchProgress(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=63):
    """Passes a client's progress request to the node that serves the watches with these ids."""

    watch_ids: list[str]
