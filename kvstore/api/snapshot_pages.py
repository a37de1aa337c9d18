"""The pages in which a node sends a snapshot, and the resolution of transactions that the snapshot caught midway."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from msgspec import Struct

from kvstore.cluster.model.intents import TXN_RECORD_PREFIX, TxnOutcome, intent_of, txn_record_of
from kvstore.cluster.model.snapshot_entries import SnapshotEntry
from kvstore.storage.record import INTENT_TYPE


class SnapshotPage(Struct, frozen=True):
    """One page of a snapshot, as returned by POST /v1/snapshots/{name}."""

    entries: list[SnapshotEntry]
    """The entries of the page, sorted by key."""
    next: bytes | None
    """The key after which the next page starts, or None on the last page."""
    values: int
    """How many stored values the page covers, including those that the caller may not read. Used to report progress."""
    lacks: list[str]
    """A description, for people, of each kind of data that was omitted from the page."""


class SnapshotIntentResolver:
    """Replaces each transaction intent in a snapshot with the old or the new value, according to the outcome.

    Transaction records sort before user keys, so the resolver has seen a transaction's record by the time it meets the
    intents. Each record must be read only once. A second read could reach other replicas and see an outcome that was
    still being written, and the backup would then contain half of a transaction.
    """

    def __init__(self, snapshot_ms: int) -> None:
        self._snapshot_ms = snapshot_ms
        self._outcomes: dict[bytes, TxnOutcome | None] = {}

    def resolve(self, entries: Iterable[SnapshotEntry]) -> Iterator[SnapshotEntry]:
        """Yield the entries with their intents resolved, leaving out transaction records and expired values."""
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
