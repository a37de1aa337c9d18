"""One attempt of a transaction, and what others do for one that was left. No I/O: tests/protocol runs this as it is.

    lock      each key gets an intent, those that are only compared or read, too
    confirm   all intents still stand
    decide    the verdict goes into a register, unless somebody has aborted the attempt there: this is the commit
    unlock    each intent becomes its value, or what was there

The response follows the decision. The unlock may come after it, because a request that meets an intent waits for its
end or looks up the verdict.

Why confirm: plain and weak writes don't ask what is there, so they can go over an intent. Once it is known that all
intents stood at one moment, that is when the transaction happens; what goes over one later comes after it, whichever
way it is decided. All that depends on a value waits for the intent's end (coordination/writing/lines.py).

Nobody waits in a circle: who asks for all keys at once waits for none, and who waits takes them in byte order. The one
exception is an attempt with precedence, for which nobody waits who holds a key (precedence.py).

A request that may be repeated is a transaction whose register is named after it. Of its attempts one gives the verdict.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence

from msgspec.structs import replace

from kvstore.cluster.model.intents import (
    BUSY,
    CommitOrAbort,
    Intent,
    ResolveIntent,
    TransactionStep,
    TxnApplied,
    TxnAttempt,
    TxnOutcome,
    WriteIntent,
    intent_of,
    txn_record_of,
)
from kvstore.cluster.model.operations import (
    AtomicOperation,
    Evaluated,
    InvalidValue,
    OperationFailed,
    OperationResult,
    evaluate,
)
from kvstore.cluster.model.requests import Conflict, NodeOverloaded, ReplicasUnavailable, Unknown
from kvstore.cluster.protocol.messages import ChangeOutcome, ReadBackResult
from kvstore.cluster.transactions.outcomes import TransactionRequest, TxnCompleted, TxnKeyReused
from kvstore.storage.ballot import NONE
from kvstore.storage.record import is_intent

RETURNED_BYTES_MAX = 16 << 20
"""Of the values that one transaction reads: they are kept with its verdict."""
LATE_UNLOCK_BYTES_MAX = 64 << 10
"""Larger intents are unlocked before the response, so that the request's memory budget covers their values."""

Propose = Callable[[Sequence[tuple[bytes, TransactionStep]]], Awaitable[Sequence[ChangeOutcome]]]
"""Proposes all at once. What is not Settled, or a Conflict, may take effect all the same."""
Check = Callable[[Mapping[bytes, ReadBackResult]], Awaitable[bool]]
"""Returns True if every key still holds the record that its lock left, and False if that is not certain."""


class Transaction:
    """One attempt; used once."""

    def __init__(self, request: TransactionRequest, attempt: TxnAttempt, propose: Propose, check: Check) -> None:
        self._request = request
        self.attempt = attempt
        self._propose = propose
        self._check = check
        self._locks: dict[bytes, ReadBackResult] = {}
        """The outcomes of the locks that succeeded."""
        self._deferred_outcome: TxnOutcome | None = None
        self.must_finish = False
        """True if run() has left the unlock to finish()."""
        self._indexes_by_key: dict[bytes, list[int]] = {}
        for index, (key, _) in enumerate(request.operations):
            self._indexes_by_key.setdefault(key, []).append(index)
        self.intents: dict[bytes, Intent | None] = {}
        """Of the keys that may be locked; None where that is not known."""
        self._replicas: tuple[str, ...] = ()
        self.may_expire_record = False
        """Whether it has committed, and none of its intents is left."""

    async def run(
        self, *, in_order: bool, may_unlock_later: bool = False
    ) -> TxnCompleted | TxnKeyReused | Unknown | ReplicasUnavailable | NodeOverloaded:
        """Run the attempt. After Unavailable or Overloaded it is not applied, and another attempt may follow.

        With `may_unlock_later` it can return before its intents are resolved. The caller then has to run finish().
        """
        result = (
            self._request.rejection or await self._lock_all(in_order) or await self.confirm() or self._compute_result()
        )
        is_change = isinstance(result, TxnApplied) and any(
            operation.writes for _, operation in self._request.operations
        )
        if isinstance(result, TxnApplied | OperationFailed) and (
            is_change or self._request.idempotency_key is not None
        ):
            return await self._decide(result, may_unlock_later)
        if isinstance(result, TxnApplied) and may_unlock_later and self._is_small():
            self.must_finish = True
        else:
            await self.unlock(None)
        return TxnCompleted(result, self._replicas) if isinstance(result, TxnApplied | OperationFailed) else result

    async def finish(self) -> None:
        """Resolve the intents after the response was sent."""
        txn_outcome = self._deferred_outcome
        self.may_expire_record = await self.unlock(txn_outcome) and txn_outcome is not None

    def _is_small(self) -> bool:
        records = [outcome.record for outcome in self._locks.values()]
        return sum([len(record.value or b"") for record in records if record is not None]) <= LATE_UNLOCK_BYTES_MAX

    async def _lock_all(self, in_order: bool) -> OperationFailed | ReplicasUnavailable | NodeOverloaded | None:
        keys = sorted(self._indexes_by_key)
        now_ms = self._request.operations[0][1].now_ms
        has_priority = self.attempt.has_priority
        for round_keys in [[key] for key in keys] if in_order else [keys]:
            waits = len(round_keys) == 1 or has_priority
            holds_other_keys = bool(self.intents) or has_priority
            locks = [
                (key, WriteIntent(self.attempt, self._operations_on(key), waits, holds_other_keys, now_ms))
                for key in round_keys
            ]
            obstacles = [
                obstacle
                for obstacle in map(self._on_lock_outcome, round_keys, await self._propose(locks))
                if obstacle is not None
            ]
            if obstacles:
                return min(
                    obstacles,
                    key=lambda obstacle: obstacle.index if isinstance(obstacle, OperationFailed) else float("inf"),
                )
        return None

    def _on_lock_outcome(
        self, key: bytes, outcome: ChangeOutcome
    ) -> OperationFailed | ReplicasUnavailable | NodeOverloaded | None:
        """What stands in the way, if anything. An edit that failed at any moment is reason enough to apply none."""
        if not isinstance(outcome, ReadBackResult | Conflict):
            if not isinstance(outcome, NodeOverloaded):  # to unlock in vain would take a turn at a key that has too few
                self.intents[key] = None
            return outcome if isinstance(outcome, ReplicasUnavailable | NodeOverloaded) else BUSY
        self._replicas = outcome.replicas
        if isinstance(outcome, Conflict):
            return OperationFailed(self._indexes_by_key[key][0], outcome)
        if (intent := intent_of(outcome.record)) is None:
            failed = evaluate(self._operations_on(key), outcome.record, NONE)
            assert isinstance(failed, OperationFailed), "else it would be locked"
            return replace(failed, index=self._indexes_by_key[key][failed.index])
        if intent.attempt != self.attempt:
            return BUSY
        self.intents[key] = intent
        self._locks[key] = outcome
        return None

    async def confirm(self) -> NodeOverloaded | None:
        """Return BUSY unless all intents are still in place.

        If the quick check cannot tell, the keys are locked again, which changes nothing and returns each key's record.
        """
        if len(self.intents) == 1 or await self._check(self._locks):
            return None
        outcomes = await self._propose(
            [(key, WriteIntent(self.attempt, (), holds_other_keys=True)) for key in self.intents]
        )
        found = (
            intent_of(read.record) if isinstance(read, ReadBackResult) else None for read in outcomes
        )  # one copy at a time
        return None if all(read == held for read, held in zip(found, self.intents.values(), strict=True)) else BUSY

    def _compute_result(self) -> TxnApplied | OperationFailed:
        results: dict[int, OperationResult] = {}
        for key, intent in self.intents.items():
            evaluated = intent and evaluate(self._operations_on(key), intent.before, intent.version)
            assert isinstance(evaluated, Evaluated), "else it would not be locked"
            results.update(zip(self._indexes_by_key[key], evaluated.results, strict=True))
        ordered = [results[index] for index in range(len(results))]
        bytes_left = RETURNED_BYTES_MAX
        for index, operation_result in enumerate(ordered):
            if (
                operation_result.returned_value is not None
                and (bytes_left := bytes_left - len(operation_result.returned_value.value or b"")) < 0
            ):
                return OperationFailed(index, InvalidValue("too-large", operation_result.returned_value.version))
        return TxnApplied(ordered)

    async def _decide(
        self, result: TxnApplied | OperationFailed, may_unlock_later: bool
    ) -> TxnCompleted | TxnKeyReused | Unknown | NodeOverloaded:
        idempotency_key = self._request.idempotency_key
        needed = self._request.needed
        versions = {
            key: intent.version for key, intent in self.intents.items() if intent and isinstance(result, TxnApplied)
        }
        proposed = TxnOutcome(self.attempt.number, versions, b"", TxnApplied([]))
        if idempotency_key is not None:
            proposed = TxnOutcome(
                self.attempt.number,
                versions,
                idempotency_key.fingerprint,
                result,
                idempotency_key.versioned_fingerprint,
            )
        version = next(iter(versions.values())) if len(versions) == 1 else None
        (outcome,) = await self._propose([(self.attempt.record_key, CommitOrAbort(self.attempt, proposed))])
        if not isinstance(outcome, ReadBackResult) or is_intent(outcome.record):
            return Unknown(needed, 0, (), version)  # who meets an intent finds out
        txn_outcome = txn_record_of(outcome.record).outcome
        is_ours = txn_outcome is not None and txn_outcome.number == proposed.number
        if is_ours and versions and may_unlock_later and self._is_small():
            self._deferred_outcome = txn_outcome
            self.must_finish = True
            return TxnCompleted(result, self._replicas)
        is_unlocked = await self.unlock(txn_outcome)
        self.may_expire_record = is_ours and is_unlocked and bool(versions)
        if txn_outcome is None:
            return BUSY
        if txn_outcome.fingerprint != proposed.fingerprint:
            return TxnKeyReused(txn_outcome, self._replicas)
        if versions and not is_unlocked and len(self._replicas) < needed:  # more copies than a majority were asked for
            return Unknown(needed, len(self._replicas), self._replicas, version if is_ours else None)
        return TxnCompleted(result if is_ours else txn_outcome.result, self._replicas, is_replay=not is_ours)

    async def unlock(self, txn_outcome: TxnOutcome | None) -> bool:
        """Whether all intents are known to have ended."""
        outcomes = await self._propose([(key, _resolve_step(self.attempt, key, txn_outcome)) for key in self.intents])
        copies = [outcome.replicas for outcome in outcomes if isinstance(outcome, ReadBackResult)]
        if copies and len(copies) == len(outcomes):
            self._replicas = copies[0]
        return len(copies) == len(outcomes)

    def _operations_on(self, key: bytes) -> tuple[AtomicOperation, ...]:
        return tuple(self._request.operations[index][1] for index in self._indexes_by_key[key])


async def resolve(attempt: TxnAttempt, key: bytes, propose: Propose) -> bool:
    """Ends an intent in its coordinator's place, which is safe at any time; whether that is known to be done."""
    (outcome,) = await propose([(attempt.record_key, CommitOrAbort(attempt))])
    if not isinstance(outcome, ReadBackResult) or is_intent(outcome.record):
        return False
    (outcome,) = await propose([(key, _resolve_step(attempt, key, txn_record_of(outcome.record).outcome))])
    return isinstance(outcome, ReadBackResult)


def _resolve_step(attempt: TxnAttempt, key: bytes, txn_outcome: TxnOutcome | None) -> ResolveIntent:
    return ResolveIntent(attempt, NONE if txn_outcome is None else txn_outcome.version_of(attempt, key))
