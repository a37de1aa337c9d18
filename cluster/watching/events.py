"""Watch events, their ids, and their order within a key. This module does no I/O.

The *rank* of a record is its position among its key's records. Records are ordered by version, and a value comes just
before the tombstone that replaces it when it expires. A record that is proposed again keeps its rank. An intent, the
provisional record with which a transaction locks a key, has the rank of the record that it replaces.
"""

import re
from collections.abc import Collection, Sequence
from typing import Literal, NamedTuple, Protocol

from kvstore.cluster.membership.topology import Topology, intersects_every_majority
from kvstore.cluster.model.intents import locks_absent_key
from kvstore.cluster.protocol.messages.watches import ChangeLogEntry
from kvstore.storage.record import INTENT_TYPE, Record

EventKind = Literal["put", "delete", "expire"]
_ID = re.compile(r"N-N(\.N-N-N)+".replace("N", "[0-9a-f]{1,15}"))


class WatchEvent(NamedTuple):
    """Reports that a key has changed, with the key's new record and the event id from which a watch can resume."""

    key: bytes
    kind: EventKind
    record: Record
    id: str


class WatchedIntent(NamedTuple):
    """An intent that is not known to have been rolled back. Atomic mirrors group events by these."""

    key: bytes
    version: int
    """The version of the record that the intent replaced."""
    attempt: int | None
    """The number of the transaction attempt, or None if the intent comes from a scan."""


class WatchSubscriber(Protocol):
    """Receives the events of one watch. Its methods must not block."""

    wants_values: bool
    """False if the subscriber ignores values. A large value may then be replaced by an empty one in its events."""

    def on_event(self, event: WatchEvent) -> None:
        """Receive the next event of the watch."""

    def reset(self, reason: str) -> None:
        """Called when the watch may have missed events. The watch continues, and misses nothing from this point on."""

    def end(self, reason: str) -> None:
        """Called when this node cannot continue the watch. Another node may resume it from the last event id."""


class CountingSubscriber(WatchSubscriber, Protocol):
    """The subscriber of a watch whose client makes progress requests."""

    def on_intent(self, intent: WatchedIntent) -> None:
        """Queue a notice if the client has asked for those. It counts as an event."""

    def event_count(self) -> int | None:
        """Return the number of events that were queued for the client, or None after end() or reset()."""


class WatchUnavailable(Exception):
    """This node cannot observe changes to keys, so it cannot serve a watch. The message gives the reason."""


class WatchCursor(NamedTuple):
    """The decoded form of a watch's event id: how far each replica's change log has been turned into events."""

    epoch: int
    expired_ms: int
    """Every watched value that expired before this Unix time has been replaced by a tombstone."""
    positions: dict[int, tuple[int, int]]
    """For each node id, which change log (identified by the boot id of the node's process) was read, and how far."""

    def __str__(self) -> str:
        logs = [f".{node_id:x}-{boot_id:x}-{position:x}" for node_id, (boot_id, position) in self.positions.items()]
        return f"{self.epoch:x}-{self.expired_ms:x}{''.join(logs)}"

    @classmethod
    def parse(cls, text: str) -> WatchCursor | None:
        """Parse an event id. Return None if the text is not a valid event id."""
        if not _ID.fullmatch(text):
            return None
        (epoch, expired_ms), *logs = ([int(number, 16) for number in part.split("-")] for part in text.split("."))
        return cls(epoch, expired_ms, {node_id: (boot_id, position) for node_id, boot_id, position in logs})


def rank_of(record: Record) -> int:
    """Return the position of a record among the records of its key. The record must include its value."""
    is_absent = locks_absent_key(record) if record.content_type == INTENT_TYPE else record.value is None
    return 2 * record.version + is_absent


def tombstone_rank(version: int) -> int:
    return rank_of(_tombstone(version))


def is_tombstone_rank(rank: int) -> bool:
    return rank % 2 == 1


def _version_at(rank: int) -> int:
    return rank // 2


def _tombstone(version: int) -> Record:
    return Record(version, version, False, None)


NEVER_WRITTEN_RANK = tombstone_rank(0)
"""The rank of a key before its first write, which is lower than that of any value."""


def may_replace(accepted: Record, committed: Record) -> bool:
    """Return True if a record on one replica may yet be committed after the key's current record.

    A lower ballot does not rule that out, because a write keeps its version when it is proposed again.
    """
    return accepted.ballot > committed.ballot or accepted.version > committed.version


def kind_of(record: Record, entries: Sequence[ChangeLogEntry]) -> EventKind | None:
    """Return the kind of watch event (put, delete or expire) for a key that holds `record` after these logged writes.

    Return None if the writes did not change the key.
    """
    rank = rank_of(record)
    if all(rank <= entry.previous_rank for entry in entries):
        return None
    if record.value is not None:
        return "put"
    return "expire" if any(rank - 1 in (entry.previous_rank, entry.rank) for entry in entries) else "delete"


def purged_tombstone(entries: Sequence[ChangeLogEntry]) -> Record:
    """Return a tombstone for a key that has no record, with the version of the last delete in `entries`, or else 0."""
    version = max((_version_at(entry.rank) for entry in entries if is_tombstone_rank(entry.rank)), default=0)
    return _tombstone(version)


def intersects_all_quorums(topology: Topology, node_ids: Collection[int]) -> bool:
    """Return True if these nodes together see every committed write, because every possible majority includes one."""
    replica_sets = {replica_set for sets in topology.replica_sets for replica_set in sets}
    return all(intersects_every_majority(node_ids, replicas) for replicas in replica_sets)
