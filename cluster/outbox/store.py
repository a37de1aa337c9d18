"""Holds a node's waiting changes in memory and in its node metadata, which older releases load but ignore."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

from msgspec import msgpack
from msgspec.structs import replace

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.model.operations import AddAction, AppendAction
from kvstore.cluster.model.outbox import Base, WaitingChange, with_changes
from kvstore.storage.record import Record

CHANGE_PREFIX = "outbox/change/"
BASE_PREFIX = "outbox/base/"
BYTES_MAX = 64 << 20
"""The size limit of the waiting changes, unless the limit of hints is lower. They are all in memory."""
OVERHEAD_BYTES = 512


@dataclass(slots=True)
class KeyOutbox:
    """What the outbox has for one key."""

    changes: dict[int, WaitingChange] = field(default_factory=dict)
    """The waiting changes by number, oldest first."""
    base: Base | None = None
    ticket: int = 0
    """The commit that stores the latest change."""
    cached: tuple[Record | None, Record | None] | None = None
    """A starting record, and the result of adding the changes to it. It saves repeating a long series of appends."""

    def start_from(self, current: Record | None) -> Record | None:
        """Return the record to which the changes can be added, given the one that a replica has."""
        return current if self.base is None else self.base.or_newer(current)

    def estimate(self, current: Record | None, now_ms: int) -> Record | None:
        start = self.start_from(current)
        cached = self.cached
        if cached is None or cached[0] != start or (cached[1] is not None and cached[1].is_expired(now_ms)):
            cached = self.cached = start, with_changes(start, self.changes.values(), now_ms)
        return cached[1]


class OutboxStore:
    def __init__(self, services: NodeServices, bytes_max: int) -> None:
        self._commits = services.commits
        self._partition_of = services.trees.partition_of
        self.bytes_max = min(bytes_max, BYTES_MAX)
        self.by_key: dict[bytes, KeyOutbox] = {}
        self.by_partition: defaultdict[int, dict[int, WaitingChange]] = defaultdict(dict)
        """The waiting changes by number, oldest first, for each partition that has some."""
        self.size_bytes = 0
        self.requests = 0
        self.last_number = 0
        self.has_work = asyncio.Event()
        self.on_removed: dict[int, Callable[[bool], None]] = {}
        """Callbacks by change number, which learn whether their change was applied."""
        metadata = services.engine.metadata
        for name in sorted(name for name in metadata if name.startswith((CHANGE_PREFIX, BASE_PREFIX))):
            if name.startswith(CHANGE_PREFIX):
                self._hold(msgpack.decode(metadata[name], type=WaitingChange))
            else:
                base = msgpack.decode(metadata[name], type=Base)
                self.by_key[base.key] = KeyOutbox(base=base)
        self.sent_up_to = [self.last_number] * services.topology().partitions
        """For each partition, the last change that may have been sent. Nothing may be added to it any more."""

    def add(self, change: WaitingChange) -> KeyOutbox | None:
        """Store a change, and return its key's outbox, or None if there is no space."""
        if self.size_bytes + _size_of(change) > self.bytes_max:
            return None
        outbox = self._hold(change)
        outbox.ticket = self._commits.set_metadata(_name_of(change), msgpack.encode(change))
        return outbox

    def add_to_last(self, outbox: KeyOutbox, by: str, expiry: tuple[int, bool]) -> bool:
        """Add to the key's last change and return True, if that is an unsent increment with this expiry."""
        last = next(reversed(outbox.changes.values()), None)
        if last is None or type(last.action) is not AddAction or (last.expires_at_ms, last.ends_with_key) != expiry:
            return False
        partition = self._partition_of(last.key)
        if not self._is_open(last, partition):
            return False
        change = replace(last, action=AddAction(str(int(last.action.by) + int(by))), requests=last.requests + 1)
        outbox.changes[change.number] = self.by_partition[partition][change.number] = change
        outbox.ticket = self._commits.set_metadata(_name_of(change), msgpack.encode(change))
        self.requests += 1
        return True

    def _is_open(self, change: WaitingChange, partition: int) -> bool:
        return change.number > self.sent_up_to[partition] and change.number not in self.on_removed

    def _hold(self, change: WaitingChange) -> KeyOutbox:
        outbox = self.by_key.get(change.key) or self.by_key.setdefault(change.key, KeyOutbox())
        self.size_bytes += _size_of(change)
        self.requests += change.requests
        outbox.changes[change.number] = self.by_partition[self._partition_of(change.key)][change.number] = change
        self.last_number = max(self.last_number, change.number)
        self.has_work.set()
        return outbox

    def remove(self, change: WaitingChange, *, is_applied: bool) -> None:
        outbox = self.by_key[change.key]
        partition = self._partition_of(change.key)
        del outbox.changes[change.number], self.by_partition[partition][change.number]
        if not self.by_partition[partition]:
            del self.by_partition[partition]
        outbox.cached = None
        self.size_bytes -= _size_of(change)
        self.requests -= change.requests
        self._commits.drop_metadata(_name_of(change))
        if not outbox.changes and outbox.base is None:
            del self.by_key[change.key]
        if (callback := self.on_removed.pop(change.number, None)) is not None:
            callback(is_applied)

    def remove_expired(self, changes: Iterable[WaitingChange], now_ms: int) -> None:
        for change in [change for change in changes if change.is_expired(now_ms)]:
            self.remove(change, is_applied=True)

    def set_base(self, base: Base) -> None:
        outbox = self.by_key.setdefault(base.key, KeyOutbox())
        outbox.base, outbox.cached = base, None
        self._commits.set_metadata(BASE_PREFIX + base.key.hex(), msgpack.encode(base))

    def forget(self, key: bytes) -> None:
        """Forget a key that has no changes. A read that is still running keeps its KeyOutbox."""
        del self.by_key[key]
        self._commits.drop_metadata(BASE_PREFIX + key.hex())

    def oldest_age_s(self, now_ms: int) -> float:
        firsts = (next(iter(changes.values())).created_ms for changes in self.by_partition.values())
        return max(now_ms - min(firsts, default=now_ms), 0) / 1000


def _name_of(change: WaitingChange) -> str:
    return f"{CHANGE_PREFIX}{change.number:016x}"


def _size_of(change: WaitingChange) -> int:
    action = change.action
    return OVERHEAD_BYTES + len(change.key) + (len(action.value) if isinstance(action, AppendAction) else 0)
