"""Contests: those who compare and set one key try one after another, whoever has tried for longest first.

Of clients that read a key, and write if nobody else did, one wins and all others begin anew. Left to themselves they
all do so at once: the more they are, the more work each success takes, and who is a little further away never wins.

So whoever is refused is given a place in line, his turn, and brings it along when he comes again (docs/http.md). Who is
refused at his second try, or comes while others wait, is not told at once: the longest-waiting is, alone, and has a
moment to read and write again. Whoever else would write on a condition waits for that moment to end. Only the order is
decided here, and when who is told: each write still has its own proposal, or a refusal that was true while it waited.

Plain writes pass, and so does what is asked of whether a key is there: who polls for that does not write after each no.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from heapq import heapify, heappop, heappush
from typing import NamedTuple, TypeGuard, cast

from msgspec.structs import replace

from kvstore.cluster.coordination.driver import HasDeadline, ProtocolContext
from kvstore.cluster.coordination.writing.batch import ChangeBatch, PendingWrite, by_itself, tell
from kvstore.cluster.model.changes import Compute, PutChange
from kvstore.cluster.model.intents import WriteIntent
from kvstore.cluster.model.operations import AtomicOperation
from kvstore.cluster.model.requests import ConditionKind, Conflict, NodeOverloaded, WriteOk
from kvstore.cluster.protocol.messages import Change, ChangeOutcome
from kvstore.cluster.protocol.retries import request_id_of
from kvstore.storage.ballot import NONE

GRACE_PERIOD_S = 0.1
"""For so long the one who was told has the key for himself: time enough to read and write it from another city."""
CONFLICT_DELAY_S_MAX = 0.75
"""Nobody waits longer to hear of his refusal. Who comes again is where he was in the line."""
RETRY_AFTER_S = 0.1
Contestant = PutChange | AtomicOperation


class _Waiting(NamedTuple):
    """One who waits for his turn, to write or to be refused. The lowest is next."""

    turn: int
    came: int
    """A number that grows: what was seen in a proposal that began later was so while he waited."""
    write: PendingWrite
    told_by_s: float
    refusal: Conflict | None = None

    @property
    def put(self) -> Contestant:
        """What he would write."""
        return cast(Contestant, contestant_in(self.write[0].changes[self.write[1]][1]))


class Contests:
    """Proposes changes that are on the condition that a version is there; where several meet, one at a time."""

    def __init__(self, context: ProtocolContext, propose: Callable[[ChangeBatch], None]) -> None:
        self.context = context
        self.propose = propose
        self.of: dict[bytes, Contest] = {}
        """By key."""
        self._turn = self._number = 0

    def begin(self, write: PendingWrite, put: Contestant) -> None:
        """Its outcome follows, by its deadline."""
        batch, place = write
        key = batch.changes[place][0]
        told_by_s = min(batch.deadline_s, self.context.clock.monotonic_s() + CONFLICT_DELAY_S_MAX)
        contest = self.of.get(key)
        if contest is not None:
            contest.enter(self._waiting(write, put.queue_ticket, told_by_s))
            return
        self.propose(by_itself(write, partial(self.ended, key, put, write, told_by_s)))

    def _waiting(self, write: PendingWrite, turn: int, told_by_s: float, refusal: Conflict | None = None) -> _Waiting:
        """One who waits from now on; a turn of 0 is that of somebody new."""
        return _Waiting(turn or self._new_turn(), self.next_number(), write, told_by_s, refusal)

    def next_number(self) -> int:
        """See _Waiting.came."""
        self._number += 1
        return self._number

    def _new_turn(self) -> int:
        """Behind all others, also those of another node that was the primary before, as far as clocks agree."""
        self._turn = max(self._turn + 1, self.context.clock.wall_ms() << 10)
        return self._turn

    def ended(self, key: bytes, put: Contestant, write: PendingWrite, told_by_s: float, outcome: ChangeOutcome) -> None:
        """Of one who was alone, or whom the others have left behind."""
        if not is_beaten(outcome):
            tell(write, outcome)
        elif key in self.of or put.queue_ticket:
            contest = self.of.setdefault(key, Contest(self, key))
            contest.enter(self._waiting(write, put.queue_ticket, told_by_s, outcome))
        else:
            tell(write, replace(outcome, queue_ticket=self._new_turn()))


class Contest(HasDeadline):
    """That of one key, as long as somebody waits."""

    def __init__(self, contests: Contests, key: bytes) -> None:
        self._contests = contests
        self._key = key
        self._line: list[_Waiting] = []
        """A heap."""
        self._called = 0
        """The turn of the one who was told, while it is his moment."""
        self._proposed = 0
        """When the one whose write is being decided began, as a number; 0 while there is none, or it takes long."""
        self._seen: tuple[int, Conflict] | None = None
        """What the last proposal that ended has shown: true for all who had come before this number."""
        self._moment_ends_s = float("inf")

    def enter(self, one: _Waiting) -> None:
        """One more waits."""
        if one.turn == self._called and one.refusal is None:
            self._called = 0
            self._propose(one)
        else:
            heappush(self._line, one)
            self._go_on()

    def expire(self, now_s: float) -> None:
        """Somebody has waited for too long, or has let his moment pass."""
        if now_s >= self._moment_ends_s:
            self._called = self._proposed = 0
        overdue = [one for one in self._line if one.told_by_s <= now_s]
        self._line = [one for one in self._line if one.told_by_s > now_s]
        ends: list[tuple[_Waiting, ChangeOutcome]] = []
        for one in overdue:
            if (refusal := self._refusal(one)) is not None:
                ends.append((one, replace(refusal, queue_ticket=one.turn)))
            elif one.write[0].deadline_s <= now_s:
                ends.append((one, NodeOverloaded(RETRY_AFTER_S)))
            else:
                self._line.append(one._replace(told_by_s=one.write[0].deadline_s))
        heapify(self._line)
        self._go_on()
        for one, outcome in ends:
            tell(one.write, outcome)

    def _go_on(self) -> None:
        """The next one's turn, unless it is somebody's. Whoever is told something may come again at once."""
        contests = self._contests
        one = None
        if not (self._called or self._proposed):
            if not self._line:
                del contests.of[self._key]
                contests.context.deadlines.discard(self)
                self.deadline_s = float("inf")  # if this is within expire(), that is all the sweeper goes by
                return
            one = heappop(self._line)
        refusal = None if one is None else self._refusal(one)
        if one is not None and refusal is not None:
            self._called, self._moment_ends_s = one.turn, contests.context.clock.monotonic_s() + GRACE_PERIOD_S
        self.deadline_s = min((waiting.told_by_s for waiting in self._line), default=float("inf"))
        self.deadline_s = min(self.deadline_s, self._moment_ends_s)
        contests.context.deadlines.add(self)
        if one is not None and refusal is not None:
            tell(one.write, replace(refusal, queue_ticket=one.turn))
        elif one is not None:
            self._propose(one)

    def _refusal(self, one: _Waiting) -> Conflict | None:
        """Why he can't write, as far as that is known: the latest that was true while he waited."""
        # Only its own proposal shows whether an earlier attempt of a retry-safe write was applied.
        if self._seen is None or one.came > self._seen[0] or request_id_of(one.put) is not None:
            return one.refusal
        latest = self._seen[1]
        return None if latest.version == one.put.condition.version and latest is not one.refusal else latest

    def _propose(self, one: _Waiting) -> None:
        contests = self._contests
        self._proposed, self._moment_ends_s = (
            contests.next_number(),
            contests.context.clock.monotonic_s() + GRACE_PERIOD_S,
        )
        self.deadline_s = min(self.deadline_s, self._moment_ends_s)
        contests.propose(by_itself(one.write, partial(self._ended, one, self._proposed)))

    def _ended(self, one: _Waiting, proposed: int, outcome: ChangeOutcome) -> None:
        if proposed != self._proposed:  # it took so long that others went on
            self._contests.ended(self._key, one.put, one.write, one.told_by_s, outcome)
            return
        self._proposed = 0
        if is_beaten(outcome):
            if request_id_of(one.put) is None:  # The outcome of a retry can be an old one.
                self._seen = proposed, outcome
            heappush(self._line, one._replace(refusal=outcome))
            self._go_on()
            return
        if type(outcome) is WriteOk and request_id_of(one.put) is None:
            is_there = cast(PutChange, one.put).value is not None
            self._seen = proposed, Conflict(outcome.version if is_there else None, outcome.acks, outcome.replicas)
        self._go_on()
        tell(one.write, outcome)


def is_beaten(outcome: ChangeOutcome) -> TypeGuard[Conflict]:
    """Whether another wrote first, and nothing else is in the way."""
    return type(outcome) is Conflict and outcome.fence is None and not outcome.too_many_fences


def contestant_in(change: Change | Compute) -> Contestant | None:
    """The write that it is, if that is on the condition that a version is there. Who holds other keys can't wait."""
    if type(change) is WriteIntent and change.waits and not change.holds_other_keys and len(change.operations) == 1:
        change = change.operations[0]
    elif type(change) is not PutChange:
        return None
    return change if change.condition.kind == ConditionKind.IF_VERSION and change.condition.version > NONE else None
