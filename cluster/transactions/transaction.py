"""The commit protocol for one attempt of a transaction, and the recovery of an attempt that was abandoned.

This module does no I/O itself, so the tests in tests/simulation/protocol run it unchanged. An attempt has four phases:

    lock      Write an intent (a provisional record) to each key that changes. Read the other keys.
    confirm   Check that all intents are still in place, and that the other keys are unchanged.
    decide    Commit by storing the outcome in the transaction record, unless the attempt was aborted there.
    unlock    Replace each intent with the new value, or with the old value.

The response is sent after the decide phase. The unlock may come later, because a request that finds an intent waits
until the intent is resolved, or looks up the transaction's outcome.

The confirm phase is needed because unconditional and weak writes do not read the key, so they can overwrite an intent.
The transaction takes effect at a moment when all its intents are known to have been in place. A write that overwrites
an intent after that moment is ordered after the transaction, whether it commits or aborts. Every request that depends
on the key's value waits for the intent to be resolved (cluster/coordination/writing/intent_waiters.py).

A key that is only compared or read needs no lock, because the confirm phase proves that it had the same value at that
moment, and that no other transaction was about to change it (Tu et al., "Speedy Transactions in Multicore In-Memory
Databases", 2013). If such a key does change, the next attempt locks it too, so that writers cannot starve the attempt.

There are no deadlocks: an attempt that requests several keys at once waits for none of them, and an attempt that waits
takes its keys in byte order. A read waits only while the attempt holds no key. The one exception is the attempt with
the priority lock, and no attempt that holds a key ever waits for that one (priority_lock.py).

An intent contains the key's value, and the keys of one transaction can hold more than fits in memory. Each phase
therefore handles a group of keys at a time, and the coordinator keeps only the version and the results of each key.

A request with an idempotency key is a transaction whose record key is derived from the idempotency key. Only one of all
its attempts, including client retries, can store the outcome. Transactions without one can share their decide phase
(group.py).
"""

from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence, Set
from math import inf
from typing import Protocol

from msgspec import Struct
from msgspec.structs import replace

from kvstore.cluster.model.intents import (
    BUSY,
    CommitOrAbort,
    ResolveIntent,
    TransactionStep,
    TxnApplied,
    TxnAttempt,
    TxnOutcome,
    TxnRecord,
    Unconfirmed,
    WriteIntent,
    intent_of,
    txn_record_of,
)
from kvstore.cluster.model.operations import (
    AtomicOperation,
    InvalidValue,
    OperationFailed,
    OperationResult,
    evaluate,
)
from kvstore.cluster.model.requests import Conflict, NodeOverloaded, ReplicasUnavailable, Unknown
from kvstore.cluster.protocol.messages.replication import ChangeOutcome, ReadBackResult
from kvstore.cluster.runtime.workers import in_batches
from kvstore.cluster.transactions.outcomes import TransactionRequest, TxnCompleted, TxnKeyReused
from kvstore.storage.ballot import NONE
from kvstore.storage.record import Record, is_intent

RETURNED_BYTES_MAX = 16 << 20
"""The limit on the total size of the values that one transaction returns, because they are stored with its outcome."""
GROUP_BYTES_MAX = 8 << 20
"""The total size of the values whose keys are locked or unlocked at once. A node holds several copies of each."""
LATE_UNLOCK_BYTES_MAX = 64 << 10
"""If a transaction's locked keys hold more bytes than this, they are unlocked before the response is sent.

The values then count against the request's memory budget for as long as they are in memory.
"""


class Observe(Struct, frozen=True):
    """Reads a key at the strong level, without locking it."""

    waits: bool
    """True to wait for a transaction that is changing the key. Otherwise the outcome is BUSY in that case."""
    may_be_stale: bool = False
    """True if one replica is enough, because the attempt then locks the key on the condition that it is unchanged."""


Obstacle = ReplicasUnavailable | NodeOverloaded
"""A reason why an attempt could not lock or read a key. Nothing was applied."""
_Definite = TxnApplied | OperationFailed
Propose = Callable[[Sequence[tuple[bytes, TransactionStep | Observe]]], Awaitable[Sequence[ChangeOutcome]]]
"""A function that runs one or more steps of a transaction (read, lock, commit or unlock) concurrently.

A write whose outcome is neither ReadBackResult nor Conflict may still take effect.
"""
Check = Callable[[Mapping[bytes, ReadBackResult]], Awaitable[bool]]
"""A function that returns True if the keys all still hold these records, and False if that is not certain."""
CheckLocally = Callable[[Mapping[bytes, ReadBackResult]], Unconfirmed | None]
"""A function that begins a Check, which the commit then finishes. It returns None if a whole Check is needed."""


class SharedDecision(Protocol):
    """The decide phase of an attempt that is a member of a group (group.py)."""

    async def commit(self, step: CommitOrAbort) -> TxnRecord | None:
        """Do as store_outcome() does. If the group has left this member out, return a record without an outcome."""

    def leave(self) -> None:
        """Tell the group not to wait for this member."""


class Transaction:
    """Runs one attempt of a transaction: locks the keys, confirms the locks, commits, and unlocks the keys.

    Each instance is used only once.
    """

    def __init__(
        self,
        request: TransactionRequest,
        attempt: TxnAttempt,
        propose: Propose,
        check: Check,
        majority: int,
        group: SharedDecision | None = None,
    ) -> None:
        self._request = request
        self._group = group
        self.attempt = attempt
        self._propose = propose
        self._check = check
        self._held: dict[bytes, ReadBackResult] = {}
        """The record of each key that the transaction has locked or read, without the value."""
        self._observed: dict[bytes, tuple[int, bool]] = {}
        """The state of each key that was read without a lock."""
        self.has_outdated_read = False
        """True if the attempt failed because a key changed after it was read."""
        self._locked_bytes = 0
        self._results: dict[int, OperationResult] = {}
        """The results of the operations on the locked keys, by the index of the operation."""
        self._returned_bytes = 0
        self._has_committed = False
        self.late_unlocks: Sequence[tuple[bytes, ResolveIntent]] = ()
        """The steps that run() has left for its caller to propose, so that the response need not wait for them."""
        self._is_change = False
        self._indexes_by_key: dict[bytes, list[int]] = {}
        """For each key, the indexes of its operations in the transaction's list of operations."""
        self._operations_by_key: dict[bytes, list[AtomicOperation]] = {}
        for index, (key, operation) in enumerate(request.operations):
            self._indexes_by_key.setdefault(key, []).append(index)
            self._operations_by_key.setdefault(key, []).append(operation)
            self._is_change = self._is_change or operation.writes
        self.intents: dict[bytes, int | None] = {}
        """The version of the intent (provisional record) with which this transaction attempt has locked each key.

        The value is None if it is unknown whether locking the key succeeded.
        """
        self._replicas: tuple[str, ...] = ()
        self.majority = majority
        """The number of replicas that a lock or a commit reaches. The request may need more."""
        self.may_expire_record = False
        """True once the transaction has committed and unlocked all its keys, so that its stored outcome may expire."""

    async def run(
        self,
        *,
        in_order: bool,
        unlocked_keys: Set[bytes] = frozenset(),
        may_unlock_later: bool = False,
        check_locally: CheckLocally | None = None,
    ) -> TxnCompleted | TxnKeyReused | Unknown | Obstacle:
        """Run one attempt of the transaction, and return its outcome.

        After ReplicasUnavailable or NodeOverloaded nothing was applied, and a retry is safe.

        The `unlocked_keys`, a subset of request.read_only_keys(), are read instead of being locked.

        With `may_unlock_later`, the method can return while keys are still locked. The caller must then propose
        `late_unlocks`, and pass their outcomes to finish().
        """
        obstacle = self._request.rejection or await self._lock_all(in_order, unlocked_keys)
        unconfirmed = None
        if obstacle is None:
            if check_locally is not None and self._is_change and len(self._held) > 1:
                unconfirmed = check_locally(self._held)
            if unconfirmed is None:
                obstacle = await self.confirm()
        if self._request.is_withdrawn is not None and self._request.is_withdrawn():
            obstacle = ReplicasUnavailable(self._request.needed, 0, ())
        result = obstacle or TxnApplied([self._results[index] for index in range(len(self._results))])
        if isinstance(result, _Definite) and (
            (self._is_change and obstacle is None) or self._request.idempotency_key is not None
        ):
            return await self._decide(result, unconfirmed, may_unlock_later)
        if self._group is not None:
            self._group.leave()
        if isinstance(result, TxnApplied) and may_unlock_later and self._is_small():
            self.late_unlocks = _resolve_steps(self.attempt, self.intents, None)
        else:
            await self.unlock(None)
        return TxnCompleted(result, self._replicas) if isinstance(result, _Definite) else result

    def finish(self, outcomes: Sequence[ChangeOutcome]) -> None:
        """Let the record of a commit expire if all the steps in `late_unlocks` have succeeded."""
        self.may_expire_record = self._has_committed and set(map(type, outcomes)) == {ReadBackResult}

    def _is_small(self) -> bool:
        return self._locked_bytes <= LATE_UNLOCK_BYTES_MAX

    def _in_groups(self, keys: Collection[bytes]) -> Iterable[list[bytes]]:
        """Split keys, in order, into groups whose values fit in memory together."""
        sizes = self._request.stored_sizes
        if keys and sum(sizes.values()) < GROUP_BYTES_MAX:
            return [list(keys)]
        return in_batches(keys, sizes.__getitem__, GROUP_BYTES_MAX)

    async def _lock_all(self, in_order: bool, unlocked_keys: Set[bytes]) -> OperationFailed | Obstacle | None:
        """Lock or read every key of the transaction. Return None on success, or else why the attempt must stop."""
        keys = sorted(self._indexes_by_key)
        has_priority = self.attempt.has_priority
        rounds = list(self._in_groups([key for key in keys if key in unlocked_keys] if in_order else keys))
        if in_order:
            rounds += [[key] for key in keys if key not in unlocked_keys]
        for round_keys in rounds:
            locks = set(round_keys) - unlocked_keys
            steps = [
                (key, Observe(has_priority or not (locks or self.intents)))
                if key in unlocked_keys
                else (key, self._lock_step(key, is_alone=len(locks) == 1 and self._group is None))
                for key in round_keys
            ]
            obstacles = [
                obstacle
                for key, outcome in zip(round_keys, await self._propose(steps), strict=True)
                if (obstacle := (self._on_read if key in unlocked_keys else self._on_lock_outcome)(key, outcome))
            ]
            if obstacles:
                return min(obstacles, key=lambda each: each.index if isinstance(each, OperationFailed) else inf)
            if (failure := await self._after_round(is_last=round_keys is rounds[-1])) is not None:
                return failure
        return None

    async def _after_round(self, *, is_last: bool) -> Obstacle | None:
        """Let a subclass lock further keys. Return None on success, or else why the attempt must stop."""
        return None

    def _lock_step(self, key: bytes, *, is_alone: bool) -> WriteIntent:
        """Return the step that locks one key of a round. Without priority, it waits only if it is alone."""
        has_priority = self.attempt.has_priority
        holds_other_keys = has_priority or bool(self.intents)
        now_ms = self._request.operations[0][1].now_ms
        return WriteIntent(self.attempt, self._operations_on(key), has_priority or is_alone, holds_other_keys, now_ms)

    def _on_read(self, key: bytes, outcome: ChangeOutcome) -> OperationFailed | Obstacle | None:
        """Record the outcome of reading one key. Return None if the operations on it succeed, or else the obstacle."""
        if not isinstance(outcome, ReadBackResult):
            return outcome if isinstance(outcome, Obstacle) else BUSY
        record = outcome.record
        self._replicas = self._replicas or outcome.replicas
        self._held[key] = ReadBackResult(record and record.without_value(), outcome.replicas)
        self._observed[key] = _state_of(record)
        return self._evaluate(key, record, NONE)

    def _on_lock_outcome(self, key: bytes, outcome: ChangeOutcome) -> OperationFailed | Obstacle | None:
        """Record the outcome of locking one key. Return None if the key is locked, or else the reason why it is not.

        If an operation on the key fails, such as a comparison, the whole transaction fails, even if the other keys are
        not locked yet.
        """
        if not isinstance(outcome, ReadBackResult):
            return self._on_lock_failure(key, outcome)
        self._replicas = outcome.replicas
        if (intent := intent_of(outcome.record)) is None:
            failed = self._evaluate(key, outcome.record, NONE)
            assert failed is not None, "a key is left unlocked only if one of its operations fails"
            return failed
        if intent.attempt != self.attempt:
            return BUSY
        self.intents[key] = intent.version
        self._hold(key, outcome)
        return self._evaluate(key, intent.before, intent.version)

    def _on_lock_failure(self, key: bytes, outcome: ChangeOutcome) -> OperationFailed | Obstacle:
        if isinstance(outcome, NodeOverloaded):
            return outcome  # The primary has not locked the key, and a needless unlock would only add to its load.
        if isinstance(outcome, Conflict):
            self._replicas = outcome.replicas
            return OperationFailed(self._indexes_by_key[key][0], outcome)
        self.intents[key] = None
        return outcome if isinstance(outcome, ReplicasUnavailable) else BUSY

    def _hold(self, key: bytes, locked: ReadBackResult) -> None:
        """Remember the intent that the confirm phase must find at a key."""
        assert locked.record is not None
        self._held[key] = ReadBackResult(locked.record.without_value(), locked.replicas)
        self._locked_bytes += len(locked.record.value or b"")

    def _evaluate(self, key: bytes, record: Record | None, version: int) -> OperationFailed | None:
        """Compute and keep the results of the operations on a key. Fail if one does, or if they return too much."""
        evaluated = evaluate(self._operations_on(key), record, version)
        if isinstance(evaluated, OperationFailed):
            return replace(evaluated, index=self._indexes_by_key[key][evaluated.index])
        for index, result in zip(self._indexes_by_key[key], evaluated.results, strict=True):
            if result.returned_value is not None:
                self._returned_bytes += len(result.returned_value.value or b"")
                if self._returned_bytes > RETURNED_BYTES_MAX:
                    return OperationFailed(index, InvalidValue("too-large", result.returned_value.version))
            self._results[index] = result
        self._on_evaluated(key, record, evaluated.record)
        return None

    def _on_evaluated(self, key: bytes, before: Record | None, after: Record) -> None:
        """Let a subclass keep the old and the new record of a key."""

    async def confirm(self) -> NodeOverloaded | None:
        """Check that no key has been written since it was locked or read. Return BUSY if one may have been."""
        if len(self._held) == 1 or await self._check(self._held):
            return None
        for keys in self._in_groups(self._held):
            if not await self._are_unchanged(keys):
                return BUSY
        return None

    async def _are_unchanged(self, keys: Sequence[bytes]) -> bool:
        """Read or lock the keys again, which changes nothing, and return True if each is as it was the first time."""
        relock = WriteIntent(self.attempt, (), holds_other_keys=True)
        steps = [(key, Observe(not self.intents) if key in self._observed else relock) for key in keys]
        are_unchanged = True
        for key, outcome in zip(keys, await self._propose(steps), strict=True):
            if key not in self._observed:
                are_unchanged &= self._version_in(outcome) == self.intents[key]
            elif isinstance(outcome, ReadBackResult):
                self.has_outdated_read |= _state_of(outcome.record) != self._observed[key]
            else:
                are_unchanged = False
        return are_unchanged and not self.has_outdated_read

    def _version_in(self, outcome: ChangeOutcome) -> int | None:
        """Return the version of this attempt's intent in the outcome of locking a key, or None if it is not there."""
        intent = intent_of(outcome.record) if isinstance(outcome, ReadBackResult) else None
        return intent.version if intent is not None and intent.attempt == self.attempt else None

    async def _decide(
        self, result: TxnApplied | OperationFailed, unconfirmed: Unconfirmed | None, may_unlock_later: bool
    ) -> TxnCompleted | TxnKeyReused | Unknown | NodeOverloaded:
        """Commit the transaction by storing `result` as its outcome, unless another outcome is already stored.

        Then unlock the keys according to the stored outcome.
        """
        needed = self._request.needed
        versions = {key: version for key, version in self.intents.items() if version and isinstance(result, TxnApplied)}
        proposed = self._request.outcome(self.attempt.number, versions, result)
        version = next(iter(versions.values())) if len(versions) == 1 else None
        commit = CommitOrAbort(self.attempt, proposed)
        if unconfirmed is not None:
            commit = CommitOrAbort(self.attempt, if_confirmed=(unconfirmed, proposed))
        stored = await (store_outcome(commit, self._propose) if self._group is None else self._group.commit(commit))
        if stored is None:
            return Unknown(needed, 0, (), version)  # The next request that finds an intent resolves it.
        txn_outcome = stored.outcome
        is_ours = txn_outcome is not None and txn_outcome.number == proposed.number
        if is_ours and versions and may_unlock_later and self._is_small():
            self._has_committed = True
            self.late_unlocks = _resolve_steps(self.attempt, self.intents, txn_outcome)
            return TxnCompleted(result, self._replicas)
        is_unlocked = await self.unlock(txn_outcome)
        self.may_expire_record = is_ours and is_unlocked and bool(versions)
        if txn_outcome is None:
            return BUSY
        if txn_outcome.fingerprint != proposed.fingerprint:
            return TxnKeyReused(txn_outcome, self._replicas)
        if versions and not is_unlocked and needed > self.majority:
            # Only the unlocks wait for more replicas than a majority. The replicas that took a lock prove no more, even
            # if they are as many as needed: during a membership change they can belong to different replica sets.
            replicas = self._replicas[: self.majority]
            return Unknown(needed, len(replicas), replicas, version if is_ours else None)
        return TxnCompleted(result if is_ours else txn_outcome.result, self._replicas, is_replay=not is_ours)

    async def unlock(self, txn_outcome: TxnOutcome | None) -> bool:
        """Unlock the transaction's keys, with the new values if `txn_outcome` is its commit and otherwise the old ones.

        Return True if all keys were unlocked. After a failure, the remaining groups of keys are left to their
        primaries, which unlock them as they do when a coordinator has failed.
        """
        replicas = None
        for keys in self._in_groups(self.intents):
            steps = _resolve_steps(self.attempt, keys, txn_outcome)
            copies = [found.replicas for found in await self._propose(steps) if isinstance(found, ReadBackResult)]
            if len(copies) < len(keys):
                return False
            replicas = replicas or next(iter(copies), None)
        self._replicas = replicas or self._replicas
        return True

    def _operations_on(self, key: bytes) -> tuple[AtomicOperation, ...]:
        return tuple(self._operations_by_key[key])


async def store_outcome(step: CommitOrAbort, propose: Propose) -> TxnRecord | None:
    """Propose a commit or an abort. Return the transaction record after it, or None if that is unknown."""
    (outcome,) = await propose([(step.attempt.record_key, step)])
    if not isinstance(outcome, ReadBackResult) or is_intent(outcome.record):
        return None
    return txn_record_of(outcome.record)


async def resolve(attempt: TxnAttempt, key: bytes, propose: Propose) -> bool:
    """Unlock `key` on behalf of the coordinator whose transaction locked it. Return True if that certainly succeeded.

    The transaction is aborted unless it has already committed, so this function is safe to call at any time.
    """
    if (stored := await store_outcome(CommitOrAbort(attempt), propose)) is None:
        return False
    (outcome,) = await propose(_resolve_steps(attempt, [key], stored.outcome))
    return isinstance(outcome, ReadBackResult)


def _state_of(record: Record | None) -> tuple[int, bool]:
    """Identify a key's state. Versions only grow, but a value that expires keeps its version."""
    return (NONE, False) if record is None else (record.version, record.value is not None)


def _resolve_steps(
    attempt: TxnAttempt, keys: Iterable[bytes], txn_outcome: TxnOutcome | None
) -> list[tuple[bytes, ResolveIntent]]:
    return [
        (key, ResolveIntent(attempt, txn_outcome.version_of(attempt, key) if txn_outcome else NONE)) for key in keys
    ]
