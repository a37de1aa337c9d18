"""Intents and decisions: the changes that a transaction is made of (transactions/transaction.py has their order). Pure.

After Peng and Dabek, "Large-scale Incremental Processing Using Distributed Transactions and Notifications" (2010).

An *intent* stands in the place of a key's value, under the same origin: it says what was there, what will be if its
attempt commits, and in which register that is decided. To replicas it is a value like any other, so it is repaired and
moved like one. Each of these changes may be proposed twice, and however late.
"""

from __future__ import annotations

from msgspec import Raw, Struct, msgpack
from msgspec.structs import replace

from kvstore.cluster.model.operations import (
    AtomicOperation,
    Evaluated,
    OperationFailed,
    OperationResult,
    evaluate,
    with_lineage,
)
from kvstore.cluster.model.requests import NodeOverloaded
from kvstore.storage.ballot import NONE, unix_ms_of
from kvstore.storage.record import INTENT_TYPE, Record, is_intent

COMMIT_MS_MAX = 180_000
"""An attempt that is older can't commit: that it was aborted may be forgotten by then. Longer than any timeout."""
ABORT_RETENTION_MS = COMMIT_MS_MAX + 120_000
"""The rest is for ballots that were promised a minute before their use, and for clocks that differ."""
OUTCOME_RETENTION_MS = 600_000 + 70_000
"""Ten minutes from the answer, however long that took."""
TXN_RECORD_PREFIX = b"\0decision/"
"""What the keys of their registers begin with."""
TXN_RECORD_TYPE = "application/x-kvstore-decision"
BUSY = NodeOverloaded(0.05)
"""Another holds the key, or has come between: worth a new attempt at once."""


class TxnAttempt(Struct, frozen=True, array_like=True):
    """One try of a transaction."""

    record_key: bytes
    """The key at which it is decided: the same for all attempts of a request, and of its repetitions."""
    number: int
    """Drawn by chance, but for its last bit."""
    node_id: int
    """Of its coordinator."""
    began_ms: int
    """By that one's ballots."""

    @property
    def has_priority(self) -> bool:
        """Whether it waits for all of its keys at once (transactions/precedence.py). Only speed rests on it."""
        return bool(self.number & 1)


class Intent(Struct, frozen=True, array_like=True):
    """The value of a key that is locked."""

    attempt: TxnAttempt
    version: int
    """The ballot that first bore it, and the version of `after`. A lock that comes again, late, has another."""
    before: Record
    after: Record | None
    """None where the key is only read."""


class _RecordOutline(Struct, array_like=True, gc=False):
    """The first fields of a Record, with the value left encoded."""

    ballot: int
    version: int
    weak: bool
    value: Raw


class _IntentOutline(Struct, array_like=True, gc=False):
    """The first fields of an Intent."""

    attempt: Raw
    version: int
    before: _RecordOutline


class TxnApplied(Struct, frozen=True, array_like=True, tag=1):
    """All edits are."""

    results: list[OperationResult]


class TxnOutcome(Struct, frozen=True, array_like=True):
    """How a request has ended."""

    number: int
    """Of the attempt that ended it."""
    versions: dict[bytes, int]
    """Of the intents that are committed, by key."""
    fingerprint: bytes
    result: TxnApplied | OperationFailed
    """The request's legacy fingerprint and its result, for retries."""
    versioned_fingerprint: bytes = b""
    """Empty if an older release wrote or rewrote this verdict. Older releases ignore the field."""

    def version_of(self, attempt: TxnAttempt, key: bytes) -> int:
        """Which intent of that attempt is committed at the key; NONE for none."""
        return self.versions.get(key, NONE) if attempt.number == self.number else NONE


class TxnRecord(Struct, frozen=True, array_like=True):
    """The value of a register."""

    outcome: TxnOutcome | None = None
    aborted: tuple[int, ...] = ()
    """The numbers of attempts that must not give the verdict."""
    kept_until_ms: int = 0
    has_open_intents: bool = False
    """Whether an intent that it commits may still stand. So long it does not expire."""

    def record(self, ballot: int) -> Record:
        """As it is proposed."""
        return Record(
            ballot, ballot, False, _encode(self), TXN_RECORD_TYPE, 0 if self.has_open_intents else self.kept_until_ms
        )


class WriteIntent(Struct, frozen=True, array_like=True, tag=5):
    """Put an intent in the value's place, if there is none and all of the edits apply."""

    attempt: TxnAttempt
    operations: tuple[AtomicOperation, ...]
    waits: bool = False
    """For the end of another's intent."""
    holds_other_keys: bool = False
    """Then it goes before those that keep nobody waiting."""
    now_ms: int = 0

    def apply(self, base: Record | None, ballot: int) -> Record | None:
        """base: where the key is absent a tombstone, as old as the floor."""
        assert base is not None
        if is_intent(base) or not isinstance(evaluated := evaluate(self.operations, base, ballot), Evaluated):
            return None
        after = (
            with_lineage(evaluated.record, base, self.operations)
            if any(operation.writes for operation in self.operations)
            else None
        )
        intent = _encode(Intent(self.attempt, ballot, replace(base, requests=None), after))
        return Record(ballot, base.version, False, intent, INTENT_TYPE, 0, evaluated.record.fences)


class ResolveIntent(Struct, frozen=True, array_like=True, tag=6):
    """End this attempt's intent: with its value if it is the one that was committed, else with what was there."""

    attempt: TxnAttempt
    committed: int = NONE
    """See Verdict.version_of."""
    now_ms = 0

    def apply(self, base: Record | None, ballot: int) -> Record | None:
        """None where it has ended already."""
        if base is None or (intent := intent_of(base)) is None or intent.attempt != self.attempt:
            return None
        record = intent.after if intent.after is not None and self.commits(intent) else intent.before
        return record.with_ballot(ballot, weak=False).with_fences(base.fences)

    def commits(self, intent: Intent) -> bool:
        """Whether that is the very intent that the verdict names."""
        return intent.version == self.committed


class CommitOrAbort(Struct, frozen=True, array_like=True, tag=7):
    """Give this verdict, unless there is one or the attempt is aborted. Without one: abort it, unless it gave one."""

    attempt: TxnAttempt
    outcome: TxnOutcome | None = None
    now_ms = 0

    def apply(self, base: Record | None, ballot: int) -> Record | None:
        """An attempt that has lost is remembered for as long as it could win where all is forgotten."""
        if is_intent(base):  # a group's
            return None
        current = txn_record_of(base)
        number = self.attempt.number
        began_ms = self.attempt.began_ms
        until_ms = max(current.kept_until_ms, began_ms + ABORT_RETENTION_MS)
        if current.outcome is not None or number in current.aborted:
            updated = TxnRecord(current.outcome, current.aborted, until_ms, current.has_open_intents)
        elif self.outcome is None or self.is_too_late(ballot):
            updated = TxnRecord(None, (*current.aborted, number), until_ms)
        else:
            updated = TxnRecord(
                self.outcome, (), max(until_ms, began_ms + OUTCOME_RETENTION_MS), bool(self.outcome.versions)
            )
        return None if updated == current else updated.record(ballot)

    def is_too_late(self, ballot: int) -> bool:
        """By the ballot, which is above all that the register has forgotten, however long its proposer was paused."""
        return unix_ms_of(ballot) > self.attempt.began_ms + COMMIT_MS_MAX


class AllowExpiry(Struct, frozen=True, array_like=True, tag=8):
    """No intent is left that the verdict of the attempt with this number commits: it may expire."""

    number: int
    now_ms = 0

    def apply(self, base: Record | None, ballot: int) -> Record | None:
        """None where that is known."""
        current = txn_record_of(base)
        if not current.has_open_intents or current.outcome is None or current.outcome.number != self.number:
            return None
        return TxnRecord(current.outcome, (), current.kept_until_ms).record(ballot)


TransactionStep = WriteIntent | ResolveIntent | CommitOrAbort | AllowExpiry
_encode = msgpack.Encoder().encode
_decode_intent = msgpack.Decoder(Intent).decode
_decode_txn_record = msgpack.Decoder(TxnRecord).decode
_decode_outline = msgpack.Decoder(_IntentOutline).decode
_NIL = Raw(_encode(None))


def blocks_other_writes(change: object) -> bool:
    """Whether it is a step of who holds keys. To refuse it for overload would make that worse."""
    return (
        change.holds_other_keys
        if isinstance(change, WriteIntent)
        else isinstance(change, ResolveIntent | CommitOrAbort)
    )


def intent_of(record: Record | None) -> Intent | None:
    """Of a record that has come with its value."""
    return _decode_intent(record.value or b"") if record is not None and is_intent(record) else None


def locks_absent_key(record: Record) -> bool:
    """Return True if the key had no value before this intent. This is cheaper than decoding the whole intent."""
    return _decode_outline(record.value or b"").before.value == _NIL


def txn_record_of(record: Record | None) -> TxnRecord:
    """Of a register's record."""
    return _decode_txn_record(record.value) if record and record.value and not is_intent(record) else TxnRecord()


def visible_record(record: Record | None) -> Record | None:
    """What is shown to who does not wait for a transaction: in the place of an intent, what was there before."""
    intent = intent_of(record)
    return record if intent is None else intent.before
