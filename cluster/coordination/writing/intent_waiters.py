"""Queues the writes that wait, in arrival order, for a transaction to unlock their key.

A transaction locks a key by storing an *intent* in place of its value. These queues affect only speed and fairness.
Safety does not depend on them, because a write that depends on the value is never applied to a locked key.
Unconditional puts wait too. Otherwise no transaction could finish on a key that is written constantly.

To avoid deadlock, a transaction that has locked other keys does not wait for a transaction with priority, which may be
waiting for those keys.
"""

from collections import deque
from collections.abc import Callable
from itertools import takewhile

from kvstore.cluster.coordination.driver import ProtocolContext
from kvstore.cluster.coordination.writing.key_queue import QUEUE_MAX, RETRY_AFTER_S, WaitingWrites
from kvstore.cluster.model.changes import ReadBack
from kvstore.cluster.model.intents import BUSY, ResolveIntent, TxnAttempt, WriteIntent, intent_of
from kvstore.cluster.model.requests import NodeOverloaded
from kvstore.cluster.write_path.batch import PendingWrite
from kvstore.storage.record import Record

INTENT_CHECK_INTERVAL_S = 0.25
"""How long a transaction may keep a key locked before the primary checks that the transaction is still running. The
check repeats at the same interval.
"""
LONG_QUEUE = 8
"""When this many writes wait for a locked key, transactions that are about to time out move to the back of the queue.
"""
HOLD_TIMES_LEFT_MIN = 2
"""How much time a transaction must have left to get a key for which many others wait. The unit is the time for which
the previous transaction kept the key locked.
"""


class IntentWaitQueue(WaitingWrites):
    """The writes that wait for a transaction to unlock one key. The queue exists while the key is locked or has
    waiters.
    """

    def __init__(self, queues: IntentWaitQueues, key: bytes) -> None:
        super().__init__()
        self._queues = queues
        self.key = key
        self.holder: TxnAttempt | None = None
        """The transaction attempt that has locked the key."""
        self.held_since_s = 0.0
        self.asked_s = 0.0
        """When the latest question to a holder's coordinator, whether its transaction is running, ended."""
        self.held_bytes = 0
        """The size of the holder's intent, which contains the key's old and new value."""

    def expire(self, now_s: float) -> None:
        self._queues.context.deadlines.add(self)  # The key's lock is still watched if no write waits any longer.
        super().expire(now_s)

    def on_slow_replicas(self) -> None:
        """React when the queue of a key makes no progress.

        If a transaction has locked the key, check whether that transaction is still running. Otherwise wake the next
        waiting writes.
        """
        if self.holder is None:
            self._queues.wake_next(self)
        else:
            self.slow_after_s = float("inf")
            self._queues.check_intent(self, self.holder)

    def defer_expiring(self, until_s: float) -> None:
        """Move the leading transactions whose deadline is before `until_s` to the back of the queue.

        Without this step, every transaction in a long queue would get the key too late to finish.
        """
        expiring = takewhile(lambda write: write.deadline_s < until_s and _is_first_intent(write), self.waiting)
        self.waiting.rotate(-len(list(expiring)))

    def has_only_intents_of(self, node_id: int) -> bool:
        """Return True if nothing waits for the key, apart from transactions that this node coordinates."""
        changes = (write.change for write in self.waiting)
        return all(isinstance(change, WriteIntent) and change.attempt.node_id == node_id for change in changes)

    def reject_intents(self, should_reject: Callable[[WriteIntent], bool]) -> None:
        """Reject the waiting transactions that match `should_reject` as busy. Their coordinators then retry them."""
        waiting = self.waiting
        self.waiting = deque()
        rejected: list[PendingWrite] = []
        for write in waiting:
            if isinstance(write.change, WriteIntent) and should_reject(write.change):
                rejected.append(write)
            else:
                self.waiting.append(write)
        for write in rejected:
            write.report(BUSY)

    def on_checked(self, holder: TxnAttempt, *, is_over: bool) -> None:
        """Handle the result of checking on `holder`, the transaction that locked the key.

        If the transaction is over, wake the waiting writes. Otherwise schedule the next check.
        """
        if self.holder == holder and is_over:
            self._queues.wake_next(self)
        elif self.holder == holder:
            self.slow_after_s = self._queues.context.clock.monotonic_s() + INTENT_CHECK_INTERVAL_S


class IntentWaitQueues:
    """A primary's queues of writes that wait for transactions to unlock keys, with one queue per key."""

    check_intent: Callable[[IntentWaitQueue, TxnAttempt], None]
    """Checks on a transaction that has kept a key locked for a long time, unlocks the key if the transaction was
    abandoned, and then calls the queue's `on_checked`. It is set later, because its provider needs the primary.
    """

    def __init__(self, context: ProtocolContext, requeue: Callable[[bytes, list[PendingWrite]], None]) -> None:
        """Create the queues. `requeue(key, writes)` must put woken writes at the front of the key's write queue."""
        self.context = context
        self._requeue = requeue
        self.by_key: dict[bytes, IntentWaitQueue] = {}

    def on_committed(self, key: bytes, change: object, record: Record | None, *, is_new: bool) -> None:
        """Note whether a key's newly committed `record` is locked by a transaction, and wake waiting writes if it is
        not.

        `is_new` is True if `change` wrote the record, and False if the record was already there.
        """
        intent = intent_of(record)
        queue = self.by_key.get(key)
        if record is None or intent is None:
            if queue is not None and (queue.holder is not None or type(change) is WriteIntent):
                self.wake_next(queue)
            return
        if queue is None:
            queue = self.by_key[key] = IntentWaitQueue(self, key)
            self.context.deadlines.add(queue)
        if queue.holder != intent.attempt:
            queue.holder = intent.attempt
            queue.held_bytes = len(record.value or b"")
            queue.held_since_s = self.context.clock.monotonic_s()
            queue.slow_after_s = queue.held_since_s + (INTENT_CHECK_INTERVAL_S if is_new else 0)
            if intent.attempt.has_priority:
                queue.reject_intents(lambda waiter: waiter.holds_other_keys)

    def intercept(self, write: PendingWrite) -> bool:
        """Queue or reject the write if another transaction has locked its key. Return False if it is not blocked."""
        queue = self.by_key.get(write.key)
        if queue is None or queue.holder is None:
            return False
        match write.change:
            case ResolveIntent() | ReadBack(force_accept=True, fence=None) | WriteIntent(attempt=queue.holder):
                return False
            case WriteIntent(waits=False):
                write.report(BUSY)
            case WriteIntent(holds_other_keys=True) if queue.holder.has_priority:
                write.report(BUSY)
            case _ if len(queue.waiting) >= QUEUE_MAX:
                write.report(NodeOverloaded(RETRY_AFTER_S))
            case WriteIntent(holds_other_keys=True):
                queue.waiting.insert(sum(map(_holds_other_keys, queue.waiting)), write)
            case _:
                queue.waiting.append(write)
        queue.deadline_s = min(queue.deadline_s, write.deadline_s)
        return True

    def wake_next(self, queue: IntentWaitQueue) -> None:
        """Wake the writes that wait for a key that is now unlocked, up to and including the next transaction."""
        queue.holder = None
        if not queue.waiting:
            self._remove(queue)
            return
        now_s = self.context.clock.monotonic_s()
        queue.slow_after_s = now_s + INTENT_CHECK_INTERVAL_S
        if len(queue.waiting) >= LONG_QUEUE:
            queue.defer_expiring(now_s + HOLD_TIMES_LEFT_MIN * (now_s - queue.held_since_s))
        woken: list[PendingWrite] = []
        while queue.waiting and not (woken and type(woken[-1].change) is WriteIntent):
            woken.append(queue.waiting.popleft())
        if not queue.waiting:
            self._remove(queue)
        self._requeue(queue.key, woken)

    def _remove(self, queue: IntentWaitQueue) -> None:
        del self.by_key[queue.key]
        self.context.deadlines.discard(queue)


def _is_first_intent(write: PendingWrite) -> bool:
    return isinstance(write.change, WriteIntent) and not write.change.holds_other_keys


def _holds_other_keys(write: PendingWrite) -> bool:
    return isinstance(write.change, WriteIntent) and write.change.holds_other_keys
