"""Predicts how much a request adds to the usage of quotas, from the current state of its keys."""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from kvstore.cluster.coordination.coordinator import Coordinator
from kvstore.cluster.coordination.reading.sizes import ValueSizes
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.history import Author, History, history_key
from kvstore.cluster.model.keys import REGISTER_PREFIX
from kvstore.cluster.model.operations import (
    AddAction,
    AtomicOperation,
    Evaluated,
    Operations,
    PatchAction,
    TouchAction,
    evaluate,
    size_after,
)
from kvstore.cluster.model.quotas import Growth, change_of, growth_of
from kvstore.cluster.model.requests import ReadOk, ReadRequest
from kvstore.cluster.quotas.ledger import QuotaLedger
from kvstore.cluster.quotas.tally import likely_record
from kvstore.cluster.runtime.workers import for_each_concurrently
from kvstore.storage.ballot import NONE
from kvstore.storage.record import Record, is_intent

READS_AT_ONCE = 16
_SIZED_BY_VALUE = (AddAction, PatchAction)
"""The actions after which the size of a value depends on its contents."""


class Stored(NamedTuple):
    """A live value. If only its size is known, its record has an empty value."""

    record: Record
    size: int


class Forecaster:
    """A key whose state is not known counts as absent, which is the worst case."""

    def __init__(
        self, services: NodeServices, coordinator: Coordinator, sizes: ValueSizes, ledger: QuotaLedger
    ) -> None:
        self._services = services
        self._coordinator = coordinator
        self._sizes = sizes
        self._ledger = ledger
        self._now_ms = services.context.ballots.cluster_time_ms

    def _limited(self, operations: Operations) -> dict[bytes, list[AtomicOperation]]:
        """Return the operations that can change the size of each key under a quota."""
        by_key: dict[bytes, list[AtomicOperation]] = {}
        for key, operation in operations:
            is_limited = key.startswith(self._ledger.prefixes) and not key.startswith(REGISTER_PREFIX)
            if is_limited and operation.writes and type(operation.action) is not TouchAction:
                by_key.setdefault(key, []).append(operation)
        return by_key

    def _heads_of(self, operations: Operations) -> list[bytes]:
        return [history_key(key) for key, _ in operations if self._ledger.table.policy_of(key).keep_versions]

    def _live(self, record: Record | None, size: int | None = None) -> Stored | None:
        if record is None or record.value is None or record.is_expired(self._now_ms()):
            return None
        return Stored(record, len(record.value) if size is None else size)

    def cached(self, operations: Operations) -> dict[bytes, Stored | None]:
        """Return what this node's replica has in memory of the keys and their histories."""
        peek = self._services.replica.peek
        keys = [*(key for key, _ in operations), *self._heads_of(operations)]
        return {key: self._live(likely_record(state.record)) for key in keys if (state := peek(key)) is not None}

    async def look_up(
        self, operations: Operations, level: Level, timeout_s: float, *, quorum: bool
    ) -> dict[bytes, Stored | None]:
        """Ask the nearest replica of each key, or a majority. A value is read only if its size does not suffice."""
        now_s = self._services.context.clock.monotonic_s
        deadline_s = now_s() + timeout_s
        needs_value = {
            *self._heads_of(operations),
            *(key for key, each in operations if type(each.action) in _SIZED_BY_VALUE),
        }
        keys = sorted(needs_value.union(key for key, _ in operations))
        entries = await self._sizes.look_up(keys, timeout_s, quorum=quorum)
        found = {
            key: self._live(replace(entry.record, value=b""), entry.size)
            for key, entry in entries.items()
            if not entry.tombstone
        }
        is_strong = quorum and level is Level.STRONG
        read_level, needed = (level, self._services.topology().majority) if is_strong else (Level.WEAK, 1)

        async def read(key: bytes) -> None:
            outcome = await self._coordinator.read(ReadRequest(key, read_level, needed, deadline_s - now_s()))
            found[key] = self._live(outcome.record) if isinstance(outcome, ReadOk) else None

        unclear = [key for key, stored in found.items() if stored and (key in needs_value or is_intent(stored.record))]
        if self._services.health.serves_weak_alone:  # Only a weak read gets a reply from this node's replica then.
            unclear = keys
        await for_each_concurrently(unclear, read, READS_AT_ONCE)
        return found

    def growth(self, operations: Operations, found: Mapping[bytes, Stored | None], author: Author | None) -> Growth:
        changes = []
        for key, writes in self._limited(operations).items():
            stored, head = found.get(key), found.get(history_key(key))
            before, after = stored.size if stored else None, _size_after(writes, stored)
            if not (before == after and author and author.is_registration):
                history = History.decode(key, head.record.value if head else None)
                changes.append(
                    (key, change_of(history, before, after, self._ledger.table.policy_of(key), self._now_ms()))
                )
        return growth_of(changes, self._ledger.quotas, author)


def _size_after(writes: Sequence[AtomicOperation], stored: Stored | None) -> int | None:
    """Return the size of a key's value if all conditions of these writes hold."""
    record, size = stored or (None, None)
    if any(type(write.action) in _SIZED_BY_VALUE for write in writes):
        evaluated = evaluate([AtomicOperation(write.action) for write in writes], record, NONE)
        if isinstance(evaluated, Evaluated):
            return None if evaluated.record.value is None else len(evaluated.record.value)
    for write in writes:
        size = None if write.deletes else size_after(write.action, size or 0)
    return size
