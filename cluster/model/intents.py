"""Intents, transaction records, and the four single-key changes that a transaction is built from.

The design follows Percolator (Peng and Dabek, "Large-scale Incremental Processing Using Distributed Transactions and
Notifications", 2010). The cluster.transactions package runs the changes in order.

A transaction locks a key by replacing its value with an *intent*, which keeps the version of the value. The intent
holds the old value, the new value, and the key of the *transaction record*, which stores whether the transaction
committed. Replicas treat an intent like any other value, so repair and rebalancing need no special case. Every change
in this module is safe to propose twice, and after any delay.
"""

from collections.abc import Callable

from msgspec import Raw, Struct, msgpack
from msgspec.structs import replace

from kvstore.cluster.model.operations import (
    AtomicOperation,
    Evaluated,
    OperationFailed,
    OperationResult,
    evaluate,
    with_ancestry,
)
from kvstore.cluster.model.requests import NodeOverloaded
from kvstore.storage.ballot import NONE, unix_ms_of
from kvstore.storage.record import INTENT_TYPE, Record, is_intent

COMMIT_MS_MAX = 180_000
"""A transaction attempt that is older than this cannot commit, because the record of its abort may have expired. The
limit is longer than any request timeout.
"""
ABORT_RETENTION_MS = COMMIT_MS_MAX + 120_000
"""How long the cluster remembers that a transaction attempt was aborted. This is two minutes longer than the attempt
could commit, to allow for clock skew and for Paxos ballots that were promised a minute before their use.
"""
OUTCOME_RETENTION_MS = 600_000 + 70_000
"""How long a transaction's outcome is stored for retries: ten minutes after the response, plus a margin for the slowest
possible request.
"""
TXN_RECORD_PREFIX = b"\0decision/"
"""The prefix of the internal keys that store whether each transaction committed or aborted."""
TXN_RECORD_TYPE = "application/x-kvstore-decision"
BUSY = NodeOverloaded(0.05)
"""The outcome when another transaction holds the key or another write interfered. The caller can retry almost at once.
"""


class TxnAttempt(Struct, frozen=True, array_like=True):
    record_key: bytes
    """The internal key that stores the transaction's outcome. All attempts and retries of one request share this key.
    """
    number: int
    """A random id for this attempt of the transaction. The lowest bit is set if the attempt has priority over others.
    """
    node_id: int
    """The id of the node that coordinates this attempt of the transaction."""
    began_ms: int
    """When the transaction attempt started, in Unix milliseconds by the coordinating node's clock for Paxos ballots."""

    @property
    def has_priority(self) -> bool:
        """Return True if this transaction attempt has priority over others that compete for the same keys.

        Such an attempt waits for all its keys at once. Priority affects only speed, never correctness.
        """
        return bool(self.number & 1)


class Intent(Struct, frozen=True, array_like=True):
    """The value that a key has while a transaction attempt holds it locked."""

    attempt: TxnAttempt
    version: int
    """The version that the key's new value gets if the transaction commits.

    The version is the Paxos ballot under which the key was locked. So a delayed duplicate of the locking request
    produces a different version.
    """
    before: Record
    """The key's record before the transaction."""
    after: Record | None
    """The key's record if the transaction commits, or None if the transaction only reads the key."""


class _RecordOutline(Struct, array_like=True, gc=False):
    """The first fields of a Record, with the value left encoded."""

    ballot: int
    version: int
    weak: bool
    value: Raw


class _IntentOutline(Struct, array_like=True, gc=False):
    """The first fields of an Intent (a transaction's lock on a key), for decoding without the stored values."""

    attempt: TxnAttempt
    version: int
    before: _RecordOutline


class TxnApplied(Struct, frozen=True, array_like=True, tag=1):
    """Reports that all operations of a transaction were applied, with the result of each."""

    results: list[OperationResult]


class TxnOutcome(Struct, frozen=True, array_like=True):
    """The final result of a transaction, as stored in its transaction record."""

    number: int
    """The id of the attempt that decided the transaction."""
    versions: dict[bytes, int]
    """For each key, the version of the write that the transaction committed."""
    fingerprint: bytes
    """A copy of `versioned_fingerprint`, a request id, or an obsolete hash (see api/idempotency/fingerprints.py)."""
    result: TxnApplied | OperationFailed
    """The result that is replayed when the request is retried."""
    versioned_fingerprint: bytes = b""
    """The fingerprint that detects a reused idempotency key. It is empty for a request id and in a record of 0.1.0."""

    def version_of(self, attempt: TxnAttempt, key: bytes) -> int:
        """Return the version that this attempt of the transaction committed at `key`, or NONE if it committed none."""
        return self.versions.get(key, NONE) if attempt.number == self.number else NONE


class TxnRecord(Struct, frozen=True, array_like=True):
    """The transaction record: stores the outcome of a transaction, or the list of its attempts that were aborted."""

    outcome: TxnOutcome | None = None
    aborted: tuple[int, ...] = ()
    """The ids of the transaction's attempts that were aborted and must never commit."""
    kept_until_ms: int = 0
    has_open_intents: bool = False
    """True while the committed transaction may still have keys locked. Its stored outcome does not expire until then.
    """

    def record(self, ballot: int) -> Record:
        """Encode the transaction record as the Record to propose under `ballot`."""
        return Record(
            ballot, ballot, False, _encode(self), TXN_RECORD_TYPE, 0 if self.has_open_intents else self.kept_until_ms
        )


class WriteIntent(Struct, frozen=True, array_like=True, tag=5):
    """Locks a key for a transaction, if the key is not locked yet and all the transaction's operations on it succeed.

    The lock is an Intent, which is stored in place of the value and holds both the old and the new value.
    """

    attempt: TxnAttempt
    operations: tuple[AtomicOperation, ...]
    waits: bool = False
    """True to wait until another transaction unlocks the key, instead of failing at once."""
    holds_other_keys: bool = False
    """True if the transaction has already locked other keys. It may be blocking others, so it is served first."""
    now_ms: int = 0
    after: Record | None = None
    """If set, the step locks nothing, and adds this new record to the attempt's intent that has the same version."""
    request_id = None

    def apply(self, base: Record | None, ballot: int) -> Record | None:
        """Return the record that locks the key for the transaction, or None if the key is locked or an operation fails.

        `base` must not be None. For an absent key, pass a tombstone with the version up to which tombstones were
        purged.
        """
        assert base is not None
        if self.after is not None:
            held = intent_of(base)
            if held is None or held.after is not None or not self.completes(held):
                return None
            return replace(base, ballot=ballot, value=_encode(replace(held, after=self.after)))
        if is_intent(base) or not isinstance(evaluated := evaluate(self.operations, base, ballot), Evaluated):
            return None
        after = (
            with_ancestry(evaluated.record, base, self.operations)
            if any(operation.writes for operation in self.operations)
            else None
        )
        intent = _encode(Intent(self.attempt, ballot, replace(base, requests=None), after))
        return Record(ballot, base.version, False, intent, INTENT_TYPE, 0, evaluated.record.fences)

    def completes(self, intent: Intent) -> bool:
        """Return True if `after` was computed from exactly this intent, and not from a delayed duplicate of it."""
        return self.after is not None and (intent.attempt, intent.version) == (self.attempt, self.after.version)


class ResolveIntent(Struct, frozen=True, array_like=True, tag=6):
    """Unlocks a key that a transaction locked, leaving the new value after a commit and the old one after an abort."""

    attempt: TxnAttempt
    committed: int = NONE
    """The version that the transaction committed for this key (TxnOutcome.version_of), or NONE to roll back."""
    now_ms = 0
    request_id = None

    def apply(self, base: Record | None, ballot: int) -> Record | None:
        """Return the key's record after it is unlocked, or None if this transaction attempt has not locked the key."""
        if base is None or (intent := intent_of(base)) is None or intent.attempt != self.attempt:
            return None
        record = intent.after if intent.after is not None and self.commits(intent) else intent.before
        return record.with_ballot(ballot, weak=False).with_fences(base.fences)

    def commits(self, intent: Intent) -> bool:
        """Return True if the transaction committed exactly this pending write, and not a delayed duplicate of it."""
        return intent.version == self.committed


class Unconfirmed(Struct, frozen=True, array_like=True):
    """Says that only the coordinator's own replica has confirmed that the keys of a transaction are unchanged."""

    ballots: dict[bytes, int]
    """The ballot of the record that each key must still hold."""
    epoch: int


class CommitOrAbort(Struct, frozen=True, array_like=True, tag=7):
    """Commits or aborts a transaction attempt by updating its transaction record.

    With an `outcome`, the change stores it, unless the record already has an outcome or the attempt was aborted.
    Without an `outcome`, the change aborts the attempt, unless the record already has an outcome.
    """

    attempt: TxnAttempt
    outcome: TxnOutcome | None = None
    if_confirmed: tuple[Unconfirmed, TxnOutcome] | None = None
    """An outcome that a primary stores instead of the abort, if its own replica completes the confirmation."""
    now_ms = 0
    request_id = None

    def confirmed_by(self, completes: Callable[[int, Unconfirmed], bool]) -> CommitOrAbort:
        """Return the commit in `if_confirmed` if `completes(coordinator id, unconfirmed)` is true, or else `self`."""
        if self.if_confirmed is None or not completes(self.attempt.node_id, self.if_confirmed[0]):
            return self
        return CommitOrAbort(self.attempt, self.if_confirmed[1])

    def apply(self, base: Record | None, ballot: int) -> Record | None:
        """Return the updated transaction record, or None if nothing changes.

        If the attempt does not commit, the record is kept until the attempt is too old to commit. If the record expired
        sooner, a delayed commit of the attempt could still succeed.
        """
        if is_intent(base):  # A batch of transactions has locked this transaction record.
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
        """Return True if the transaction attempt is too old to commit.

        The age is measured by the timestamp of the Paxos ballot and not by a clock. That is safe even if the proposer
        was paused for a long time, because the ballot must be above every expired transaction record at this key.
        """
        return unix_ms_of(ballot) > self.attempt.began_ms + COMMIT_MS_MAX


class AllowExpiry(Struct, frozen=True, array_like=True, tag=8):
    """Lets the stored outcome of a committed transaction expire, after all its keys have been unlocked."""

    number: int
    now_ms = 0
    request_id = None

    def apply(self, base: Record | None, ballot: int) -> Record | None:
        """Return the transaction record with an expiry time, or None if it has one or belongs to another attempt."""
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
    """Return True if the write belongs to a transaction that holds keys locked.

    Admission control never rejects such a write, because the keys would stay locked and make the overload worse.
    """
    return (
        change.holds_other_keys
        if isinstance(change, WriteIntent)
        else isinstance(change, (ResolveIntent, CommitOrAbort))
    )


def intent_of(record: Record | None) -> Intent | None:
    """Decode the transaction lock (intent) that `record` holds, or return None. The record must include its value."""
    return _decode_intent(record.value or b"") if record is not None and is_intent(record) else None


def locks_absent_key(record: Record) -> bool:
    """Return True if the key had no value before a transaction locked it. Only the start of the record is decoded."""
    return _decode_outline(record.value or b"").before.value == _NIL


def attempt_number_of(intent: Record) -> int:
    return _decode_outline(intent.value or b"").attempt.number


def without_values(intent: Record) -> Record:
    """Return a copy of an intent that shows only its attempt and its version. The copy must never be stored."""
    outline = _decode_outline(intent.value or b"")
    before = Record(outline.before.ballot, outline.before.version, outline.before.weak, None)
    return replace(intent, value=_encode(Intent(outline.attempt, outline.version, before, None)))


def txn_record_of(record: Record | None) -> TxnRecord:
    """Decode a transaction's stored state from `record`. Return an empty TxnRecord if the key is absent or locked."""
    return _decode_txn_record(record.value) if record and record.value and not is_intent(record) else TxnRecord()


def ignoring_read_lock(record: Record | None) -> Record | None:
    """Return the record under an intent that only reads its key, with the intent's ballot. Return others unchanged."""
    intent = intent_of(record)
    if record is None or intent is None or intent.after is not None:
        return record
    return intent.before.with_ballot(record.ballot, weak=False)


def visible_record(record: Record | None) -> Record | None:
    """Return the key's old record if a transaction has locked the key, and otherwise `record` itself."""
    intent = intent_of(record)
    return record if intent is None else intent.before
