"""The request and result types of transactions. Results shared with plain writes are in cluster/model/requests.py."""

from collections.abc import Callable, Mapping, Sequence
from hashlib import blake2b

from msgspec import Struct

from kvstore.cluster.model.coverage import Coverage
from kvstore.cluster.model.history import Author
from kvstore.cluster.model.intents import TXN_RECORD_PREFIX, TxnApplied, TxnOutcome
from kvstore.cluster.model.operations import AtomicOperation, OperationFailed
from kvstore.cluster.model.policies import HISTORY_NEEDS_SPACE
from kvstore.cluster.model.requests import (
    InvalidFence,
    NodeOverloaded,
    NoDiskSpace,
    OverQuota,
    PolicyViolation,
    ReplicasUnavailable,
    Unknown,
)
from kvstore.storage.keyspace import key_in_partition, partition_of

LOCKING_SHARE = 0.8
"""The fraction of a transaction's timeout that may be spent on locking its keys.

The rest is kept for the commit, so that the request does not end with an unknown outcome.
"""
NO_RECORD_YET = b""
"""The record key of a transaction that may join a group. It gets a record of its own only if it has to run alone."""
RECORD_NEEDS_SPACE = (
    "Disk full: a transaction or an idempotency record needs free space, even for a delete. "
    "Delete the keys outside a transaction and without an Idempotency-Key"
)


class TxnIdempotencyKey(Struct, frozen=True):
    """Identifies a request across retries, so that the request is applied at most once."""

    name: bytes
    """The caller's identity combined with the idempotency key that the caller sent. It is the same in every retry."""
    fingerprint: bytes
    """The fingerprint or the request id. A stored outcome with the same value belongs to this request."""
    is_unique: bool = False
    """True if this idempotency key is never used for a request on other keys.

    The stored result of the request can then live on the same replicas as the request's first key.
    """
    versioned_fingerprint: bytes = b""
    """The fingerprint again, which a replay compares. It is empty if the request has a request id."""
    created_ms: int = 0
    """The time at which the client generated the key, if the key contains it. steps.py says what for."""
    earlier_record_id: bytes | None = None
    """The record id of the request's first attempt, if it is known. That attempt may have had another `name`."""

    @property
    def record_id(self) -> bytes:
        """The hash from which the key of the request's idempotency record is made."""
        return self.earlier_record_id or blake2b(self.name, digest_size=16).hexdigest().encode()

    def record_key(self, first_key: bytes, partitions: int) -> bytes:
        """Return the key of the request's idempotency record. `first_key` is the lowest key in the request."""
        record_key = TXN_RECORD_PREFIX + self.record_id
        return in_partition_of(first_key, record_key, partitions) if self.is_unique else record_key


def in_partition_of(key: bytes, record_key: bytes, partitions: int) -> bytes:
    """Add a suffix to `record_key` that puts it in the partition of `key`, so that both depend on the same replicas."""
    return key_in_partition(record_key, partition_of(key, partitions), partitions)


class Recording(Struct, frozen=True):
    """What a transaction needs to add its changes to the history of its keys."""

    coverage: Mapping[bytes, Coverage]
    """The periods of each written key whose changes are recorded."""
    author: Author | None
    now_ms: Callable[[], int]
    keys_with_leftovers: set[bytes] = set()
    """The transaction adds the keys whose old entries it leaves for the background work to delete."""
    ahead_ms: int = 0
    """How far `now_ms` is ahead of the cluster's time."""


class TransactionRequest(Struct, frozen=True):
    """A list of operations to apply atomically. Operations on the same key are applied in list order.

    A single write without an idempotency key does not lock its key, and takes one consensus round.
    """

    operations: Sequence[tuple[bytes, AtomicOperation]]
    needed: int
    """The number of replicas that must have each key on disk. It is at least a majority."""
    timeout_s: float
    idempotency_key: TxnIdempotencyKey | None = None
    record_keys: list[bytes] = []
    """The internal keys under which the transaction's outcome was stored. They are collected for request tracing."""
    rejection: OperationFailed | None = None
    """The failure to report if the transaction exceeds a size limit, in which case no key may be locked.

    With an idempotency key, this failure is stored as the request's outcome. If an earlier request with the same key
    already has an outcome, that outcome is returned instead.
    """
    stored_sizes: Mapping[bytes, int] = {}
    """The estimated size of every key's current value. If this is empty, all keys are locked at once."""
    history: Recording | None = None
    """How to record the changes, if any written key has history."""
    above: int = 0
    """A ballot that the new versions must exceed. It applies to a transaction with several operations."""
    is_withdrawn: Callable[[], bool] | None = None
    """Is asked just before a transaction with several operations commits. If it returns True, nothing is applied."""

    def read_only_keys(self) -> set[bytes]:
        """Return the keys that the request only compares or reads. A fencing token is stored on its key."""
        keys = {key for key, operation in self.operations if not operation.writes}
        if keys:
            keys -= {key for key, operation in self.operations if operation.writes or operation.fence is not None}
        return keys

    @property
    def deleted_keys(self) -> list[bytes]:
        return [key for key, operation in self.operations if operation.deletes]

    def outcome(self, number: int, versions: dict[bytes, int], result: TxnApplied | OperationFailed) -> TxnOutcome:
        """Return what attempt `number` stores to commit. The result is kept only if a retry could ask for it."""
        if (key := self.idempotency_key) is None:
            return TxnOutcome(number, versions, b"", TxnApplied([]))
        return TxnOutcome(number, versions, key.fingerprint, result, key.versioned_fingerprint)

    def disk_full(self, reason: str, advice: str) -> NoDiskSpace:
        """Return the rejection for a full disk. If the request deletes keys, say why that does not work this time."""
        if self.history is not None and not self.history.coverage.keys().isdisjoint(self.deleted_keys):
            return NoDiskSpace(HISTORY_NEEDS_SPACE + advice, is_for_history=True)
        return NoDiskSpace(RECORD_NEEDS_SPACE + advice if self.deleted_keys else reason)


class PendingTransaction(Struct, frozen=True):
    """A transaction request, the internal key that stores its outcome, and its deadline."""

    request: TransactionRequest
    record_key: bytes
    deadline_s: float
    created_ms: int = 0
    """A Unix time before which no request can have used the record key, or 0 if that is not known."""
    has_waited: bool = False
    """True if the transaction has spent some of its timeout in the coordinator's queue."""

    @property
    def lock_deadline_s(self) -> float:
        """The time by which the transaction must have locked all its keys."""
        return self.deadline_s - (1 - LOCKING_SHARE) * self.request.timeout_s


class TxnCompleted(Struct, frozen=True):
    """Reports a definite result: either all operations were applied, or one failed and none was applied."""

    result: TxnApplied | OperationFailed
    replicas: tuple[str, ...]
    """The names of the replicas that confirmed the result for one of the transaction's keys."""
    is_replay: bool = False
    """True if this is the stored result of an earlier request with the same idempotency key."""


class TxnKeyReused(Struct, frozen=True):
    """Reports that an idempotency key seems to have been used for a different request. This attempt wrote nothing.

    Only the first fingerprint field was compared, in which 0.6.0 and earlier stored an obsolete hash. The request can
    therefore still be a true retry. commands/retries/replays.py decides that.
    """

    stored_outcome: TxnOutcome
    replicas: tuple[str, ...]


TransactionOutcome = (
    TxnCompleted
    | TxnKeyReused
    | InvalidFence
    | ReplicasUnavailable
    | NodeOverloaded
    | NoDiskSpace
    | PolicyViolation
    | OverQuota
    | Unknown
)
