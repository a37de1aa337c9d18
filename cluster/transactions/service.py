"""Runs the transactions that this node coordinates, and finishes those that other coordinators have abandoned."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from typing import assert_never

from msgspec.structs import replace

from kvstore.cluster.coordination.coordinator import Coordinator
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.coordination.writing.intent_waiters import IntentWaitQueue, IntentWaitQueues
from kvstore.cluster.link.transport import send_request
from kvstore.cluster.model.changes import READ_BACK
from kvstore.cluster.model.intents import (
    BUSY,
    TXN_RECORD_PREFIX,
    AllowExpiry,
    CommitOrAbort,
    ResolveIntent,
    TransactionStep,
    TxnApplied,
    TxnAttempt,
    WriteIntent,
    intent_of,
    txn_record_of,
)
from kvstore.cluster.model.operations import AtomicOperation, InvalidValue, OperationFailed, OperationResult
from kvstore.cluster.model.requests import (
    Conflict,
    InvalidFence,
    NodeOverloaded,
    NoDiskSpace,
    ReplicasUnavailable,
    Unknown,
    WriteOk,
)
from kvstore.cluster.protocol.messages.replication import (
    Change,
    ChangeOutcome,
    IsTxnRunning,
    ReadBackResult,
    Respond,
    Scan,
    ScanReply,
    TxnRunningReply,
)
from kvstore.cluster.protocol.versions import OUTCOME_LOOKUP_PROTOCOL, PRIORITY_LOCK_PROTOCOL, TRANSACTION_PROTOCOL
from kvstore.cluster.runtime.byte_pool import BytePool
from kvstore.cluster.runtime.tasks import poll_until, set_result_once
from kvstore.cluster.transactions import transaction
from kvstore.cluster.transactions.confirmation import IntentChecker
from kvstore.cluster.transactions.outcomes import (
    NotYetSupported,
    TransactionOutcome,
    TransactionRequest,
    TxnCompleted,
    TxnKeyReused,
    in_partition_of,
)
from kvstore.cluster.transactions.priority_lock import PRIORITY_LOCK_KEY, LockStrategy, LockStrategyChooser
from kvstore.cluster.transactions.write_batcher import (
    BatchTransaction,
    IdempotentWriteBatcher,
    PendingTransaction,
    can_be_batched,
)
from kvstore.storage.record import is_intent

LOCKING_SHARE = 0.8
"""The fraction of a transaction's timeout that may be spent on locking its keys.

The rest is kept for the commit, so that the request does not end with an unknown outcome.
"""
COORDINATOR_TIMEOUT_S = 0.5
"""A transaction that blocks a request is aborted unless its coordinator confirms within this time that it is running.
"""
HELD_S_MAX = 5.0
"""A transaction is aborted once it has kept other requests waiting for a key for this long."""
RESOLVE_TIMEOUT_S = 2.0
"""The timeout for a transaction's background cleanup, such as unlocking a key or letting its stored outcome expire."""
SMALL_INTENT_BYTES = 16 << 10
"""An abandoned intent of at most this size is resolved at once, without waiting behind large ones."""
RETRY_DELAY_S = 0.02
"""The delay before a transaction's commit is retried, and the longest random delay before a retry after a conflict."""
PROTOCOL_WAIT_S = 0.5
"""How long a request waits for live members to report their protocol versions, for example just after startup."""
EXPIRY_BATCH_S = 0.1
"""How long finished transactions are collected, so that the TTLs of their stored outcomes are set in one batch."""
SWEEP_EVERY_S = 600.0
"""How often a node scans its transaction records for committed transactions that were never finished."""
SWEEP_ROWS = 500
"""The number of transaction records that the scan for unfinished transactions reads in one page."""


class TransactionService:
    """Coordinates the transactions sent to this node, and unlocks the keys that failed coordinators left locked."""

    def __init__(self, services: NodeServices, coordinator: Coordinator, intent_waiters: IntentWaitQueues) -> None:
        self._services = services
        self._context = services.context
        self._coordinator = coordinator
        self._now_s = services.context.clock.monotonic_s
        self._running: set[int] = set()
        """The ids of the transaction attempts that this node is currently coordinating."""
        self._expiry_steps: list[tuple[bytes, TransactionStep]] = []
        self._batcher = IdempotentWriteBatcher(services.tasks, self._run_batch)
        self._strategies = LockStrategyChooser()
        self._checker = IntentChecker(services)
        self._resolving = BytePool(transaction.GROUP_BYTES_MAX)
        """Limits the large intents that this node resolves at once for other coordinators."""
        self.resolved = 0
        """The number of keys that this node has unlocked for transactions that their coordinators did not finish."""
        intent_waiters.subscribe_slow_intents(self._check_slow_intent)

    # -- client requests ----- ---------------------------------------------------------------------------------

    async def execute(self, request: TransactionRequest) -> TransactionOutcome:
        """Run a transaction and return its outcome. Conflicts are retried within the request's timeout."""
        deadline_s = self._now_s() + request.timeout_s
        if (rejection := await self._check_request(request, deadline_s)) is not None:
            return rejection
        now_ms = self._context.ballots.now_ms()
        request = replace(
            request, operations=[(key, replace(operation, now_ms=now_ms)) for key, operation in request.operations]
        )
        if request.idempotency_key is None and len(request.operations) == 1 and request.operations[0][1].writes:
            return await self._run_single_operation(*request.operations[0], request.needed, deadline_s)
        pending = PendingTransaction(request, self._record_key_of(request), deadline_s)
        request.record_keys.append(pending.record_key)
        outcome = (
            await self._batcher.submit(pending) if can_be_batched(request, self._services.topology().majority) else None
        )
        return outcome or await self._run_with_retries(pending)

    async def _check_request(self, request: TransactionRequest, deadline_s: float) -> TransactionOutcome | None:
        """Return the reason to reject a transaction before any key is locked, or None if the transaction may run."""
        protocol = max(request.protocol, TRANSACTION_PROTOCOL)
        if self.older_members(protocol):  # A member may only have not reported its protocol version yet.
            await poll_until(
                lambda: self._context.peer_health.protocols.keys() >= set(self.older_members(protocol)), PROTOCOL_WAIT_S
            )
            if older := self.older_members(protocol):
                return NotYetSupported(self._services.topology().names(older))
        if (local_rejection := self._coordinator.check_writable(request.needed, needs_disk_space=True)) is not None:
            return local_rejection
        for index, (key, operation) in enumerate(request.operations):
            if operation.fence is None:
                continue
            rejection = await self._coordinator.check_fence(operation.fence, key, deadline_s - self._now_s())
            if isinstance(rejection, Conflict):
                # A retryable request continues, because an earlier attempt may have been applied. If none was, the
                # key itself rejects the stale fencing token.
                if request.idempotency_key is None and operation.request_id is None:
                    return TxnCompleted(OperationFailed(index, rejection), rejection.replicas)
            elif rejection is not None:
                return rejection
        return None

    def older_members(self, protocol: int = TRANSACTION_PROTOCOL) -> list[int]:
        """Return the ids of the members whose protocol version is below `protocol`, or unknown although they are up.

        By default these are the members too old for transactions. They could mistake the provisional record that locks
        a key (an intent) for a value, and return it to a client.
        """
        protocols = self._context.peer_health.protocols
        is_alive = self._context.transport.is_alive
        members = self._services.topology().by_node_id
        if protocols.keys() >= members.keys() and min(protocols.values()) >= protocol:
            return []
        return [
            node_id
            for node_id in members
            if (protocols[node_id] < protocol if node_id in protocols else is_alive(node_id))
        ]

    async def _run_single_operation(
        self, key: bytes, operation: AtomicOperation, needed: int, deadline_s: float
    ) -> TransactionOutcome:
        outcome = await self._submit(key, operation, needed, deadline_s)
        if isinstance(outcome, OperationResult):
            return TxnCompleted(TxnApplied([outcome]), outcome.replicas)
        if isinstance(outcome, Conflict | InvalidValue):
            return TxnCompleted(OperationFailed(0, outcome), outcome.replicas)
        assert not isinstance(outcome, WriteOk | ReadBackResult), outcome
        return outcome

    async def _run_batch(self, batch: Sequence[PendingTransaction]) -> Sequence[TransactionOutcome | None]:
        """Run several writes to one key, each with an idempotency key, as one transaction, and return their outcomes.

        The outcome is None for a write that was not applied and must be run on its own.
        """
        if len(batch) == 1:
            return [await self._run_with_retries(batch[0])]
        first = min(batch, key=lambda pending: pending.deadline_s)
        combined = first._replace(record_key=self._record_key_of(replace(first.request, idempotency_key=None)))
        for pending in batch:
            pending.request.record_keys.append(combined.record_key)
        match await self._run_attempt(partial(BatchTransaction, batch), combined, LockStrategy.AT_ONCE, is_first=True):
            case TxnCompleted(TxnApplied(results), replicas):
                return [TxnCompleted(TxnApplied([result]), replicas) for result in results]
            case Unknown() as unknown:
                return [unknown] * len(batch)
            case TxnCompleted() | TxnKeyReused() | NotYetSupported() | InvalidFence():
                return [None] * len(batch)
            case ReplicasUnavailable() | NodeOverloaded() | NoDiskSpace():
                return [None] * len(batch)
            case outcome:
                assert_never(outcome)

    async def _run_with_retries(self, pending: PendingTransaction) -> TransactionOutcome:
        """Run attempts of one transaction until an attempt has no conflict or the time for locking runs out."""
        request = pending.request
        conflicts = 0
        keys = {key for key, _ in request.operations}
        while self._now_s() < _lock_deadline_s(pending):
            strategy = self._strategies.choose(keys, conflicts)
            if strategy is LockStrategy.WITH_PRIORITY and not self._can_use_priority(request):
                strategy = LockStrategy.IN_ORDER if conflicts else LockStrategy.AT_ONCE
            outcome = await self._run_attempt(
                partial(transaction.Transaction, request), pending, strategy, is_first=not conflicts
            )
            if outcome != BUSY:
                return outcome
            if strategy is not LockStrategy.AT_ONCE:
                await asyncio.sleep(RETRY_DELAY_S * self._context.random.random())
            conflicts += 1
        return BUSY

    def _can_use_priority(self, request: TransactionRequest) -> bool:
        """Return True if the lock that gives one transaction priority is reachable and all members support it.

        A primary that runs an older release would not make other transactions yield to the holder, which could cause a
        deadlock.
        """
        return (
            not self.older_members(PRIORITY_LOCK_PROTOCOL) and self._check_replicas(request, PRIORITY_LOCK_KEY) is None
        )

    async def _run_attempt(
        self,
        make_transaction: Callable[[TxnAttempt, transaction.Propose, transaction.Check], transaction.Transaction],
        pending: PendingTransaction,
        strategy: LockStrategy,
        *,
        is_first: bool,
    ) -> TransactionOutcome:
        """Run one attempt of a transaction with the given lock strategy. Return BUSY if the attempt hit a conflict."""
        (request, record_key, deadline_s) = pending
        context = self._context
        if (unavailable := self._check_replicas(request, record_key)) is not None:
            return unavailable
        number = context.random.getrandbits(63) & ~1 | (strategy is LockStrategy.WITH_PRIORITY)
        attempt = TxnAttempt(record_key, number, self._services.node_id, context.ballots.latest_ms())
        propose = partial(
            self._propose, deadline_s=deadline_s, lock_deadline_s=_lock_deadline_s(pending), needed=request.needed
        )
        txn = make_transaction(attempt, propose, partial(self._checker.are_in_place, deadline_s=deadline_s))
        majority = self._services.topology().majority
        if is_first and (
            request.idempotency_key is not None or any(operation.writes for _, operation in request.operations)
        ):
            # Prepare a ballot for the transaction record while the keys are being locked, so the commit takes one
            # round.
            context.submit(record_key, READ_BACK, majority, deadline_s, _ignore)
        self._running.add(attempt.number)
        try:
            if attempt.has_priority:
                with self._strategies.mark_contested({key for key, _ in request.operations}):
                    return await self._run_with_priority(txn, _lock_deadline_s(pending))
            # A weak read at an older node does not look up outcomes, and would miss an acknowledged transaction.
            may_unlock_later = request.needed <= majority and not self.older_members(OUTCOME_LOOKUP_PROTOCOL)
            return await txn.run(in_order=strategy is LockStrategy.IN_ORDER, may_unlock_later=may_unlock_later)
        finally:
            if txn.must_finish:
                self._services.tasks.spawn(self._unlock_after_response(txn), "unlock the keys of a transaction")
            else:
                self._on_attempt_ended(txn)

    async def _unlock_after_response(self, txn: transaction.Transaction) -> None:
        try:
            await txn.finish()
        finally:
            self._on_attempt_ended(txn)

    def _on_attempt_ended(self, txn: transaction.Transaction) -> None:
        self._running.discard(txn.attempt.number)
        if txn.may_expire_record:
            self._allow_expiry(txn.attempt)

    async def _run_with_priority(self, txn: transaction.Transaction, lock_deadline_s: float) -> TransactionOutcome:
        """Run a transaction attempt while holding the cluster-wide lock that gives it priority over other transactions.

        The wait for that lock ends at `lock_deadline_s`. The lock is an ordinary locked key, so it is freed in the
        usual way if its coordinator fails.
        """
        outcome = await self._submit(PRIORITY_LOCK_KEY, WriteIntent(txn.attempt, (), waits=True), 0, lock_deadline_s)
        if isinstance(outcome, NodeOverloaded):
            return outcome
        intent = intent_of(outcome.record) if isinstance(outcome, ReadBackResult) else None
        result = await txn.run(in_order=False) if intent is not None and intent.attempt == txn.attempt else BUSY
        self._submit(PRIORITY_LOCK_KEY, ResolveIntent(txn.attempt), 0, self._now_s() + RESOLVE_TIMEOUT_S)
        return result

    def _record_key_of(self, request: TransactionRequest) -> bytes:
        """Return the internal key that stores a transaction's outcome.

        It is random if the request has no idempotency key.
        """
        first_key = min(key for key, _ in request.operations)
        partitions = self._services.topology().partitions
        if request.idempotency_key is not None:
            return request.idempotency_key.record_key(first_key, partitions)
        return in_partition_of(
            first_key, TXN_RECORD_PREFIX + self._context.random.randbytes(16).hex().encode(), partitions
        )

    def _check_replicas(
        self, request: TransactionRequest, record_key: bytes
    ) -> ReplicasUnavailable | NoDiskSpace | None:
        """Return a failure if any key of a transaction, or the key for its outcome, has too few writable replicas.

        Otherwise return None. This check runs before locking, because a transaction that can neither commit nor abort
        would block its keys for all clients.
        """
        topology = self._services.topology()
        writable = self._context.peer_health.writable
        for key, needed in [(record_key, topology.majority), *((key, request.needed) for key, _ in request.operations)]:
            alive = writable(node_ids := topology.replicas_of(key))
            if (reachable := topology.votes_of(key)(alive)) < min(needed, topology.n):
                if request.only_deletes and alive != writable(node_ids, needs_space=False):
                    return NoDiskSpace(
                        "Disk full: the key's replicas have no free space, and accept only plain deletes"
                    )
                return ReplicasUnavailable(needed, reachable, topology.names(alive))
        return None

    async def _propose(
        self, steps: Sequence[tuple[bytes, Change]], deadline_s: float, lock_deadline_s: float = 0, needed: int = 0
    ) -> list[ChangeOutcome]:
        """Propose a transaction's internal writes (lock, commit or unlock) concurrently. Return the outcomes in order.

        A CommitOrAbort write is retried until it is chosen or the deadline passes, because the transaction's outcome is
        unknown until then.
        """

        def begin(key: bytes, step: Change) -> asyncio.Future[ChangeOutcome]:
            by_s = lock_deadline_s if type(step) is WriteIntent and step.operations else deadline_s
            return self._submit(key, step, needed if type(step) is ResolveIntent and step.committed else 0, by_s)

        while True:
            outcomes = [await future for future in [begin(*step) for step in steps]]
            for (key, step), outcome in zip(steps, outcomes, strict=True):
                if isinstance(outcome, ReadBackResult) and outcome.record is not None:
                    self._context.ballots.absorb(outcome.record.ballot)
                elif type(step) is ResolveIntent and not isinstance(outcome, ReadBackResult):
                    # Retry the unlock once in the background, with a new deadline.
                    self._submit(key, step, 0, self._now_s() + RESOLVE_TIMEOUT_S)
            is_undecided = any(type(step) is CommitOrAbort for _, step in steps) and not isinstance(
                outcomes[0], ReadBackResult
            )
            if not is_undecided or self._now_s() + RETRY_DELAY_S >= deadline_s:
                return outcomes
            await asyncio.sleep(RETRY_DELAY_S)

    def _submit(self, key: bytes, change: Change, needed: int, deadline_s: float) -> asyncio.Future[ChangeOutcome]:
        future: asyncio.Future[ChangeOutcome] = asyncio.get_running_loop().create_future()
        needed = max(needed, self._services.topology().majority)
        self._context.submit(key, change, needed, deadline_s, partial(set_result_once, future))
        return future

    def _allow_expiry(self, attempt: TxnAttempt) -> None:
        """Let the stored outcome of a finished transaction expire.

        These updates are collected and written in batches.
        """

        async def propose_batch() -> None:
            await asyncio.sleep(EXPIRY_BATCH_S)
            steps = self._expiry_steps
            self._expiry_steps = []
            await self._propose(steps, self._now_s() + RESOLVE_TIMEOUT_S)

        if not self._expiry_steps:
            self._services.tasks.spawn(propose_batch(), "let transaction records expire")
        self._expiry_steps.append((attempt.record_key, AllowExpiry(attempt.number)))

    # -- abandoned transactions --------------------------------------------------------------------------------

    def handle(self, request: IsTxnRunning, respond: Respond, token: int) -> None:
        """Tell the primary of a locked key whether this node is still running the attempt that locked the key."""
        respond(token, TxnRunningReply(request.number in self._running))

    def _check_slow_intent(self, queue: IntentWaitQueue, attempt: TxnAttempt) -> None:
        """Check on a transaction that has kept a key locked for a while, and unlock the key if necessary.

        The key stays locked only if the coordinator is still running the transaction, and other requests have waited
        for less than HELD_S_MAX.
        """

        async def check() -> None:
            is_overdue = bool(queue.waiting) and self._now_s() - queue.held_since_s > HELD_S_MAX
            if (not is_overdue and await self._is_running(attempt, queue)) or queue.holder != attempt:
                queue.on_checked(attempt, is_over=False)
                return
            # Other transactions of that coordinator would most likely abandon the key too, so reject their intents.
            queue.reject_intents(lambda lock: lock.attempt.node_id == attempt.node_id)
            memory = await self._resolving.reserve(queue.held_bytes) if queue.held_bytes > SMALL_INTENT_BYTES else None
            try:
                propose = partial(self._propose, deadline_s=self._now_s() + RESOLVE_TIMEOUT_S)
                is_resolved = await transaction.resolve(attempt, queue.key, propose)
            finally:
                if memory is not None:
                    memory.release()
            self.resolved += is_resolved
            # If the queue is empty, stop tracking the intent. The next request for the key will find it again.
            queue.on_checked(attempt, is_over=is_resolved or not queue.waiting)

        self._services.tasks.spawn(check(), "check a slow intent")

    async def _is_running(self, attempt: TxnAttempt, queue: IntentWaitQueue) -> bool:
        """Return True if a transaction's coordinator confirms in time that it is still running the given attempt.

        A connected coordinator may be late while no request waits for the key, because the transaction's own large
        values can delay its reply.
        """
        transport = self._context.transport
        node_id = attempt.node_id
        protocol = self._context.peer_health.protocols.get(node_id, 0)
        if protocol < TRANSACTION_PROTOCOL or not transport.is_alive(node_id):
            return False
        reply = await send_request(transport, node_id, IsTxnRunning(attempt.number), COORDINATOR_TIMEOUT_S)
        return reply == TxnRunningReply(True) if isinstance(reply, TxnRunningReply) else not queue.waiting

    async def run(self) -> None:
        """Periodically finish transactions whose coordinator failed after the commit. Runs until it is cancelled.

        A request that finds a locked key unlocks it. This loop covers the keys that no request touches, which would
        otherwise stay locked.
        """
        while True:
            await asyncio.sleep(SWEEP_EVERY_S)
            after = None
            while isinstance(
                page := await self._services.replica.scan(Scan(TXN_RECORD_PREFIX, after, SWEEP_ROWS, False)), ScanReply
            ):
                for entry in page.entries:
                    after = entry.key
                    if not entry.tombstone and not entry.record.expires_at_ms:
                        await self._finish_abandoned(entry.key)
                if page.complete:
                    break

    async def _finish_abandoned(self, record_key: bytes) -> None:
        """Unlock the remaining keys of a committed transaction, and then let its stored outcome expire."""

        async def propose(key: bytes, change: Change) -> ChangeOutcome:
            return (await self._propose([(key, change)], self._now_s() + HELD_S_MAX))[0]

        found = await propose(record_key, READ_BACK)
        txn_outcome = txn_record_of(found.record).outcome if isinstance(found, ReadBackResult) else None
        if txn_outcome is None or self.older_members():
            return
        is_unlocked = True
        for key in txn_outcome.versions:  # One key at a time, because the values may be large.
            found = await propose(key, READ_BACK)  # This waits until any intent on the key is resolved.
            is_unlocked &= isinstance(found, ReadBackResult) and not is_intent(found.record)
        if is_unlocked:
            await propose(record_key, AllowExpiry(txn_outcome.number))


def _ignore(outcome: ChangeOutcome) -> None:
    """Discard the outcome of a request that was sent only to make a later commit faster."""


def _lock_deadline_s(pending: PendingTransaction) -> float:
    """Return the time by which a transaction must have locked all its keys."""
    return pending.deadline_s - (1 - LOCKING_SHARE) * pending.request.timeout_s
