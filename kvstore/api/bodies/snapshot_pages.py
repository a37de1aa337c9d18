"""The pages in which a node sends a snapshot, and the handling of transactions that were running when it was taken."""

from collections.abc import Iterable

from msgspec import Struct

from kvstore.cluster.model.intents import TXN_RECORD_PREFIX, TxnOutcome, intent_of, txn_record_of
from kvstore.cluster.model.snapshot_entries import SnapshotEntry
from kvstore.storage.record import INTENT_TYPE

NEEDS_PERMISSION = "for which the access token needs"
"""Marks a text in `lacks` that is about locks, votes or tokens. Backups store it, so it must not change."""
ABSENT_MEMBER = "weak writes stored only on"
"""Starts a text in `lacks` about a member that was down. Backups store it too."""
PACKED_SNAPSHOT_TYPE = "application/vnd.kvstore.snapshot+msgpack"
"""The media type of a SnapshotPage in MessagePack, which avoids the base64 encoding of keys and values in JSON."""


class SnapshotPage(Struct, frozen=True, omit_defaults=True):
    """One page of a snapshot, as returned by POST /v1/snapshots/{name}."""

    entries: list[SnapshotEntry]
    """The entries of the page, sorted by key."""
    next: bytes | None
    """The key after which the next page starts, or None on the last page."""
    values: int
    """How many stored values the snapshot page covers, including those hidden from the caller. Used for progress."""
    lacks: list[str]
    """Human-readable descriptions of the kinds of data that were left out of this page of the snapshot."""


class SnapshotIntentResolver:
    """Completes or rolls back, within a snapshot, the transactions that were running when the snapshot was taken.

    Such a transaction has left provisional records (intents) on its keys. Each intent is replaced with the new value if
    the transaction committed, and otherwise with the old one.

    The records that store the transactions' outcomes sort before user keys, so they are seen before the intents. Each
    of those records must be read only once. A second read could reach other replicas and see an outcome that was still
    being written, and the backup would then contain half of a transaction.
    """

    def __init__(self, snapshot_ms: int) -> None:
        self._snapshot_ms = snapshot_ms
        self._outcomes: dict[bytes, TxnOutcome | None] = {}

    def resolve(self, entries: Iterable[SnapshotEntry]) -> list[SnapshotEntry]:
        """Return the entries of the next page, with the committed value for each key that a transaction had locked.

        Expired values, and the internal records of transactions' outcomes, are left out.
        """
        return list(filter(None, map(self._resolve_entry, entries)))

    def _resolve_entry(self, found: SnapshotEntry) -> SnapshotEntry | None:
        """Return the entry that belongs in the backup, or None if the key is left out."""
        if found.key.startswith(TXN_RECORD_PREFIX):
            self._outcomes[found.key] = txn_record_of(found.to_record(found.version)).outcome
            return None
        entry = self._resolve_intent(found) if found.content_type == INTENT_TYPE else found
        if 0 < entry.expires_at_ms <= self._snapshot_ms:
            entry = SnapshotEntry(entry.key, entry.version, fences=entry.fences)
        return None if entry.is_empty else entry

    def _resolve_intent(self, entry: SnapshotEntry) -> SnapshotEntry:
        intent = intent_of(entry.to_record(entry.version))
        assert intent is not None
        outcome = self._outcomes.get(intent.attempt.record_key)
        is_committed = outcome is not None and outcome.version_of(intent.attempt, entry.key) == intent.version
        record = intent.after if is_committed and intent.after is not None else intent.before
        return SnapshotEntry.from_record(entry.key, record.with_fences(entry.fences))
