"""Drive: carries a conversation of the pure core (proposer, readers) to its end.

The generator says whom to ask and how many must grant; Drive sends, counts and resumes it. No task, future or lock
per replica: answers are callbacks, and a late one finds its round over and is ignored. One sweep looks after the
deadlines and the slow replicas of all conversations, instead of a timer for each.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Generator, Iterator
from functools import partial
from random import Random
from typing import Any

from kvstore.cluster.link.transport import Transport
from kvstore.cluster.membership.health import PeerHealth
from kvstore.cluster.membership.topology import Topology
from kvstore.cluster.protocol.messages import (
    Change,
    ChangeOutcome,
    PeerRequest,
    PeerResult,
    ReadRecord,
    Refused,
    UnderEpoch,
)
from kvstore.cluster.protocol.quorum import Quorum, VoteCounter, VoteResult, quorum_of
from kvstore.cluster.protocol.steps import Backoff, Propose, Replies, SendRequest, Step
from kvstore.cluster.runtime.ballot_clock import BallotClock
from kvstore.cluster.runtime.clock import Clock
from kvstore.cluster.runtime.tasks import call_safely

DEADLINE_CHECK_S = 0.02
"""How often deadlines are looked at, and so how exactly they are kept."""
SLOW_REPLICA_S = 0.1
"""When a conversation stops waiting for a slow replica: far above a healthy answer, far below a timeout. Doubled each
time, for a late answer to an old round is not heard: on a slow network no round would ever hear enough."""
BUDGET_SHARE = 0.95
"""Of the time left, what another node may use for it: its answer has to travel back, and says more than a timeout."""
BACKOFF_S_MIN = 0.004
BACKOFF_S_MAX = 0.25
"""Pause before another attempt, doubled each time, with jitter, so that two proposers don't duel for ever."""


class HasDeadline:
    """What the sweeper looks after."""

    deadline_s = slow_after_s = float("inf")
    epoch = float("inf")
    """Under which it asks replicas, if it does."""

    def expire(self, now_s: float) -> None:
        """The deadline has passed. Who sets itself a later one is watched on."""
        raise NotImplementedError

    def on_slow_replicas(self) -> None:
        """It has waited long enough for the slow ones: called at each sweep while patience_s is past."""


class DeadlineTimer:
    """Calls each conversation that is overdue or that has waited long enough. Sweeps only while there are any."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._items: dict[HasDeadline, None] = {}
        self._is_sweeping = False

    def __len__(self) -> int:
        return len(self._items)

    def __iter__(self) -> Iterator[HasDeadline]:
        return iter(self._items)

    def add(self, item: HasDeadline) -> None:
        """From now on its `deadline_s` and `patience_s` are watched."""
        self._items[item] = None
        if not self._is_sweeping:
            self._is_sweeping = True
            asyncio.get_running_loop().call_later(DEADLINE_CHECK_S, self._sweep)

    def discard(self, item: HasDeadline) -> None:
        """It is over."""
        self._items.pop(item, None)

    def _sweep(self) -> None:
        now_s = self._clock.monotonic_s()
        for item in list(self._items):
            if item not in self._items:
                continue  # whoever was called before it has ended it, or has it begun: its time is not up
            if now_s >= item.deadline_s:
                self.discard(item)
                call_safely(item.expire, now_s)
                if now_s < item.deadline_s < float("inf"):
                    self._items[item] = None
            elif now_s >= item.slow_after_s:
                call_safely(item.on_slow_replicas)
        self._is_sweeping = bool(self._items)
        if self._is_sweeping:
            asyncio.get_running_loop().call_later(DEADLINE_CHECK_S, self._sweep)


OnOutcome = Callable[[ChangeOutcome], None]
Submit = Callable[[bytes, Change, int, float, OnOutcome], None]
"""(key, change, needed, deadline_s, on_outcome): lets the key's primary propose the change; see coordinator.py."""


class ProtocolContext:
    """What every conversation of a node needs."""

    def __init__(
        self,
        transport: Transport,
        ballots: BallotClock,
        clock: Clock,
        random: Random,
        peer_health: PeerHealth,
        epoch: int = 0,
    ) -> None:
        self.transport = transport
        self.ballots = ballots
        self.clock = clock
        self.random = random
        self.peer_health = peer_health
        self.deadlines = DeadlineTimer(clock)
        self.submit: Submit = _nobody_proposes
        """Set once the coordinator is there."""
        self.epoch = epoch
        """The topology epoch that this node is in."""

    def route_changes_through(self, submit: Submit) -> None:
        """Register the coordinator's function that sends a change to its primary.

        The function is not a constructor argument, because the coordinator itself needs this context.
        """
        self.submit = submit

    def for_epoch(self, epoch: float, request: PeerRequest) -> PeerRequest:
        """The request as a conversation of that epoch has to send it: its frame will bear the node's."""
        return request if epoch >= self.epoch else UnderEpoch(int(epoch), request)  # type: ignore[arg-type]


def _nobody_proposes(key: bytes, change: Change, needed: int, deadline_s: float, on_outcome: object) -> None:
    raise AssertionError("the node is not put together yet")


class ProtocolDriver(HasDeadline):
    """One conversation about a key with the replicas in `slots`."""

    def __init__(
        self,
        context: ProtocolContext,
        key: bytes,
        steps: Generator[Step, Replies, Any],
        node_ids: tuple[int, ...],
        deadline_s: float,
        on_end: Callable[[Any], None],
        on_expire: Callable[[], None],
        topology: Topology | None = None,
        votes: VoteCounter | None = None,
    ) -> None:
        """Exactly one is called: on_end with what the generator returns, or on_expire at the deadline.

        topology: under which it runs. votes: what replicas are counted with, unless as that says.
        """
        if topology is not None:
            self.epoch = topology.epoch
            votes = votes or topology.votes_of(key)
        self._votes = votes or len
        self._context = context
        self._key = key
        self._steps = steps
        self._node_ids = node_ids
        self.deadline_s = deadline_s
        self._wait_s = SLOW_REPLICA_S
        self._on_end = on_end
        self._on_expire = on_expire
        self._round: _Round | None = None

    def start(self) -> None:
        """Begins."""
        self._context.deadlines.add(self)
        self.advance(None)

    def advance(self, answers: Replies | ChangeOutcome | None) -> None:
        """Resumes the generator with what its last step brought."""
        self._round = None
        self.slow_after_s = float("inf")
        try:
            step = self._steps.send(answers)  # type: ignore[arg-type]  # None the first time, an outcome after Propose
        except StopIteration as end:
            self._context.deadlines.discard(self)
            self._on_end(end.value)
            return
        if type(step) is SendRequest:
            self._ask(step)
        elif type(step) is Backoff:
            self._pause(step)
        else:
            assert type(step) is Propose
            self._context.submit(self._key, step.change, step.needed, self.deadline_s, self._proposed)

    def expire(self, now_s: float) -> None:
        """The deadline has passed: whatever still comes is ignored."""
        self._round = None
        self._steps.close()
        self.deadline_s = float("-inf")
        self._on_expire()

    @property
    def _is_over(self) -> bool:
        return self.deadline_s == float("-inf")

    def on_slow_replicas(self) -> None:
        """Goes on without the slow replicas, if enough have answered to make that useful."""
        round_ = self._round
        if round_ is None:
            return
        enough = round_.quorum.result is VoteResult.ACHIEVED
        if round_.ask.hedge or (round_.ask.linger and enough):
            self._wait_s *= 2
            self.advance(round_.answers)

    def _ask(self, ask: SendRequest) -> None:
        context = self._context
        if self._is_over:
            return
        if not context.ballots.check_durable() and type(ask.request) is not ReadRecord:  # which bears no ballot
            context.ballots.when_durable(partial(self._ask, ask))
            return
        if self.epoch < context.epoch - 1:  # nobody serves it any more
            self.deadline_s = context.clock.monotonic_s()
            return
        node_ids = ask.node_ids or self._node_ids
        self._round = round_ = _Round(self, ask, quorum_of(ask.needed, node_ids, self._votes))
        if ask.hedge or ask.linger:
            self.slow_after_s = context.clock.monotonic_s() + self._wait_s
        for node_id in node_ids:
            request = ask.request
            if node_id == ask.value_from:
                assert type(request) is ReadRecord
                request = ReadRecord(request.key, value=True)
            context.transport.send(node_id, context.for_epoch(self.epoch, request), round_.on_answer)

    def _pause(self, pause: Backoff) -> None:
        longest = min(BACKOFF_S_MIN * 2.0 ** min(pause.attempt, 64), BACKOFF_S_MAX)
        delay = longest * (0.5 + self._context.random.random() / 2)
        asyncio.get_running_loop().call_later(delay, self._resume)

    def _proposed(self, outcome: ChangeOutcome) -> None:
        if not self._is_over:
            self.advance(outcome)

    def _resume(self) -> None:
        if not self._is_over:
            self.advance([])


class _Round:
    """The answers to one Ask."""

    def __init__(self, drive: ProtocolDriver, ask: SendRequest, quorum: Quorum) -> None:
        self.drive = drive
        self.ask = ask
        self.grant = ask.request.reply_type
        self.grants = ask.grants
        self.quorum = quorum
        self.answers: Replies = []

    def on_answer(self, node_id: int, answer: PeerResult) -> None:
        """Counts it; resumes the conversation once the vote is decided."""
        if type(answer) is Refused:  # late or not: the clock absorbs every ballot that it is told
            self.drive._context.ballots.absorb(answer.highest)
        if self.drive._round is not self:
            return
        self.answers.append((node_id, answer))
        is_granted = type(answer) is self.grant if self.grants is None else self.grants(answer)
        verdict = self.quorum.add(is_granted, node_id)
        if verdict is VoteResult.PENDING:
            return
        waits = self.ask.linger if verdict is VoteResult.ACHIEVED else self.ask.wait_for_all
        if waits and self.quorum.outstanding:
            return
        self.drive.advance(self.answers)
