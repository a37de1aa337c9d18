"""Runs the transactions that this node coordinates: it checks them, groups them, and retries after conflicts."""

import asyncio
from collections.abc import Sequence, Set
from functools import partial

from msgspec.structs import replace

from kvstore.cluster.coordination.coordinator import Coordinator
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.coordination.writing.intent_waiters import IntentWaitQueues
from kvstore.cluster.coordination.writing.primary import KEY_FROM_THE_FUTURE
from kvstore.cluster.coordination.writing.unprepared import UnpreparedPuts
from kvstore.cluster.model.intents import BUSY, TXN_RECORD_PREFIX, TxnApplied, TxnAttempt
from kvstore.cluster.model.operations import AtomicOperation, InvalidValue, OperationFailed, OperationResult
from kvstore.cluster.model.requests import Conflict, NodeOverloaded, NoDiskSpace, ReplicasUnavailable, Unknown, WriteOk
from kvstore.cluster.protocol.messages.replication import ReadBackResult
from kvstore.cluster.transactions import transaction
from kvstore.cluster.transactions.abandoned import AbandonedTransactions
from kvstore.cluster.transactions.attempts import Attempts
from kvstore.cluster.transactions.batch_transaction import Batch, BatchTransaction
from kvstore.cluster.transactions.group_runner import GroupMember, OpenGroups
from kvstore.cluster.transactions.history_transaction import HistoryTransaction
from kvstore.cluster.transactions.outcomes import (
    NO_RECORD_YET,
    RECORD_NEEDS_SPACE,
    PendingTransaction,
    TransactionOutcome,
    TransactionRequest,
    TxnCompleted,
    in_partition_of,
)
from kvstore.cluster.transactions.priority_lock import PRIORITY_LOCK_KEY, LockStrategy, LockStrategyChooser
from kvstore.cluster.transactions.steps import RETRY_DELAY_S, StepRunner
from kvstore.cluster.transactions.write_batcher import WriteBatcher, can_be_batched
from kvstore.storage.ballot import ballot_of
from kvstore.storage.record import is_intent

UNLOCKED_TRIES = 3
"""After this many conflicts, a transaction also locks the keys that it only reads, even if it saw none change."""
CONTENDED_SHARE = 0.125
"""With more queued transactions than this for each running one, keys are likely to be locked by other nodes too."""
BUSY_ATTEMPTS = 8
"""With this many attempts in progress, a coordinator forms larger groups, although their commits come later."""


class TransactionService:
    def __init__(
        self,
        services: NodeServices,
        coordinator: Coordinator,
        intent_waiters: IntentWaitQueues,
        unprepared: UnpreparedPuts,
    ) -> None:
        self._unprepared = unprepared
        self._services = services
        self._context = services.context
        self._coordinator = coordinator
        self._now_s = services.context.clock.monotonic_s
        self._batcher = WriteBatcher(services.tasks, self._run_batch, self._now_s)
        self._groups = OpenGroups(services, self._begin_group)
        self._strategies = LockStrategyChooser()
        self._attempts = Attempts(services, coordinator, self._strategies)
        self.abandoned = AbandonedTransactions(services, self._attempts.runner, self._attempts.running)
        intent_waiters.check_intent = self.abandoned.check_intent

    async def execute(self, request: TransactionRequest) -> TransactionOutcome:
        """Run a transaction and return its outcome. Conflicts are retried within the request's timeout."""
        deadline_s = self._now_s() + request.timeout_s
        if (rejection := await self._check_request(request, deadline_s)) is not None:
            return rejection
        now_ms = self._context.ballots.now_ms()
        request = replace(
            request, operations=[(key, replace(operation, now_ms=now_ms)) for key, operation in request.operations]
        )
        needs_record = request.idempotency_key is not None or request.history
        if not needs_record and len(request.operations) == 1 and request.operations[0][1].writes:
            return await self._run_single_operation(*request.operations[0], request.needed, deadline_s)
        may_share = can_be_batched(request, self._services.topology().majority)
        if may_share and request.idempotency_key is None:
            pending = PendingTransaction(request, NO_RECORD_YET, deadline_s)
        else:
            pending = self._with_record(request, deadline_s)
        outcome = await self._batcher.submit(pending) if may_share else None
        return outcome or await self._run_with_retries(pending)

    async def _check_request(self, request: TransactionRequest, deadline_s: float) -> TransactionOutcome | None:
        """Return the reason to reject a transaction before any key is locked, or None if the transaction may run."""
        if request.idempotency_key is not None and (created_ms := request.idempotency_key.created_ms):
            if self._unprepared.is_in_the_future(created_ms):
                return ReplicasUnavailable(request.needed, 0, (), KEY_FROM_THE_FUTURE)
            self._context.ballots.absorb(ballot_of(created_ms, 0, 0))  # This covers a batch that the request joins.
        if (local_rejection := self._coordinator.check_writable(request.needed, needs_disk_space=True)) is not None:
            is_full = isinstance(local_rejection, NoDiskSpace)
            return (
                request.disk_full(local_rejection.reason, self._services.absent_members_advice())
                if is_full
                else local_rejection
            )
        for index, (key, operation) in enumerate(request.operations):
            if operation.fence is None:
                continue
            may_be_retry = request.idempotency_key is not None or operation.request_id is not None
            rejection = await self._coordinator.check_fence(
                operation.fence, key, deadline_s - self._now_s(), may_be_retry
            )
            if isinstance(rejection, Conflict):
                return TxnCompleted(OperationFailed(index, rejection), rejection.replicas)
            if rejection is not None:
                return rejection
        return None

    async def _run_single_operation(
        self, key: bytes, operation: AtomicOperation, needed: int, deadline_s: float
    ) -> TransactionOutcome:
        outcome = await self._services.propose(
            key, operation, deadline_s, max(needed, self._services.topology().majority)
        )
        if isinstance(outcome, OperationResult):
            return TxnCompleted(TxnApplied([outcome]), outcome.replicas)
        if isinstance(outcome, Conflict | InvalidValue):
            return TxnCompleted(OperationFailed(0, outcome), outcome.replicas)
        assert not isinstance(outcome, WriteOk | ReadBackResult), outcome
        return outcome

    async def _run_batch(self, members: Sequence[PendingTransaction]) -> Sequence[TransactionOutcome | None]:
        """Run several transactions as one, and return their outcomes. Implements write_batcher.RunBatch."""
        if len(members) == 1:
            return [await self._run_with_retries(members[0])]
        batch = Batch(members, self._context.ballots.now_ms())
        first = min(members, key=lambda member: member.deadline_s)
        request = batch.as_request(first.request.timeout_s)
        created_ms = self._context.ballots.latest_ms()  # No idempotency record of a member is younger.
        combined = PendingTransaction(request, NO_RECORD_YET, first.deadline_s, created_ms, has_waited=True)
        outcome = await self._run_with_retries(combined, batch)
        for member in members:
            member.request.record_keys.extend(request.record_keys)
        positions = range(len(members))
        if isinstance(outcome, TxnCompleted):
            results = map(batch.results.get, positions)
            return [None if result is None else TxnCompleted(result, outcome.replicas) for result in results]
        if isinstance(outcome, Unknown):
            return [replace(outcome, version=None) if position in batch.results else None for position in positions]
        if not isinstance(outcome, NodeOverloaded):
            return [None] * len(members)  # The failure may concern the keys of only some members.
        if batch.with_record or self._now_s() >= combined.lock_deadline_s:
            return [None if position in batch.with_record else BUSY for position in positions]
        return [outcome] * len(members)

    async def _run_with_retries(self, pending: PendingTransaction, batch: Batch | None = None) -> TransactionOutcome:
        """Run attempts of a transaction or a batch until one has no conflict or the time for locking runs out."""
        request = pending.request
        conflicts = 0
        unlocked_keys = request.read_only_keys()
        while self._now_s() < pending.lock_deadline_s:
            locked_keys = dict(request.operations).keys() - unlocked_keys
            strategy = self._strategies.choose(locked_keys, conflicts, is_batch=batch is not None)
            if strategy is LockStrategy.WITH_PRIORITY and not self._can_use_priority(request):
                strategy = LockStrategy.IN_ORDER if conflicts else LockStrategy.AT_ONCE
            if (unavailable := self._check_replicas(request, pending.record_key)) is not None:
                return unavailable
            member = None
            if not conflicts and strategy is LockStrategy.AT_ONCE and self._may_join_group(pending, locked_keys):
                member = self._groups.join(pending, is_busy=self._attempts.unanswered >= BUSY_ATTEMPTS)
            if member is not None:
                attempt, runner = member.group.attempt, self._runner_of(pending, is_first=True)
                request.record_keys.append(attempt.record_key)
            else:
                pending = self._with_own_record(pending)
                attempt, runner = self._new_attempt(pending, strategy, is_first=not conflicts)
            txn = self._new_transaction(request, batch, attempt, runner, member)
            check_locally = None if conflicts or member else partial(runner.check_locally, pending.record_key)
            outcome = await self._attempts.run(txn, runner, pending, strategy, unlocked_keys, check_locally, member)
            if txn.late_unlocks:
                # Send the unlocks before the response, or the caller's next transaction could overtake them and fail.
                await asyncio.sleep(0)
            if isinstance(outcome, ReplicasUnavailable) and (conflicts or pending.has_waited):
                is_late = self._now_s() >= pending.lock_deadline_s
                return BUSY if is_late and self._services.are_all_members_up() else outcome
            if outcome != BUSY or (batch is not None and batch.with_record):
                return outcome
            if strategy is not LockStrategy.AT_ONCE:
                await asyncio.sleep(RETRY_DELAY_S * self._context.random.random())
            conflicts += 1
            if txn.has_outdated_read or conflicts >= UNLOCKED_TRIES:
                unlocked_keys = set()
        return BUSY

    def _new_transaction(
        self,
        request: TransactionRequest,
        batch: Batch | None,
        attempt: TxnAttempt,
        runner: StepRunner,
        member: GroupMember | None,
    ) -> transaction.Transaction:
        majority = self._services.topology().majority
        if batch is None:
            kind = HistoryTransaction if request.history else transaction.Transaction
            return kind(request, attempt, runner.propose, runner.check, majority, member)
        return BatchTransaction(batch, request, attempt, runner.propose, runner.check, majority, member)

    def _may_join_group(self, pending: PendingTransaction, locked_keys: Set[bytes]) -> bool:
        """Return True if the first attempt of a transaction or a batch should share its record with others.

        A member does not wait for a locked key, which is the fastest way to get a single contended one. Between distant
        sites, a member would lose its joint confirmation, and could wait for a round trip that only another one needs.
        """
        if pending.record_key or not self._attempts.unanswered or self._context.peer_health.distances.far:
            return False
        if len(locked_keys) > 1:
            return True
        if pending.has_waited or self._batcher.waiting_count > CONTENDED_SHARE * self._attempts.unanswered:
            return False
        state = self._services.replica.peek(min(locked_keys))
        return state is None or not is_intent(state.record)

    def _begin_group(self, first: PendingTransaction) -> tuple[TxnAttempt, StepRunner]:
        pending = self._with_new_record(first.request, first.deadline_s)
        return self._new_attempt(pending, LockStrategy.AT_ONCE, is_first=True)

    def _can_use_priority(self, request: TransactionRequest) -> bool:
        """Return True if the lock that gives one transaction priority is reachable."""
        return self._check_replicas(request, PRIORITY_LOCK_KEY) is None

    def _new_attempt(
        self, pending: PendingTransaction, strategy: LockStrategy, *, is_first: bool
    ) -> tuple[TxnAttempt, StepRunner]:
        """Create an attempt, and make sure that the commit of a transaction's first attempt takes only one round."""
        request, record_key, created_ms = pending.request, pending.record_key, pending.created_ms
        context = self._context
        number = context.random.getrandbits(63) & ~1 | (strategy is LockStrategy.WITH_PRIORITY)
        began_ms = max(context.ballots.latest_ms(), created_ms)
        runner = self._runner_of(pending, is_first=is_first)
        if is_first and (
            request.idempotency_key is not None or any(operation.writes for _, operation in request.operations)
        ):
            runner.prepare_commit(record_key)
        return TxnAttempt(record_key, number, self._services.node_id, began_ms), runner

    def _runner_of(self, pending: PendingTransaction, *, is_first: bool) -> StepRunner:
        runner = self._attempts.runner(pending.deadline_s, pending.created_ms)
        runner.lock_deadline_s = pending.lock_deadline_s
        runner.needed = pending.request.needed
        runner.above = pending.request.above
        runner.trusts_own_replica = is_first
        return runner

    def _with_record(self, request: TransactionRequest, deadline_s: float) -> PendingTransaction:
        """Choose the internal key that stores a transaction's outcome. All retries of the request get the same key."""
        if (idempotency_key := request.idempotency_key) is None:
            return self._with_own_record(PendingTransaction(request, NO_RECORD_YET, deadline_s))
        first_key = min(dict(request.operations))
        record_key = idempotency_key.record_key(first_key, self._services.topology().partitions)
        request.record_keys.append(record_key)
        return PendingTransaction(request, record_key, deadline_s, idempotency_key.created_ms)

    def _with_own_record(self, pending: PendingTransaction) -> PendingTransaction:
        if pending.record_key:
            return pending
        own = self._with_new_record(pending.request, pending.deadline_s)
        pending.request.record_keys.append(own.record_key)
        return replace(own, has_waited=pending.has_waited)

    def _with_new_record(self, request: TransactionRequest, deadline_s: float) -> PendingTransaction:
        first_key = min(dict(request.operations))
        name = TXN_RECORD_PREFIX + self._context.random.randbytes(16).hex().encode()
        record_key = in_partition_of(first_key, name, self._services.topology().partitions)
        return PendingTransaction(request, record_key, deadline_s, self._context.ballots.latest_ms())

    def _check_replicas(
        self, request: TransactionRequest, record_key: bytes
    ) -> ReplicasUnavailable | NoDiskSpace | None:
        """Return a failure if any key of a transaction, or the key for its outcome, has too few writable replicas.

        Otherwise return None. This check runs before locking, because a transaction that can neither commit nor abort
        would block its keys for all clients.
        """
        topology = self._services.topology()
        writable = self._context.peer_health.writable
        if len(writable(members := tuple(topology.by_node_id))) == len(members):
            return None
        record = [(record_key, topology.majority)] if record_key else []  # A new one has the replicas of a key.
        for key, needed in [*record, *((key, request.needed) for key, _ in request.operations)]:
            alive = writable(node_ids := topology.replicas_of(key))
            if (reachable := topology.votes_of(key)(alive)) < min(needed, topology.n):
                if request.deleted_keys and alive != writable(node_ids, needs_space=False):
                    return request.disk_full(RECORD_NEEDS_SPACE, self._services.absent_members_advice())
                return ReplicasUnavailable(needed, reachable, topology.names(alive))
        return None
