"""The desk: the node that a client came to. It holds the client's connection, and speaks with the keeper for it.

A wait lives here. The keeper has it in a line, which is lost with the keeper; so the desk announces who waits to
whoever is the primary of the lock's key, when that changes and every now and then, and each keeps its place.

A grant is told only after a look at the time. The keeper counts the lease from when it saw the grant, the client from
when it asked or was told; between the two stands what this node knows, when the client was last known to be there
before the grant. If that is long ago, by the lease's measure, the grant is renewed before it is told.

A grant that can't be told is given back: its client has gone, or was told something else meanwhile. Which grants were
told is remembered for a while, for two keepers may offer the same one.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict, defaultdict
from collections.abc import Callable
from functools import partial

from kvstore.cluster.coordination.driver import BUDGET_SHARE, ProtocolContext
from kvstore.cluster.locks.wait_queue import STAMPS_PER_MS
from kvstore.cluster.membership.health import HealthFlag
from kvstore.cluster.membership.topology import Topology
from kvstore.cluster.model.locks.outcomes import (
    AcquireOutcome,
    LockBusy,
    LockGranted,
    LockNotHeld,
    LockQueued,
    LockReleased,
    ReleaseOutcome,
    RenewOutcome,
    WaiterConnection,
)
from kvstore.cluster.model.locks.state import LockRequest
from kvstore.cluster.model.requests import NodeOverloaded, ReplicasUnavailable, Unknown
from kvstore.cluster.protocol.lock_messages import (
    CollectWaiters,
    CollectWaitersReply,
    LockAcquire,
    LockConfirm,
    LockOffer,
    LockQueueReply,
    LockStep,
    LockStepOutcome,
    LockStepReply,
    LockWaiterReply,
    LockWithdraw,
    RegisterWaiters,
    WaiterEntry,
)
from kvstore.cluster.protocol.messages import NoReply, PeerResult, Respond
from kvstore.cluster.runtime.tasks import Tasks, await_with_timer, set_result_once
from kvstore.storage.keyspace import partition_of

TICK_S = 0.1
"""How often the desk looks whether a keeper has changed, or died, while somebody waits for it."""
ANNOUNCE_S = 2.0
"""How often a keeper is told of all who wait, whether it knows them or not."""
ANNOUNCED_MAX = 1_000
"""Waiters in one message."""
FRESH_SHARE = 0.25
"""Of a lease: what may have passed of it when its holder is told."""
GIVE_BACK_S = 5.0
"""How long it is tried to give a grant back that nobody was told of; then its lease ends it."""
TOLD_MAX = 20_000
"""Grants remembered to have been told."""
NUMBER_BITS = 60
"""Of the first waiter's number: two runs of a node never meet, and a signed word has room for all that follow."""

DeskRequest = LockConfirm | LockOffer | CollectWaiters


class _Waiter:
    """One client that asks for a lock."""

    def __init__(self, waiting: WaiterEntry, client: WaiterConnection, waits: bool, now_s: float) -> None:
        self.waiting = waiting
        self.client = client
        self.waits = waits
        self.ended: asyncio.Future[LockStepOutcome | None] = asyncio.get_running_loop().create_future()
        """What became of it; None where the client has gone."""
        self.confirmed_s = now_s
        """When the client was last known to be there, before the grant."""
        self.keeper = -1
        self.announced_s = float("-inf")
        """The slot of the node that has it in its line, or is being told of it, and since when."""
        self.asked = 0
        """How often a keeper was asked for it."""

    def end(self, how: LockStepOutcome | None) -> None:
        """The first end counts."""
        set_result_once(self.ended, how)


class LockDesk:
    """Who waits for locks at this node, and the steps that its clients ask for."""

    def __init__(self, context: ProtocolContext, topology: Callable[[], Topology], own_id: int, tasks: Tasks) -> None:
        self._context = context
        self._topology = topology
        self._own_id = own_id
        self._tasks = tasks
        self._clock = context.clock
        self._waiters: dict[int, _Waiter] = {}
        self._told: OrderedDict[int, int] = OrderedDict()
        """Number -> the fence of the grant that its client was told of."""
        self._numbers = self._forgotten = context.random.getrandbits(NUMBER_BITS)
        """Not from 0: a keeper may still have those in its line who waited before this node died, and would offer
        their grants to others of the same number. Of numbers up to the second one only those in _told are known."""
        self._announcing: asyncio.Task[None] | None = None
        self._closed = ""

    def __len__(self) -> int:
        return len(self._waiters)

    # -- what clients ask --------------------------------------------------------------------------------------

    async def acquire(
        self,
        key: bytes,
        wish: LockRequest,
        wait_s: float,
        timeout_s: float,
        client: WaiterConnection,
        waited_s: float = 0.0,
    ) -> AcquireOutcome | None:
        """See ClusterLocks. None where the wait is over, or nobody is there any more to be told."""
        deadline_s = self._clock.monotonic_s() + wait_s
        self._numbers += 1
        stamp = max(1, self._clock.wall_ms() - round(waited_s * 1000)) * STAMPS_PER_MS if waited_s else 0
        waiting = WaiterEntry(key, self._own_id, self._numbers, stamp, wish)
        while True:
            waiter = _Waiter(waiting, client, wait_s > 0, self._clock.monotonic_s())
            left_s = deadline_s - waiter.confirmed_s if waiter.waits else timeout_s
            outcome = await self._ended(waiter, left_s, timeout_s)
            if isinstance(outcome, Unknown):
                self._give_back(key, wish.token)
            if not isinstance(outcome, LockGranted):
                assert not isinstance(outcome, LockQueued | LockReleased | LockNotHeld)
                return outcome
            told = await self._fresh(waiter, outcome, timeout_s)
            if told is not None:
                return told
            waiting = waiter.waiting  # its lease was over before it could be told: it has its place in the line again

    async def _ended(self, waiter: _Waiter, left_s: float, timeout_s: float) -> LockStepOutcome | None:
        """What the keeper makes of it, within that time."""
        number = waiter.waiting.number
        if waiter.waits:
            if self._closed:
                return self._unavailable()
            self._waiters[number] = waiter
            waiter.client.on_disconnect(partial(waiter.end, None))
            self._announcing = self._tasks.keep_running(self._announcing, self._announce, "announce who waits")
        self._ask(waiter, timeout_s)
        ends_s = self._clock.monotonic_s() + left_s

        def look() -> float:
            left_s = ends_s - self._clock.monotonic_s()
            if left_s <= 0:
                waiter.end(None if waiter.waits else Unknown(self._topology().majority, 0, (), None))
            elif not waiter.waits and not self._is_there(waiter.keeper):
                self._ask(waiter, left_s)
            return left_s if waiter.waits else min(left_s, TICK_S)

        try:
            return await await_with_timer(waiter.ended, left_s if waiter.waits else min(left_s, TICK_S), look)
        finally:
            is_told = number in self._told  # then the keeper knows
            if self._waiters.pop(number, None) is not None and waiter.keeper >= 0 and not is_told:
                withdraw = LockWithdraw(waiter.waiting.key, self._own_id, number)
                self._context.transport.send(waiter.keeper, withdraw, _ignore)

    async def _fresh(self, waiter: _Waiter, granted: LockGranted, timeout_s: float) -> AcquireOutcome | None:
        """What its client is told of the grant; None where it is over already."""
        key = waiter.waiting.key
        wish = waiter.waiting.request
        if not waiter.client.is_connected:
            self._give_back(key, wish.token)
            return granted
        if self._clock.monotonic_s() - waiter.confirmed_s <= wish.ttl_ms / 1000 * FRESH_SHARE:
            return granted
        renewed = await self.renew(key, wish.token, timeout_s)
        if isinstance(renewed, LockGranted):
            return renewed
        if isinstance(renewed, LockNotHeld):
            return None
        self._give_back(key, wish.token)
        return Unknown(self._topology().majority, 0, (), None)

    async def renew(self, key: bytes, token: bytes, timeout_s: float) -> RenewOutcome:
        """See ClusterLocks."""
        outcome = await self._step(key, token, False, timeout_s)
        assert not isinstance(outcome, LockReleased)
        return outcome

    async def release(self, key: bytes, token: bytes, timeout_s: float) -> ReleaseOutcome:
        """See ClusterLocks."""
        outcome = await self._step(key, token, True, timeout_s)
        assert not isinstance(outcome, LockGranted)
        return outcome

    def stop_waiting(self, reason: str) -> None:
        """From now on nobody can wait here; those who do are told so."""
        self._closed = reason
        for waiter in list(self._waiters.values()):
            waiter.end(self._unavailable())

    def _unavailable(self) -> ReplicasUnavailable:
        return ReplicasUnavailable(self._topology().majority, 0, (), self._closed)

    # -- asking the keeper -------------------------------------------------------------------------------------

    def _ask(self, waiter: _Waiter, timeout_s: float) -> None:
        """Asks the key's primary for the lock, or who is next in line to be it, until one could be asked.

        May be called again when that one is silent: asking twice takes no second grant, and one that comes too late
        is given back.
        """
        key = waiter.waiting.key
        deadline_s = self._clock.monotonic_s() + timeout_s
        waiter.asked = this = waiter.asked + 1
        candidates = self._keepers(key)
        if isinstance(candidates, ReplicasUnavailable):
            waiter.end(candidates)
            return

        def offer() -> None:
            budget_s = deadline_s - self._clock.monotonic_s()
            if not candidates or budget_s <= 0:
                waiter.end(ReplicasUnavailable(self._topology().majority, 0, ()))
                return
            waiter.keeper, waiter.announced_s = candidates.pop(0), self._clock.monotonic_s()
            acquire = LockAcquire(waiter.waiting, waiter.waits, int(budget_s * BUDGET_SHARE * 1000))
            self._context.transport.send(waiter.keeper, acquire, answered)

        def answered(node_id: int, answer: PeerResult) -> None:
            if isinstance(answer, LockStepReply):
                if waiter.asked == this or isinstance(answer.outcome, LockGranted):
                    self._answered(waiter, answer.outcome)
            elif waiter.asked != this:
                return
            elif not isinstance(answer, NoReply) or not answer.sent:
                offer()
            elif not waiter.waits:  # else whoever becomes the keeper is told of it
                waiter.end(Unknown(self._topology().majority, 0, (), None))

        offer()

    def _answered(self, waiter: _Waiter, outcome: LockStepOutcome) -> None:
        if isinstance(outcome, LockQueued):
            self._placed(waiter, outcome.ticket)
        elif not isinstance(outcome, LockGranted):
            waiter.end(outcome)
        elif not self._tell(waiter, outcome):
            self._give_back(waiter.waiting.key, waiter.waiting.request.token)

    def _tell(self, waiter: _Waiter, granted: LockGranted) -> bool | None:
        """Whether the client is, or was, told of this very grant; None where that can't be said."""
        number = waiter.waiting.number
        if waiter.ended.done() or not waiter.client.is_connected:
            return self._was_told(number, granted)
        self._told[number] = granted.fence
        if len(self._told) > TOLD_MAX:
            forgotten, _ = self._told.popitem(last=False)
            self._forgotten = max(self._forgotten, forgotten)
        waiter.end(granted)
        return True

    def _was_told(self, number: int, granted: LockGranted) -> bool | None:
        """Of one that waits no longer, see _tell(). False: its client was told of no grant, and never will be."""
        fence = self._told.get(number)
        if fence is not None:
            return fence == granted.fence or None  # it may have renewed this one, though it was told of another
        return False if self._forgotten < number <= self._numbers else None

    def _placed(self, waiter: _Waiter, stamp: int) -> None:
        one = waiter.waiting
        waiter.waiting = WaiterEntry(one.key, one.node_id, one.number, stamp, one.request)

    def _keepers(self, key: bytes) -> list[int] | ReplicasUnavailable:
        """Whom to ask, in this order; why there is no use in asking."""
        topology = self._topology()
        alive = self._context.peer_health.writable(topology.replicas_of(key), needs_space=False)
        if len(alive) < topology.majority:
            return ReplicasUnavailable(topology.majority, len(alive), topology.names(alive))
        return alive

    async def _step(
        self, key: bytes, token: bytes, is_release: bool, timeout_s: float
    ) -> LockGranted | LockReleased | LockNotHeld | ReplicasUnavailable | NodeOverloaded | Unknown:
        """Renewing twice does no harm, nor does releasing; so whoever may have done it is not waited for."""
        candidates = self._keepers(key)
        if isinstance(candidates, ReplicasUnavailable):
            return candidates
        majority = self._topology().majority
        deadline_s = self._clock.monotonic_s() + timeout_s
        may_be_done = False
        for node_id in candidates:
            left_s = deadline_s - self._clock.monotonic_s()
            if left_s <= 0:
                break
            step = LockStep(key, token, is_release, int(left_s * BUDGET_SHARE * 1000))
            answer = await self._answer(node_id, step, deadline_s)
            if isinstance(answer, LockStepReply):
                outcome = answer.outcome
                assert not isinstance(outcome, LockBusy | LockQueued)
                if isinstance(outcome, LockNotHeld) and is_release and may_be_done:
                    break  # by the one that was asked before, or the token never held it
                return outcome
            may_be_done = may_be_done or (isinstance(answer, NoReply) and answer.sent)
        return Unknown(majority, 0, (), None) if may_be_done else ReplicasUnavailable(majority, 0, ())

    async def _answer(self, node_id: int, step: LockStep, deadline_s: float) -> PeerResult:
        """What comes from that node, until the deadline, or until it seems to have died."""
        answered: asyncio.Future[PeerResult] = asyncio.get_running_loop().create_future()
        self._context.transport.send(node_id, step, lambda _, answer: set_result_once(answered, answer))

        def look() -> float:
            left_s = deadline_s - self._clock.monotonic_s()
            if left_s <= 0 or not self._is_there(node_id):
                set_result_once(answered, NoReply(sent=True))
            return min(left_s, TICK_S)

        return await await_with_timer(answered, min(deadline_s - self._clock.monotonic_s(), TICK_S), look)

    def _is_there(self, node_id: int) -> bool:
        """One that stops still answers what it was asked."""
        roster = self._context.peer_health
        is_finishing = roster.flags.get(node_id) == HealthFlag.LEAVING and roster.is_readable(node_id)
        return is_finishing or roster.is_writable(node_id, needs_space=False)

    def _give_back(self, key: bytes, token: bytes) -> None:
        """Nobody was told of this grant, if there is one."""
        self._tasks.spawn(self.release(key, token, GIVE_BACK_S), "give a lock back")

    # -- what keepers ask --------------------------------------------------------------------------------------

    def handle(self, request: DeskRequest, respond: Respond, token: int) -> None:
        """Answers a keeper at once."""
        match request:
            case LockConfirm(number=number):
                respond(token, LockWaiterReply(self._confirm(number)))
            case LockOffer(number=number, granted=granted):
                respond(token, LockWaiterReply(self._offered(number, granted)))
            case CollectWaiters(partition=partition):
                respond(token, CollectWaitersReply(self._muster(partition)))

    def _confirm(self, number: int) -> bool:
        waiter = self._waiters.get(number)
        if waiter is None or waiter.ended.done() or not waiter.client.is_connected:
            return False
        waiter.confirmed_s = self._clock.monotonic_s()
        return True

    def _offered(self, number: int, granted: LockGranted) -> bool | None:
        waiter = self._waiters.get(number)
        return self._was_told(number, granted) if waiter is None else self._tell(waiter, granted)

    def _muster(self, partition: int) -> list[WaiterEntry]:
        partitions = self._topology().partitions
        return [
            waiter.waiting
            for waiter in self._waiters.values()
            if not waiter.ended.done() and partition_of(waiter.waiting.key, partitions) == partition
        ]

    # -- announcing --------------------------------------------------------------------------------------------

    async def _announce(self) -> None:
        while self._waiters:
            await asyncio.sleep(TICK_S)
            self._announce_due()

    def _announce_due(self) -> None:
        """Tells keepers of those who wait: each that has changed, and the others every now and then."""
        now_s = self._clock.monotonic_s()
        topology = self._topology()
        keepers: dict[bytes, int | None] = {}
        due: defaultdict[int, list[_Waiter]] = defaultdict(list)
        for waiter in self._waiters.values():
            key = waiter.waiting.key
            if key not in keepers:
                keepers[key] = self._context.peer_health.primary_of(topology.replicas_of(key))
            keeper = keepers[key]
            if keeper is not None and (keeper != waiter.keeper or now_s - waiter.announced_s >= ANNOUNCE_S):
                waiter.keeper = keeper
                waiter.announced_s = now_s
                due[keeper].append(waiter)
        for keeper, waiters in due.items():
            for start in range(0, len(waiters), ANNOUNCED_MAX):
                some = waiters[start : start + ANNOUNCED_MAX]
                message = RegisterWaiters([waiter.waiting for waiter in some])
                self._context.transport.send(keeper, message, partial(self._noted, some))

    def _noted(self, waiters: list[_Waiter], node_id: int, answer: PeerResult) -> None:
        if isinstance(answer, LockQueueReply):
            for number, stamp in answer.tickets:
                waiter = self._waiters.get(number)
                if waiter is not None:
                    self._placed(waiter, stamp)
        else:
            for waiter in waiters:
                waiter.keeper = -1  # it is told again at the next look


def _ignore(node_id: int, answer: PeerResult) -> None:
    """Nothing follows from it."""
