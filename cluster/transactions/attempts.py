"""Runs each attempt that this node coordinates, from its first lock until its transaction record may expire."""

import asyncio
from collections.abc import Sequence, Set
from functools import partial

from kvstore.cluster.coordination.coordinator import Coordinator
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.model.intents import (
    BUSY,
    AllowExpiry,
    ResolveIntent,
    TransactionStep,
    TxnAttempt,
    WriteIntent,
    intent_of,
)
from kvstore.cluster.model.requests import (
    NodeOverloaded,
)
from kvstore.cluster.protocol.messages.replication import ChangeOutcome, ReadBackResult
from kvstore.cluster.transactions import transaction
from kvstore.cluster.transactions.confirmation import IntentChecker
from kvstore.cluster.transactions.group_runner import GroupMember
from kvstore.cluster.transactions.outcomes import (
    PendingTransaction,
    TransactionOutcome,
)
from kvstore.cluster.transactions.priority_lock import PRIORITY_LOCK_KEY, LockStrategy, LockStrategyChooser
from kvstore.cluster.transactions.steps import StepRunner

EXPIRY_BATCH_S = 0.1
"""How long finished transactions are collected, so that the TTLs of their stored outcomes are set in one batch."""


class Attempts:
    def __init__(self, services: NodeServices, coordinator: Coordinator, strategies: LockStrategyChooser) -> None:
        self._services = services
        self._coordinator = coordinator
        self._strategies = strategies
        self._checker = IntentChecker(services)
        self.running: set[int] = set()
        """The ids of the attempts that may still hold keys."""
        self.unanswered = 0
        """The number of attempts that have not returned their outcome yet. Each member of a group counts."""
        self._expiry_steps: list[tuple[bytes, TransactionStep]] = []

    async def run(
        self,
        txn: transaction.Transaction,
        runner: StepRunner,
        pending: PendingTransaction,
        strategy: LockStrategy,
        unlocked_keys: Set[bytes],
        check_locally: transaction.CheckLocally | None,
        member: GroupMember | None,
    ) -> TransactionOutcome:
        """Run one attempt of a transaction with the given lock strategy. Return BUSY if the attempt hit a conflict."""
        request = pending.request
        self.running.add(txn.attempt.number)
        self.unanswered += 1
        try:
            if txn.attempt.has_priority:
                with self._strategies.mark_contested(dict(request.operations).keys() - unlocked_keys):
                    return await self._run_with_priority(txn, pending.lock_deadline_s, unlocked_keys)
            return await txn.run(
                in_order=strategy is LockStrategy.IN_ORDER,
                unlocked_keys=unlocked_keys,
                may_unlock_later=request.needed <= txn.majority,
                check_locally=check_locally,
            )
        finally:
            self.unanswered -= 1
            if txn.late_unlocks:
                runner.begin(txn.late_unlocks, partial(self._on_unlocked, txn, member))
            else:
                self._on_attempt_ended(txn, member)

    def _on_unlocked(
        self, txn: transaction.Transaction, member: GroupMember | None, outcomes: Sequence[ChangeOutcome]
    ) -> None:
        txn.finish(outcomes)
        self._on_attempt_ended(txn, member)

    def _on_attempt_ended(self, txn: transaction.Transaction, member: GroupMember | None) -> None:
        if member is None or member.end():
            self.running.discard(txn.attempt.number)
        if txn.may_expire_record and (member is None or member.group.on_unlocked()):
            self._allow_expiry(txn.attempt)

    async def _run_with_priority(
        self, txn: transaction.Transaction, lock_deadline_s: float, unlocked_keys: Set[bytes]
    ) -> TransactionOutcome:
        """Run a transaction attempt while holding the cluster-wide lock that gives it priority over other transactions.

        The wait for that lock ends at `lock_deadline_s`. The lock is an ordinary locked key, so it is freed in the
        usual way if its coordinator fails.
        """
        runner = self.runner(lock_deadline_s)
        (outcome,) = await runner.propose([(PRIORITY_LOCK_KEY, WriteIntent(txn.attempt, (), waits=True))])
        if isinstance(outcome, NodeOverloaded):
            return outcome
        intent = intent_of(outcome.record) if isinstance(outcome, ReadBackResult) else None
        has_lock = intent is not None and intent.attempt == txn.attempt
        result = await txn.run(in_order=False, unlocked_keys=unlocked_keys) if has_lock else BUSY
        runner.submit_in_background([(PRIORITY_LOCK_KEY, ResolveIntent(txn.attempt))])
        return result

    def runner(self, deadline_s: float, created_ms: int = 0) -> StepRunner:
        return StepRunner(self._services, self._coordinator, self._checker, deadline_s, created_ms)

    def _allow_expiry(self, attempt: TxnAttempt) -> None:
        """Let the stored outcome of a finished transaction expire.

        These updates are collected and written in batches.
        """
        if not self._expiry_steps:
            self._services.tasks.spawn(self._submit_expiry_steps(), "let transaction records expire")
        self._expiry_steps.append((attempt.record_key, AllowExpiry(attempt.number)))

    async def _submit_expiry_steps(self) -> None:
        await asyncio.sleep(EXPIRY_BATCH_S)
        steps, self._expiry_steps = self._expiry_steps, []
        self.runner(0).submit_in_background(steps)
