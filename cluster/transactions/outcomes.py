"""What the layer above asks of transactions, and is told; beside what requests.py has for every write."""

from __future__ import annotations

from collections.abc import Sequence
from hashlib import blake2b

from msgspec import Struct

from kvstore.cluster.model.intents import TXN_RECORD_PREFIX, TxnApplied, TxnOutcome
from kvstore.cluster.model.operations import AtomicOperation, OperationFailed, SetAction
from kvstore.cluster.model.requests import InvalidFence, NodeOverloaded, NoDiskSpace, ReplicasUnavailable, Unknown
from kvstore.storage.keyspace import key_in_partition, partition_of


class TxnIdempotencyKey(Struct, frozen=True):
    """What makes a request one that may be repeated."""

    name: bytes
    """The same each time: who asks, and the key that he gave it."""
    fingerprint: bytes
    """The legacy fingerprint of the request, which older releases compare."""
    is_unique: bool = False
    """Whether nobody gives that name to a request for other keys. Then its own replicas can remember it."""
    versioned_fingerprint: bytes = b""

    def record_key(self, first_key: bytes, partitions: int) -> bytes:
        """Return the key of its idempotency record. first_key is the lowest key of the request."""
        record_key = TXN_RECORD_PREFIX + blake2b(self.name, digest_size=16).hexdigest().encode()
        return in_partition_of(first_key, record_key, partitions) if self.is_unique else record_key


def in_partition_of(key: bytes, record_key: bytes, partitions: int) -> bytes:
    """Add a suffix to the register's name so that it has the same primary as the key, and both fail together."""
    return key_in_partition(record_key, partition_of(key, partitions), partitions)


class TransactionRequest(Struct, frozen=True):
    """Edits, all or none; those of one key in their order. One that is alone, and not `once`, takes one round."""

    operations: Sequence[tuple[bytes, AtomicOperation]]
    needed: int
    """Replicas that must have each key on disk: a majority at least."""
    timeout_s: float
    idempotency_key: TxnIdempotencyKey | None = None
    record_keys: list[bytes] = []
    """Where its attempts are decided; filled while it is carried out, for who asks where its time went."""
    rejection: OperationFailed | None = None
    """Set if the transaction exceeds a size limit, so that no key may be locked. With `once` the refusal is recorded as
    the verdict, unless an earlier request with the same idempotency key has one. Then that verdict is returned."""

    @property
    def only_deletes(self) -> bool:
        """Whether it is one that a plain deletion could do as well."""
        return [operation.action for _, operation in self.operations] == [SetAction(None)]


class TxnCompleted(Struct, frozen=True):
    """All edits are applied, or one does not apply and none is."""

    result: TxnApplied | OperationFailed
    replicas: tuple[str, ...]
    """That stand behind it; of one of the keys."""
    is_replay: bool = False
    """Whether that is what became of an earlier request of the same name."""


class TxnKeyReused(Struct, frozen=True):
    """The record under that name has another legacy fingerprint, and this attempt wrote nothing.

    It can still be the same request, first sent to a node with other settings. The layer above decides that.
    """

    stored_outcome: TxnOutcome
    replicas: tuple[str, ...]


class NotYetSupported(Struct, frozen=True):
    """These members run a program that knows neither edits nor intents; not applied."""

    members: tuple[str, ...]


TransactionOutcome = (
    TxnCompleted
    | TxnKeyReused
    | NotYetSupported
    | InvalidFence
    | ReplicasUnavailable
    | NodeOverloaded
    | NoDiskSpace
    | Unknown
)
