"""Unlocks the keys of transactions whose coordinator has failed or is too slow."""

import asyncio
from collections.abc import Callable, Container
from math import inf

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.coordination.writing.intent_waiters import IntentWaitQueue
from kvstore.cluster.membership.sickness import Sickness
from kvstore.cluster.model.changes import READ_BACK
from kvstore.cluster.model.intents import (
    TXN_RECORD_PREFIX,
    AllowExpiry,
    TxnAttempt,
    WriteIntent,
    txn_record_of,
)
from kvstore.cluster.protocol.messages.replication import (
    Change,
    ChangeOutcome,
    IsTxnRunning,
    PeerResult,
    ReadBackResult,
    Respond,
    Scan,
    ScanReply,
    TxnRunningReply,
)
from kvstore.cluster.runtime.byte_pool import BytePool
from kvstore.cluster.transactions import transaction
from kvstore.cluster.transactions.steps import RESOLVE_TIMEOUT_S, StepRunner
from kvstore.storage.record import is_intent

COORDINATOR_TIMEOUT_S = 0.5
"""A transaction that blocks a request is aborted unless its coordinator confirms within this time that it is running.
"""
HELD_S_MAX = 5.0
"""A transaction is aborted once it has kept other requests waiting for a key for this long."""
SMALL_INTENT_BYTES = 16 << 10
"""An abandoned intent of at most this size is resolved at once, without waiting behind large ones."""
SWEEP_EVERY_S = 600.0
"""How often a node scans its transaction records for committed transactions that were never finished."""
SWEEP_ROWS = 500
"""The number of transaction records that the scan for unfinished transactions reads in one page."""


class AbandonedTransactions:
    """Checks on the transactions that keep keys of this node locked, and answers such checks from other nodes."""

    def __init__(
        self, services: NodeServices, runner: Callable[[float, int], StepRunner], running: Container[int]
    ) -> None:
        """`runner` takes a deadline and a creation time. `running` has the attempts that this node coordinates."""
        self._services = services
        self._context = services.context
        self._now_s = services.context.clock.monotonic_s
        self._runner = runner
        self._running = running
        self._resolving = BytePool(transaction.GROUP_BYTES_MAX)
        """Limits the large intents that this node resolves at once for other coordinators."""
        self._questions: dict[TxnAttempt, asyncio.Task[PeerResult]] = {}
        """The question about each attempt that awaits its coordinator's reply or its timeout."""
        self.resolved = 0
        """The number of keys that this node has unlocked for transactions that their coordinators did not finish."""

    def handle(self, request: IsTxnRunning, respond: Respond, token: int) -> None:
        """Tell the primary of a locked key whether this node is still running the attempt that locked the key."""
        respond(token, TxnRunningReply(request.number in self._running))

    def check_intent(self, queue: IntentWaitQueue, attempt: TxnAttempt) -> None:
        """Check on a transaction that has kept a key locked for a while, and unlock the key if necessary.

        The key stays locked only if the coordinator is still running the transaction, and other requests have waited
        for less than HELD_S_MAX.
        """

        async def check() -> None:
            is_overdue = _blocks_others(attempt, queue) and self._now_s() - queue.held_since_s > HELD_S_MAX
            if (not is_overdue and await self._is_running(attempt, queue)) or queue.holder != attempt:
                queue.on_checked(attempt, is_over=False)
                return
            # Other transactions of that coordinator would most likely abandon the key too, so reject their intents.
            queue.reject_intents(lambda lock: lock.attempt.node_id == attempt.node_id)
            memory = await self._resolving.reserve(queue.held_bytes) if queue.held_bytes > SMALL_INTENT_BYTES else None
            try:
                runner = self._runner(self._now_s() + RESOLVE_TIMEOUT_S, attempt.began_ms)
                is_resolved = await transaction.resolve(attempt, queue.key, runner.propose)
            finally:
                if memory is not None:
                    memory.release()
            self.resolved += is_resolved
            # If the queue is empty, stop tracking the intent. The next request for the key will find it again.
            queue.on_checked(attempt, is_over=is_resolved or not queue.waiting)

        if self._may_skip_check(attempt, queue):
            queue.on_checked(attempt, is_over=False)
        else:
            self._services.tasks.spawn(check(), "check a slow intent")

    def _may_skip_check(self, attempt: TxnAttempt, queue: IntentWaitQueue) -> bool:
        """Ask a live coordinator at doubling intervals while nothing waits, because questions add to an overload."""
        pause_s = min(queue.asked_s - queue.held_since_s, HELD_S_MAX)
        is_early = self._now_s() < queue.asked_s + pause_s
        return is_early and not queue.waiting and self._context.transport.is_alive(attempt.node_id)

    async def _is_running(self, attempt: TxnAttempt, queue: IntentWaitQueue) -> bool:
        """Return True if a transaction's coordinator confirms in time that it is still running the given attempt.

        A connected coordinator may be late while no other request waits for the key, because load or the transaction's
        own large values can delay its reply.
        """
        node_id = attempt.node_id
        peer_health = self._context.peer_health
        sickness = peer_health.sickness_of(node_id)
        is_recent = self._now_s() - queue.held_since_s < HELD_S_MAX
        if sickness is Sickness.HUNG_DISK:
            return False
        if sickness is Sickness.STARVED and is_recent:  # Its reply would be late, and it must not hold up others.
            return queue.has_only_intents_of(node_id)
        if not self._context.transport.is_alive(node_id):  # It cannot be asked, but it may still send heartbeats.
            is_heard = self._now_s() - peer_health.last_heartbeat_s.get(node_id, -inf) < COORDINATOR_TIMEOUT_S
            return is_heard and not queue.waiting and is_recent
        timeout_s = COORDINATOR_TIMEOUT_S + 4 * peer_health.distances.round_trip_s(node_id)  # TCP may resend a packet.
        reply = await self._ask(attempt, timeout_s)
        if queue.holder == attempt:
            queue.asked_s = self._now_s()
        return (
            reply == TxnRunningReply(True) if isinstance(reply, TxnRunningReply) else not _blocks_others(attempt, queue)
        )

    async def _ask(self, attempt: TxnAttempt, timeout_s: float) -> PeerResult:
        """Ask once for all the keys that are checked together, because an overloaded group can hold hundreds."""
        if (question := self._questions.get(attempt)) is None:
            sending = self._services.send(attempt.node_id, IsTxnRunning(attempt.number), timeout_s)
            question = self._questions[attempt] = self._services.tasks.spawn(sending, "ask about a slow transaction")
            question.add_done_callback(lambda _: self._questions.pop(attempt))
        return await question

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
            return (await self._runner(self._now_s() + HELD_S_MAX, 0).propose([(key, change)]))[0]

        found = await propose(record_key, READ_BACK)
        txn_outcome = txn_record_of(found.record).outcome if isinstance(found, ReadBackResult) else None
        if txn_outcome is None:
            return
        is_unlocked = True
        for key in txn_outcome.versions:  # One key at a time, because the values may be large.
            found = await propose(key, READ_BACK)  # This waits until any intent on the key is resolved.
            is_unlocked &= isinstance(found, ReadBackResult) and not is_intent(found.record)
        if is_unlocked:
            await propose(record_key, AllowExpiry(txn_outcome.number))


def _blocks_others(attempt: TxnAttempt, queue: IntentWaitQueue) -> bool:
    """Return True if anything but a retry of the attempt's own request waits for the key.

    A retry needs only the attempt's outcome. If it aborted a slow attempt, that one would start again and abort the
    retry in turn.
    """
    changes = (write.change for write in queue.waiting)
    return any(type(change) is not WriteIntent or change.attempt.record_key != attempt.record_key for change in changes)
