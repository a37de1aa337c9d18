"""Events, their order within a key, and their ids. Pure.

The *rank* of a record is its place in the history of its key: by origin, and a value before the tombstone that it
becomes when it expires. What is proposed again keeps its rank, and an intent has that of what it stands in for.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from typing import Literal, NamedTuple, Protocol

from kvstore.cluster.membership.topology import Topology
from kvstore.cluster.model.consistency import majority
from kvstore.cluster.model.intents import locks_absent_key
from kvstore.cluster.protocol.watch_messages import ChangeLogEntry
from kvstore.storage.record import INTENT_TYPE, Record

EventKind = Literal["put", "delete", "expire"]
_ID = re.compile(r"N-N(\.N-N-N)+".replace("N", "[0-9a-f]{1,15}"))


class WatchEvent(NamedTuple):
    """A key has come to hold this record."""

    key: bytes
    kind: EventKind
    record: Record
    id: str


class WatchSubscriber(Protocol):
    """Who is told. None of these may wait."""

    wants_values: bool
    """Else an empty value may stand for a large one."""

    def on_event(self, event: WatchEvent) -> None:
        """The next one."""

    def reset(self, reason: str) -> None:
        """Events may have been missed; from now on none is."""

    def end(self, reason: str) -> None:
        """This node can't go on. Another may, from the last id."""


class WatchUnavailable(Exception):
    """This node can't know what changes, and says why."""


class WatchCursor(NamedTuple):
    """Up to where all was told: what an event's id says."""

    epoch: int
    expired_ms: int
    """Values that expired before this Unix time have their tombstones."""
    positions: dict[int, tuple[int, int]]
    """By slot: a run of its process, and a position in the log of that."""

    def __str__(self) -> str:
        logs = [f".{node_id:x}-{boot_id:x}-{position:x}" for node_id, (boot_id, position) in self.positions.items()]
        return f"{self.epoch:x}-{self.expired_ms:x}{''.join(logs)}"

    @classmethod
    def parse(cls, text: str) -> WatchCursor | None:
        """None for what is no id."""
        if not _ID.fullmatch(text):
            return None
        (epoch, expired_ms), *logs = ([int(number, 16) for number in part.split("-")] for part in text.split("."))
        return cls(epoch, expired_ms, {node_id: (boot_id, position) for node_id, boot_id, position in logs})


def rank_of(record: Record) -> int:
    """Of one that has come with its value."""
    if record.content_type == INTENT_TYPE:
        return 2 * record.version + locks_absent_key(record)
    return 2 * record.version + (record.value is None)


def kind_of(record: Record, entries: Sequence[ChangeLogEntry]) -> EventKind | None:
    """What has happened to a key that holds this record after these notes; None where they have come to nothing."""
    rank = rank_of(record)
    if all(rank <= entry.previous_rank for entry in entries):
        return None
    if record.value is not None:
        return "put"
    return "expire" if any(rank - 1 in (entry.previous_rank, entry.rank) for entry in entries) else "delete"


def purged_tombstone(entries: Sequence[ChangeLogEntry]) -> Record:
    """What stands for the record of a key that has none: the tombstone that it had, if these notes tell of one."""
    version = max((entry.rank // 2 for entry in entries if entry.rank % 2), default=0)
    return Record(version, version, False, None)


def intersects_all_quorums(topology: Topology, node_ids: Collection[int]) -> bool:
    """Whether no record can be chosen without one of these members."""
    replica_sets = {replica_set for sets in topology.replica_sets for replica_set in sets}
    return all(
        sum(node_id not in node_ids for node_id in replica_set) < majority(len(replica_set))
        for replica_set in replica_sets
    )
