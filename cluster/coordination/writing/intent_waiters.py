"""Lines: at a key that a transaction holds, other changes wait for the end of its intent, in the order they came.

Only speed and fairness rest on this: to an intent no change applies that depends on the value. Plain puts wait as well,
or no transaction would get through at a key that is written all the time. Who holds other keys does not wait for an
attempt with precedence, which may be waiting for those.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from itertools import takewhile

from kvstore.cluster.coordination.driver import HasDeadline, ProtocolContext
from kvstore.cluster.coordination.writing.batch import PendingWrite, tell
from kvstore.cluster.coordination.writing.key_queue import QUEUE_MAX, RETRY_AFTER_S
from kvstore.cluster.model.changes import ReadBack
from kvstore.cluster.model.intents import BUSY, ResolveIntent, TxnAttempt, WriteIntent, intent_of
from kvstore.cluster.model.requests import NodeOverloaded
from kvstore.storage.record import Record

PATIENCE_S = 0.25
"""How long an intent stands before it is asked whether its coordinator is still at work, and between two askings."""
LONG = 8
HOLDS_LEFT_MIN = 2
"""Where so many wait, who gets the key should have so many times as long left as the one before has held it."""
NEVER = float("inf")


class IntentWaitQueue(HasDeadline):
    """That of one key, while it is held or somebody waits."""

    def __init__(self, lines: IntentWaitQueues, key: bytes) -> None:
        self._lines = lines
        self.key = key
        self.holder: TxnAttempt | None = None
        self.held_since_s = 0.0
        self.waiting: deque[PendingWrite] = deque()

    def expire(self, now_s: float) -> None:
        """Those whose time ran out here are told so: nothing of them is applied."""
        overdue = [write for write in self.waiting if write[0].deadline_s <= now_s]
        self.waiting = deque(write for write in self.waiting if write[0].deadline_s > now_s)
        self.deadline_s = min((batch.deadline_s for batch, _ in self.waiting), default=NEVER)
        self._lines.context.deadlines.add(self)
        for write in overdue:
            tell(write, NodeOverloaded(RETRY_AFTER_S))

    def on_slow_replicas(self) -> None:
        """The holder takes its time; or who was let go has not become one."""
        if self.holder is None:
            self._lines.let_go(self)
        else:
            self.slow_after_s = NEVER
            self._lines.look_after(self, self.holder)

    def pass_over(self, until_s: float) -> None:
        """The first go to the end if their time is up by then. In a long line all would else get the key too late."""
        hopeless = takewhile(lambda write: write[0].deadline_s < until_s and _is_first_lock(write), self.waiting)
        self.waiting.rotate(-len(list(hopeless)))

    def reject_intents(self, is_in_vain: Callable[[WriteIntent], bool]) -> None:
        """These locks wait no longer; their coordinators try anew."""
        waiting, self.waiting, turned = self.waiting, deque(), deque[PendingWrite]()
        for write in waiting:
            is_turned = isinstance(change := _change_of(write), WriteIntent) and is_in_vain(change)
            (turned if is_turned else self.waiting).append(write)
        for write in turned:
            tell(write, BUSY)

    def on_checked(self, holder: TxnAttempt, *, is_over: bool) -> None:
        """is_over: whether there is no reason to watch that intent any longer."""
        if self.holder == holder and is_over:
            self._lines.let_go(self)
        elif self.holder == holder:
            self.slow_after_s = self._lines.context.clock.monotonic_s() + PATIENCE_S


class IntentWaitQueues:
    """One primary's."""

    look_after: Callable[[IntentWaitQueue, TxnAttempt], None]
    """Ends the intent if its attempt was left, and tells the line. Set by transactions/transactions.py."""

    def __init__(self, context: ProtocolContext, put_first: Callable[[bytes, list[PendingWrite]], None]) -> None:
        """put_first: has these proposed before all others that wait for their turn at the key."""
        self.context = context
        self._put_first = put_first
        self.by_key: dict[bytes, IntentWaitQueue] = {}

    def settled(self, key: bytes, change: object, record: Record | None, *, is_new: bool) -> None:
        """The change has left this on a majority. is_new: whether it put it there."""
        intent = intent_of(record)
        line = self.by_key.get(key)
        if intent is None:
            if line is not None and (line.holder is not None or type(change) is WriteIntent):
                self.let_go(line)
            return
        if line is None:
            line = self.by_key[key] = IntentWaitQueue(self, key)
            self.context.deadlines.add(line)
        if line.holder != intent.attempt:
            line.holder, line.held_since_s = intent.attempt, self.context.clock.monotonic_s()
            line.slow_after_s = line.held_since_s + (PATIENCE_S if is_new else 0)
            if intent.attempt.has_priority:
                line.reject_intents(lambda lock: lock.holds_other_keys)

    def take(self, write: PendingWrite) -> bool:
        """Whether its key is held by another; then it waits here, or is told why not."""
        batch, place = write
        key, change = batch.changes[place]
        line = self.by_key.get(key)
        if line is None or line.holder is None:
            return False
        match change:
            case ResolveIntent() | ReadBack(force_accept=True) | WriteIntent(attempt=line.holder):
                return False
            case WriteIntent(waits=False):
                tell(write, BUSY)
            case WriteIntent(holds_other_keys=True) if line.holder.has_priority:
                tell(write, BUSY)
            case _ if len(line.waiting) >= QUEUE_MAX:
                tell(write, NodeOverloaded(RETRY_AFTER_S))
            case WriteIntent(holds_other_keys=True):
                line.waiting.insert(sum(map(_holds_others, line.waiting)), write)
            case _:
                line.waiting.append(write)
        line.deadline_s = min(line.deadline_s, batch.deadline_s)
        return True

    def let_go(self, line: IntentWaitQueue) -> None:
        """Nobody holds it: those go on that are before the next who will, and that one."""
        now_s = self.context.clock.monotonic_s()
        line.holder = None
        line.slow_after_s = now_s + PATIENCE_S
        if len(line.waiting) >= LONG:
            line.pass_over(now_s + HOLDS_LEFT_MIN * (now_s - line.held_since_s))
        going: list[PendingWrite] = []
        while line.waiting and not (going and type(_change_of(going[-1])) is WriteIntent):
            going.append(line.waiting.popleft())
        if not line.waiting:
            del self.by_key[line.key]
            self.context.deadlines.discard(line)
        if going:
            self._put_first(line.key, going)


def _change_of(write: PendingWrite) -> object:
    return write[0].changes[write[1]][1]


def _is_first_lock(write: PendingWrite) -> bool:
    return isinstance(change := _change_of(write), WriteIntent) and not change.holds_other_keys


def _holds_others(write: PendingWrite) -> bool:
    return isinstance(change := _change_of(write), WriteIntent) and change.holds_other_keys
