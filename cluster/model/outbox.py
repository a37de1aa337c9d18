"""Weak increments and appends, which wait in a node's outbox (cluster/outbox) until a transaction applies them.

WaitingChange and Base are stored formats.
"""

from __future__ import annotations

from collections.abc import Iterable

from msgspec import Struct
from msgspec.structs import replace

from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.operations import AddAction, AppendAction, AtomicOperation, Evaluated, evaluate
from kvstore.storage.ballot import NONE
from kvstore.storage.record import Record


class ChangeRequest(Struct, frozen=True, gc=False):
    """A request to increment or append at the weak or eventual level."""

    key: bytes
    action: AddAction | AppendAction
    ttl_ms: int
    level: Level
    timeout_s: float


class WaitingChange(Struct, frozen=True, array_like=True, gc=False):
    """One append, or the sum of some increments, that a node has acknowledged."""

    number: int
    """The position of the change in its node's outbox."""
    run: int
    """The random id of the process that took the change. A copy of a data directory therefore reuses no position."""
    key: bytes
    action: AddAction | AppendAction
    created_ms: int
    expires_at_ms: int = 0
    """The expiry time that the key gets if this change creates it, or 0."""
    ends_with_key: bool = False
    """True if the key had or would have got that expiry time. The change is discarded if it arrives later."""
    requests: int = 1

    def is_expired(self, now_ms: int) -> bool:
        return self.ends_with_key and self.expires_at_ms <= now_ms

    def operation(self, now_ms: int) -> AtomicOperation:
        ttl_ms = self.expires_at_ms and max(self.expires_at_ms - now_ms, 1)
        return AtomicOperation(self.action, ttl_ms=ttl_ms, now_ms=now_ms)

    def joined_with(self, later: WaitingChange) -> WaitingChange | None:
        """Return one append with the effect of this change and the next one of its key, or None if there is none."""
        first, second = self.action, later.action
        if type(first) is AppendAction and type(second) is AppendAction and self.expires_at_ms == later.expires_at_ms:
            return replace(self, action=replace(first, value=first.value + second.value))
        return None


class Base(Struct, frozen=True, array_like=True, gc=False):
    """A record of a key that includes all delivered changes of the outbox, and none of the waiting ones."""

    key: bytes
    record: Record | None
    is_in_doubt: bool
    """True while some waiting changes may have been applied. A newer record may then include them or not."""

    def or_newer(self, current: Record | None) -> Record | None:
        """Return the record that a replica has now, if the waiting changes can be added to it, and else this one."""
        if current is None or (self.record is not None and current.version < self.record.version):
            return self.record
        return self.record if self.is_in_doubt and current.root_version != current.version else current


def unexpired(record: Record | None, now_ms: int) -> Record | None:
    return record.as_tombstone() if record is not None and record.is_expired(now_ms) else record


def with_changes(record: Record | None, changes: Iterable[WaitingChange], now_ms: int) -> Record | None:
    """Return the record after those of the changes that fit it. Its version means nothing."""
    record = unexpired(record, now_ms)
    for change in changes:
        if not change.is_expired(now_ms):
            evaluated = evaluate([change.operation(now_ms)], record, NONE)
            record = evaluated.record if isinstance(evaluated, Evaluated) else record
    return record
