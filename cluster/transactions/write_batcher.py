"""Queues the transactions of one coordinator that write the same keys, so that they share a run of the protocol.

A transaction starts at once if no other one here writes its keys. Otherwise it waits, and all that can start when a run
ends form the next batch (batch_transaction.py). The queue affects only speed, because every run still locks its keys.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence, Set
from typing import NamedTuple

from msgspec.structs import replace

from kvstore.cluster.coordination.writing.key_queue import RETRY_AFTER_S
from kvstore.cluster.model.intents import BUSY
from kvstore.cluster.model.requests import ConditionKind, NodeOverloaded
from kvstore.cluster.runtime.tasks import Tasks, set_result_once
from kvstore.cluster.transactions.outcomes import PendingTransaction, TransactionOutcome, TransactionRequest

MEMBERS_MAX = 64
"""The maximum number of transactions in a batch. Each needs a version of its own below the version of an intent."""
OPERATIONS_MAX = 16
"""A transaction with more operations runs alone, so that a batch does not lock too many keys."""
VALUE_BYTES_MAX = 16 * 1024
"""A transaction runs alone if its own values are larger than this, or if its keys are known to hold more."""
TIMEOUT_S_MIN = 0.5
"""A transaction with a shorter timeout than this runs alone, because a batch uses its earliest deadline."""
WAITING_SHARE = 0.5
"""The fraction of its timeout that a transaction may wait for a batch.

After that it is rejected as overloaded, because its deadline would leave the whole batch too little time.
"""


def can_be_batched(request: TransactionRequest, majority: int) -> bool:
    """Return True for a small transaction that writes, has no fencing token, and needs only a majority of replicas."""
    operations = request.operations
    if request.rejection or request.above or request.needed > majority or request.timeout_s < TIMEOUT_S_MIN:
        return False
    if request.is_withdrawn is not None:
        return False
    if len(operations) == 1 and operations[0][1].condition.kind == ConditionKind.IF_VERSION:
        return False  # The primary lets the writers of such a key take turns (cas_queue.py).
    if len(operations) > OPERATIONS_MAX or sum(request.stored_sizes.values()) > VALUE_BYTES_MAX:
        return False
    sent_bytes = 0
    writes = False
    for _, operation in operations:
        if operation.fence:
            return False
        sent_bytes += len(getattr(operation.action, "value", None) or b"")
        writes = writes or operation.writes
    return writes and sent_bytes <= VALUE_BYTES_MAX


RunBatch = Callable[[Sequence[PendingTransaction]], Awaitable[Sequence[TransactionOutcome | None]]]
"""Runs transactions together and returns an outcome for each.

After None or BUSY, the transaction was not applied. None means that it must run alone, and BUSY that it may try again.
"""


class _Member(NamedTuple):
    pending: PendingTransaction
    keys: set[bytes]
    """The keys that it writes, including its record, so that two attempts of one request never share a batch."""
    outcome: asyncio.Future[TransactionOutcome | None]


class WriteBatcher:
    """Starts the transactions of each key in the order of their arrival, as many at a time as a batch can hold."""

    def __init__(self, tasks: Tasks, run_batch: RunBatch, now_s: Callable[[], float]) -> None:
        self._tasks = tasks
        self._run_batch = run_batch
        self._now_s = now_s
        self._running_keys: set[bytes] = set()
        self._waiting: dict[object, _Member] = {}
        self._waiting_keys = Counter[bytes]()

    @property
    def waiting_count(self) -> int:
        return len(self._waiting)

    async def submit(self, pending: PendingTransaction) -> TransactionOutcome | None:
        """Run a transaction in the next batch for its keys. Return None if it was not applied and must run alone."""
        request = pending.request
        keys = {key for key, operation in request.operations if operation.writes}
        if pending.record_key:
            keys.add(pending.record_key)
        until_s = pending.deadline_s - (1 - WAITING_SHARE) * request.timeout_s
        while not (keys.isdisjoint(self._running_keys) and self._waiting_keys.keys().isdisjoint(keys)):
            pending = replace(pending, has_waited=True)
            outcome = await self._wait_for_batch(pending, keys, until_s)
            if outcome != BUSY or self._now_s() >= until_s:
                return outcome
        self._running_keys |= keys
        try:
            return (await self._run_batch([pending]))[0]
        finally:
            self._release(keys)

    async def _wait_for_batch(
        self, pending: PendingTransaction, keys: set[bytes], until_s: float
    ) -> TransactionOutcome | None:
        loop = asyncio.get_running_loop()
        member = _Member(pending, keys, loop.create_future())
        self._waiting[member.outcome] = member
        self._waiting_keys.update(keys)
        timer = loop.call_later(until_s - self._now_s(), self._give_up, member)
        try:
            return await member.outcome
        finally:
            timer.cancel()
            self._give_up(member)  # The caller may have been cancelled.

    def _give_up(self, member: _Member) -> None:
        if member.outcome in self._waiting:
            self._remove(member)
            set_result_once(member.outcome, NodeOverloaded(RETRY_AFTER_S))
            if any(key in self._waiting_keys for key in member.keys - self._running_keys):
                self._start_waiting()

    def _remove(self, member: _Member) -> None:
        del self._waiting[member.outcome]
        for key in member.keys:
            self._waiting_keys[key] -= 1
            if not self._waiting_keys[key]:
                del self._waiting_keys[key]

    def _start_waiting(self) -> None:
        """Start the transactions whose keys are neither in use nor wanted by an earlier one that has to wait."""
        while True:
            blocked = set(self._running_keys)
            batch: list[_Member] = []
            for member in self._waiting.values():
                if not member.keys.isdisjoint(blocked):
                    blocked |= member.keys
                    continue
                blocked.add(member.pending.record_key)
                batch.append(member)
                if len(batch) == MEMBERS_MAX:
                    break
            if not batch:
                return
            for member in batch:
                self._remove(member)
            keys = {key for member in batch for key in member.keys}
            self._running_keys |= keys
            self._tasks.spawn(self._run(batch, keys), "run a batch of transactions")

    async def _run(self, batch: Sequence[_Member], keys: set[bytes]) -> None:
        try:
            for member, outcome in zip(batch, await self._run_batch([each.pending for each in batch]), strict=True):
                set_result_once(member.outcome, outcome)
        except Exception as error:
            for member in batch:
                if not member.outcome.done():
                    member.outcome.set_exception(error)
        self._release(keys)

    def _release(self, keys: Set[bytes]) -> None:
        self._running_keys -= keys
        if not self._waiting_keys.keys().isdisjoint(keys):
            self._start_waiting()
