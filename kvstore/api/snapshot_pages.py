"""A snapshot as it travels, and what its reader makes of transactions that were under way. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from msgspec import Struct

from kvstore.cluster.model.intents import TXN_RECORD_PREFIX, TxnOutcome, intent_of, txn_record_of
from kvstore.cluster.model.snapshot_entries import SnapshotEntry
from kvstore.storage.record import INTENT_TYPE


class SnapshotPage(Struct, frozen=True):
    """Entries in the order of their keys."""

    entries: list[SnapshotEntry]
    next: bytes | None
    """Behind which key to go on; None after the last."""
    values: int
    """How many of Snapshot.values it has passed."""
    lacks: list[str]
    """What was left out, in words."""


class SnapshotIntentResolver:
    """Ends each intent as its register says. Registers come first, and each is read once: asked again, other replicas
    might tell otherwise of a verdict that was on its way, and half a transaction would be saved."""

    def __init__(self, snapshot_ms: int) -> None:
        self._snapshot_ms = snapshot_ms
        self._outcomes: dict[bytes, TxnOutcome | None] = {}

    def resolve(self, entries: Iterable[SnapshotEntry]) -> Iterator[SnapshotEntry]:
        """What is left of them, without what had expired."""
        for found in entries:
            if found.key.startswith(TXN_RECORD_PREFIX):
                self._outcomes[found.key] = txn_record_of(found.to_record(found.version)).outcome
                continue
            entry = self._resolve_intent(found) if found.content_type == INTENT_TYPE else found
            if 0 < entry.expires_at_ms <= self._snapshot_ms:
                entry = SnapshotEntry(entry.key, entry.version, fences=entry.fences)
            if not entry.is_empty:
                yield entry

    def _resolve_intent(self, entry: SnapshotEntry) -> SnapshotEntry:
        intent = intent_of(entry.to_record(entry.version))
        assert intent is not None
        outcome = self._outcomes.get(intent.attempt.record_key)
        is_committed = outcome is not None and outcome.version_of(intent.attempt, entry.key) == intent.version
        record = intent.after if is_committed and intent.after is not None else intent.before
        return SnapshotEntry.from_record(entry.key, record.with_fences(entry.fences))
