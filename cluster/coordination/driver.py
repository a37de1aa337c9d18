"""Runs the generator-based algorithms of the protocol package (the proposer and the readers) over the network.

A generator yields steps that say which replicas to ask and how many must agree. ProtocolDriver sends the requests,
counts the replies and resumes the generator. There is no task, future or lock per replica: replies arrive through
callbacks, and a reply to a finished round is ignored. One periodic timer checks the deadlines and slow replicas of all
protocol runs, so that no run needs its own timer.
"""

import asyncio
from collections.abc import Callable, Generator, Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial
from random import Random
from typing import Any, assert_never

from msgspec.structs import replace

from kvstore.cluster.link.outgoing import OnReply
from kvstore.cluster.link.transport import Transport
from kvstore.cluster.membership.health import PeerHealth
from kvstore.cluster.membership.topology import Topology
from kvstore.cluster.protocol.messages.replication import (
    Accept,
    Accepted,
    Change,
    ChangeOutcome,
    PeerRequest,
    PeerResult,
    Prepare,
    ReadRecord,
    Refused,
    UnderEpoch,
)
from kvstore.cluster.protocol.quorum import Quorum, VoteCounter, VoteResult
from kvstore.cluster.protocol.steps import Backoff, Propose, Replies, SendRequest, Step
from kvstore.cluster.runtime.ballot_clock import BallotClock
from kvstore.cluster.runtime.clock import Clock
from kvstore.cluster.runtime.tasks import call_safely
from kvstore.cluster.runtime.ticks import TickScheduler

DEADLINE_CHECK_S = 0.02
"""How often the deadlines of running requests are checked. This is also the precision of every timeout."""
SLOW_REPLICA_S = 0.1
"""How long a read or write waits for a slow replica before it continues without that replica, in addition to the
round trip to a replica at another site.

The value is far above a healthy reply time and far below a request timeout. The wait doubles each time that it runs
out. Late replies are ignored, so with a fixed wait a slow network would never deliver enough replies in time.
"""
BUDGET_SHARE = 0.95
"""The fraction of a request's remaining time that is given to a peer when the request is passed on. The rest of the
time lets the peer's reply arrive before the deadline, because even an error reply says more than a timeout.
"""
BACKOFF_S_MIN = 0.004
"""The initial pause before a proposal is retried. The pause doubles and has jitter, so that two proposers do not block
each other forever.
"""
BACKOFF_S_MAX = 0.25
"""The longest pause before a proposal is retried."""


class HasDeadline:
    """The base class of operations whose deadline and slow replicas the DeadlineTimer monitors."""

    deadline_s = float("inf")
    slow_after_s = float("inf")
    epoch = float("inf")
    """The topology epoch under which the operation sends requests to replicas, or infinity if it sends none."""

    def expire(self, now_s: float) -> None:
        """Handle the passing of `deadline_s`. The timer drops the operation unless this sets a later deadline."""
        raise NotImplementedError

    def on_slow_replicas(self) -> None:
        """React to slow replicas. The timer calls this method on every check while `slow_after_s` is in the past."""


class DeadlineTimer:
    """Periodically notifies operations whose deadline has passed or whose replicas are slow.

    The timer runs only while at least one operation is registered.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._items: dict[HasDeadline, None] = {}
        self._is_running = False

    def __len__(self) -> int:
        return len(self._items)

    def __iter__(self) -> Iterator[HasDeadline]:
        return iter(self._items)

    def add(self, item: HasDeadline) -> None:
        """Start monitoring an operation's `deadline_s` and `slow_after_s`."""
        self._items[item] = None
        if not self._is_running:
            self._is_running = True
            asyncio.get_running_loop().call_later(DEADLINE_CHECK_S, self._check)

    def discard(self, item: HasDeadline) -> None:
        """Stop monitoring an operation, if it is registered."""
        self._items.pop(item, None)

    def _check(self) -> None:
        now_s = self._clock.monotonic_s()
        for item in list(self._items):
            if item not in self._items:
                continue  # An earlier callback in this pass has finished or removed the operation.
            if now_s >= item.deadline_s:
                self.discard(item)
                call_safely(item.expire, now_s)
                if now_s < item.deadline_s < float("inf"):
                    self._items[item] = None
            elif now_s >= item.slow_after_s:
                call_safely(item.on_slow_replicas)
        self._is_running = bool(self._items)
        if self._is_running:
            asyncio.get_running_loop().call_later(DEADLINE_CHECK_S, self._check)


OnOutcome = Callable[[ChangeOutcome], None]
Submit = Callable[[bytes, Change, int, float, OnOutcome], None]
"""A function (key, change, needed, deadline_s, on_outcome) that sends a write to the primary of its key."""


@dataclass(eq=False)
class ProtocolContext:
    """The services that all reads and writes on a node share, such as the transport, clocks and deadline timer."""

    transport: Transport
    ballots: BallotClock
    clock: Clock
    random: Random
    peer_health: PeerHealth
    epoch: int = 0
    """The epoch of the topology that this node currently uses."""
    ticks: TickScheduler = field(default_factory=TickScheduler)
    submit: Submit = field(init=False, repr=False)
    """Sends a write to the primary of its key. It is set later, because the coordinator needs this context."""

    def __post_init__(self) -> None:
        self.deadlines = DeadlineTimer(self.clock)

    def are_all_sick_or_down(self, node_ids: Iterable[int]) -> bool:
        return all(node_id in self.peer_health.sick or self.transport.is_quiet(node_id) for node_id in node_ids)

    def is_any_healthy(self, node_ids: Iterable[int]) -> bool:
        return not self.are_all_sick_or_down(filter(self.peer_health.is_writable, node_ids))

    def for_epoch(self, epoch: float, request: PeerRequest) -> PeerRequest:
        """Label a request with the topology epoch in which its operation started, if the epoch has changed since.

        An unlabelled request is sent under the node's current epoch.
        """
        return request if epoch >= self.epoch else UnderEpoch(int(epoch), request)  # type: ignore[arg-type]


class ProtocolDriver(HasDeadline):
    """Does the network I/O for one read or write algorithm on one key, until the algorithm finishes or times out."""

    def __init__(
        self,
        context: ProtocolContext,
        key: bytes,
        steps: Generator[Step, Replies, Any],
        deadline_s: float,
        on_end: Callable[[Any], None],
        on_expire: Callable[[], None],
        topology: Topology | None = None,
        *,
        node_ids: tuple[int, ...] | None = None,
        votes: VoteCounter | None = None,
    ) -> None:
        """Set up the driver for `steps`, a generator that implements a read or write algorithm.

        Exactly one of two callbacks is called: `on_end` with the generator's return value, or `on_expire` at the
        deadline. The replicas `node_ids` and the rule `votes` for counting them default to those that `topology` has
        for the key. Without a topology, the requests belong to no epoch.
        """
        if topology is not None:
            self.epoch = topology.epoch
            votes = votes or topology.votes_of(key)
            node_ids = topology.replicas_of(key) if node_ids is None else node_ids
        self._votes = votes or len
        self._context = context
        self._key = key
        self._steps = steps
        self._node_ids = node_ids or ()
        self.deadline_s = deadline_s
        self._wait_s = SLOW_REPLICA_S + context.peer_health.distances.longest_s(self._node_ids)
        self._on_end = on_end
        self._on_expire = on_expire
        self._round: _Round | None = None
        self._were_slow: Iterable[int] = ()
        """The replicas that an earlier round has given up on. No round lingers for them again."""
        self.on_accepted: Callable[[int], None] | None = None
        """Called with the id of each replica that grants the accept for which the algorithm is waiting."""
        self.on_late_reply: OnReply | None = None
        """Called with each reply that arrives after the algorithm has stopped waiting for it."""

    def start(self) -> None:
        """Register the read or write with the deadline timer, and start its algorithm."""
        self._context.deadlines.add(self)
        self.advance(None)

    def advance(self, replies: Replies | ChangeOutcome | None) -> None:
        """Pass the latest replies to the read or write algorithm, and do what it asks next: send, wait or propose."""
        self._round = None
        self.slow_after_s = float("inf")
        try:
            step = self._steps.send(replies)  # type: ignore[arg-type]
        except StopIteration as stop:
            self._context.deadlines.discard(self)
            self._on_end(stop.value)
            return
        if type(step) is SendRequest:
            self._send(step)
        elif type(step) is Backoff:
            self._back_off(step)
        elif type(step) is Propose:
            self._context.submit(self._key, step.change, step.needed, self.deadline_s, self._resume)
        else:
            assert_never(step)

    def expire(self, now_s: float) -> None:
        """End the read or write because its deadline has passed. Replies that arrive later are ignored."""
        self._round = None
        self._steps.close()
        self.deadline_s = float("-inf")
        self._on_expire()

    @property
    def _is_expired(self) -> bool:
        return self.deadline_s == float("-inf")

    def on_slow_replicas(self) -> None:
        """Stop waiting for slow replicas, if the read or write can continue with the replies that it has so far."""
        round_ = self._round
        if round_ is None:
            return
        enough = round_.quorum.result is VoteResult.ACHIEVED
        if round_.step.hedge or (round_.step.linger and enough) or self._waits_in_vain(round_):
            self._wait_s *= 2
            self._were_slow = self._missing(round_)
            self.advance(round_.replies)

    def _waits_in_vain(self, round_: _Round) -> bool:
        """Return True if the missing replicas are sick or down, and another one may grant a new attempt."""
        context = self._context
        return context.are_all_sick_or_down(self._missing(round_)) and (
            any(type(reply) is Refused for _, reply in round_.replies) or context.is_any_healthy(round_.failed_voters)
        )

    def are_only_slow_replicas_missing(self, round_: _Round) -> bool:
        missing = self._missing(round_)
        if round_.step.linger:
            missing.difference_update(self._were_slow)
        return all(map(self._context.peer_health.read_penalty, missing))

    def _missing(self, round_: _Round) -> set[int]:
        return set(round_.step.node_ids or self._node_ids).difference(node_id for node_id, _ in round_.replies)

    def _send(self, step: SendRequest) -> None:
        context = self._context
        if self._is_expired:
            return
        if type(step.request) is not ReadRecord and not context.ballots.check_durable():  # A read has no ballot.
            context.ballots.when_durable(partial(self._send, step))
            return
        if self.epoch < context.epoch - 1:  # No replica serves this epoch any longer.
            self.deadline_s = context.clock.monotonic_s()
            return
        node_ids = step.node_ids or self._node_ids
        self._round = round_ = _Round(self, step, Quorum(step.needed, node_ids, self._votes))
        if step.hedge or step.linger:
            self.slow_after_s = context.clock.monotonic_s() + self._wait_s
        for node_id in node_ids:
            request = step.request
            if node_id == step.value_from:
                assert type(request) is ReadRecord
                request = replace(request, value=True)
            context.transport.send(node_id, context.for_epoch(self.epoch, request), round_.on_reply)

    def _back_off(self, backoff: Backoff) -> None:
        longest = min(BACKOFF_S_MIN * 2.0 ** min(backoff.attempt, 64), BACKOFF_S_MAX)
        delay = longest * (0.5 + self._context.random.random() / 2)
        asyncio.get_running_loop().call_later(delay, self._resume, [])

    def _resume(self, result: Replies | ChangeOutcome) -> None:
        if not self._is_expired:
            self.advance(result)


class _Round:
    """Collects the replicas' replies to one request, and counts them toward a quorum."""

    def __init__(self, driver: ProtocolDriver, step: SendRequest, quorum: Quorum) -> None:
        self.driver = driver
        self.step = step
        self.quorum = quorum
        self.replies: Replies = []
        self.failed_voters: list[int] = []
        """The replicas that did not grant a Paxos prepare or accept, for example because they were down."""

    def on_reply(self, node_id: int, reply: PeerResult) -> None:
        """Count a replica's reply, and resume the read or write once a quorum is reached or has become impossible."""
        if type(reply) is Refused:  # The ballot clock absorbs ballots from late replies too.
            self.driver._context.ballots.absorb(reply.highest)
        if self.driver._round is not self:
            if self.driver.on_late_reply is not None:
                self.driver.on_late_reply(node_id, reply)
            return
        self.replies.append((node_id, reply))
        if self.driver.on_accepted is not None and type(reply) is Accepted:
            self.driver.on_accepted(node_id)
        is_granted = (
            type(reply) is self.step.request.reply_type if self.step.grants is None else self.step.grants(reply)
        )
        result = self.quorum.add(is_granted, node_id)
        if result is VoteResult.PENDING:
            is_vote = type(self.step.request) is Prepare or type(self.step.request) is Accept
            if is_vote and not (is_granted or self.step.hedge or self.step.linger):
                self.failed_voters.append(node_id)
                self.driver.slow_after_s = float("-inf")
            return
        waits = self.step.linger if result is VoteResult.ACHIEVED else self.step.wait_for_all
        if waits and self.quorum.outstanding and not self.driver.are_only_slow_replicas_missing(self):
            return
        self.driver.advance(self.replies)
