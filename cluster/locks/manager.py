"""The keeper: what the primary of a lock's key does for it. It grants in the order of arrival, and watches the leases.

Who holds a lock is in the register and nowhere else: two nodes that both take themselves for the keeper can do no harm,
they only don't know each other's lines. Here, in memory, is what may be lost with the node: who waits, and since when
each grant has been seen (lease_watch.py). The next keeper asks all desks who waits before it grants anything, and
begins to watch anew.

    a lock is free          released, or its lease is over: whoever is first in the line is asked for (LockConfirm), the
                            grant is written, and its desk is told (LockOffer)
    its client has gone     the desk says so: before the grant the next one has the turn, after it the grant is given
                            back at once, if nobody else can have told it
    its node is silent      its waiters are passed over for a moment; the others don't wait for them
    it is released          and somebody waits: one change of the register takes the one grant away and makes the other

Nothing is polled and nothing is written for those who wait. Only a line looks at its register now and then, once for
all in it, in case another node took itself for the keeper and the lock was released there.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import Callable, Coroutine
from functools import partial
from heapq import heappop, heappush
from itertools import islice
from typing import Any

import structlog

from kvstore.cluster.link.transport import send_request
from kvstore.cluster.locks.replicated_register import ReplicatedRegisters, why_not_changed
from kvstore.cluster.locks.wait_queue import STAMPS_PER_MS, Line
from kvstore.cluster.model.locks.lease_tracker import LeaseTracker
from kvstore.cluster.model.locks.lock import RegisterLock
from kvstore.cluster.model.locks.outcomes import (
    LockBusy,
    LockGranted,
    LockNotHeld,
    LockQueued,
    LockReleased,
    WaiterStatus,
)
from kvstore.cluster.model.locks.register import RegisterError
from kvstore.cluster.model.locks.state import GrantId, LockGrant, LockRequest, LockState, decode, encode
from kvstore.cluster.protocol.lock_messages import (
    CollectWaiters,
    CollectWaitersReply,
    InspectLocks,
    InspectLocksReply,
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
from kvstore.cluster.runtime.clock import Clock
from kvstore.cluster.runtime.tasks import Tasks, set_result_once
from kvstore.storage.keyspace import partition_of

CONFIRM_S = 0.3
"""How long a desk may take to say that its client is still there: far above a healthy answer."""
SILENT_S = 1.0
"""How long the waiters of a node that did not say so are passed over, before it is asked again."""
MUSTER_S = 0.1
"""How long a new keeper waits for the desks to say who waits: one of them may have been paused with the keeper before.
Only the order rests on it."""
TICK_S = 0.1
STEP_S = 5.0
"""How long one change of a register may take that no client waits for."""
LOOK_AGAIN_S = 2.0
"""How often a line looks whether the lock is free that nobody here has heard of being released."""
PAUSE_S = 0.2
"""After a change that could not be made, as when a majority is lost."""
REST_S_MIN = 0.005
"""A lease that is just over is not asked about in a busy loop."""
NAMED_MAX = 25
"""Waiters of one lock that are named to who looks: those of a whole page of locks fit a frame."""

Request = LockAcquire | LockStep | RegisterWaiters | LockWithdraw | InspectLocks
Step = Callable[[], Coroutine[Any, Any, None]]
log = structlog.get_logger()


class Keeper:
    """The locks whose keys this node is the primary of."""

    def __init__(self, registers: ReplicatedRegisters, tasks: Tasks) -> None:
        self._registers = registers
        self._context = registers.context
        self._topology = registers.topology
        self._tasks = tasks
        self._clock = self._context.clock
        self._watch = LeaseTracker(self._context.clock)
        self._kept: dict[bytes, KeptLock] = {}
        self._reigns: dict[int, asyncio.Future[None]] = {}
        """Partition -> done once its desks have said who waits. Only while this node is its primary."""
        self._silent_until_s: dict[int, float] = {}
        self._ends: list[tuple[float, bytes]] = []
        """When the leases of which locks may be over: a heap with each lock once."""
        self._watched: set[bytes] = set()
        self.unanswered = 0
        """Steps that desks wait for."""

    def retire(self) -> None:
        """This node stops: what it is still asked for is proposed by its successors."""
        self._registers.has_retired = True

    # -- what desks ask ----------------------------------------------------------------------------------------

    def handle(self, request: Request, age_ms: int, respond: Respond, token: int) -> None:
        """Does what a desk asks; respond(token, reply) follows."""

        async def answer(step: Coroutine[Any, Any, LockStepOutcome]) -> None:
            try:
                outcome = await step
            except RegisterError as error:
                outcome = why_not_changed(error)
            finally:
                self.unanswered -= 1
            respond(token, LockStepReply(outcome))

        self.unanswered += isinstance(request, LockAcquire | LockStep)
        match request:
            case LockAcquire(waiting=waiting, waits=waits):
                left_s = max(0.001, (request.budget_ms - age_ms) / 1000)
                kept = self._keep(waiting.key)
                kept.submit(lambda: answer(kept.acquire(waiting, waits, left_s)))
            case LockStep(key=key, token=secret):
                left_s = max(0.001, (request.budget_ms - age_ms) / 1000)
                kept = self._keep(key)
                if request.is_release:
                    kept.submit(lambda: answer(kept.release(secret, left_s)))
                else:
                    self._tasks.spawn(answer(kept.renew(secret, left_s)), "renew a lock")
            case RegisterWaiters(waiting=announced):
                respond(token, LockQueueReply([(one.number, self._keep(one.key).add(one)) for one in announced]))
            case LockWithdraw(key=key):
                if key in self._kept:
                    self._kept[key].line.remove(request.node_id, request.number)
                respond(token, LockQueueReply([]))
            case InspectLocks(locks=locks):
                lines = [self._look(key, value) for key, value in locks]
                respond(token, InspectLocksReply(lines, [self._head(key) for key, _ in locks]))

    def _head(self, key: bytes) -> list[WaiterStatus]:
        first = islice(self._kept[key].line, NAMED_MAX) if key in self._kept else ()
        name_of = self._topology().name_of
        return [WaiterStatus(one.request.owner, name_of(one.node_id), one.ticket // STAMPS_PER_MS) for one in first]

    def _look(self, key: bytes, value: bytes) -> tuple[int, list[tuple[int, float]]]:
        state = decode(value)
        self._watch.observe_reported(key, state)
        self.seen(key)
        kept = self._kept.get(key)
        if kept is not None and len(state.grants) < state.permits:
            kept.may_be_free()
        left = [(grant.fence, self._watch.remaining_s(key, grant)) for grant in state.grants]
        return len(kept.line) if kept is not None else 0, left

    def _keep(self, key: bytes) -> KeptLock:
        kept = self._kept.get(key)
        if kept is None:
            lock = RegisterLock(key, self._registers.of(key), self._watch)
            kept = self._kept[key] = KeptLock(lock, self._watch, self, self._clock, self._tasks)
        return kept

    # -- what it does for each of its locks --------------------------------------------------------------------

    async def reign(self, key: bytes) -> None:
        """Returns once all who wait for the lock are known here, as far as they can be.

        Where another node is the primary, whoever asks here could not reach it: nobody is mustered.
        """
        partition = partition_of(key, self._topology().partitions)
        mustered = self._reigns.get(partition)
        if mustered is None:
            if not self._registers.is_own(key):
                return
            mustered = self._reigns[partition] = asyncio.get_running_loop().create_future()
            self._muster(partition, mustered)
        if not mustered.done():
            await asyncio.wait([mustered], timeout=MUSTER_S)
            set_result_once(mustered, None)

    def _muster(self, partition: int, mustered: asyncio.Future[None]) -> None:
        transport = self._context.transport
        asked = {member.node_id for member in self._topology().members if transport.is_alive(member.node_id)}

        def answered(node_id: int, answer: PeerResult) -> None:
            if isinstance(answer, CollectWaitersReply):
                for waiting in answer.waiting:
                    self._keep(waiting.key).add(waiting)
            asked.discard(node_id)
            if not asked:
                set_result_once(mustered, None)

        for node_id in list(asked):
            transport.send(node_id, CollectWaiters(partition), answered)

    async def confirm(self, waiting: WaiterEntry) -> bool | None:
        """Whether its client is still there; None where its node does not say."""
        answer = await send_request(self._context.transport, waiting.node_id, LockConfirm(waiting.number), CONFIRM_S)
        if isinstance(answer, LockWaiterReply):
            return answer.yes
        self._silent_until_s[waiting.node_id] = self._clock.monotonic_s() + SILENT_S
        return None

    def offer(self, waiting: WaiterEntry, grant: LockGrant) -> None:
        """Tells its desk that its wish is granted; a grant that surely nobody is or was told of is given back."""
        offer = LockOffer(waiting.number, granted(grant, waiting.request))
        self._context.transport.send(waiting.node_id, offer, partial(self._offered, waiting, grant))

    def _offered(self, waiting: WaiterEntry, grant: LockGrant, node_id: int, answer: PeerResult) -> None:
        is_told = answer.yes if isinstance(answer, LockWaiterReply) else None
        if is_told:
            return
        if is_told is None and (grant.renewals or (isinstance(answer, NoReply) and answer.sent)):
            # Its client may have been told: by this offer or, where the grant was found and not made, by another
            # keeper's, before its desk died. If not, its desk announces it again, and is offered the same grant.
            log.info("a lock is granted, and nobody knows whether its holder was told", node_id=node_id)
            return
        kept = self._keep(waiting.key)
        kept.submit(partial(kept.give_back, grant))

    def released(self, key: bytes, state: LockState | None) -> None:
        """Where another node has become its keeper meanwhile, those in that one's line would wait for a free lock."""
        if state is not None and len(state.grants) < state.permits and not self._registers.is_own(key):
            for node_id in self._topology().replicas_of(key):
                self._context.transport.send(node_id, InspectLocks([(key, encode(state))]), lambda *_: None)

    def silent(self) -> frozenset[int]:
        """The nodes whose waiters are passed over for now."""
        if not self._silent_until_s:
            return frozenset()
        now_s = self._clock.monotonic_s()
        self._silent_until_s = {
            node_id: until_s for node_id, until_s in self._silent_until_s.items() if until_s > now_s
        }
        return frozenset(self._silent_until_s)

    def seen(self, key: bytes) -> None:
        """The lock was looked at: its leases are to be watched."""
        ends_s = self._watch.next_expiry_s(key)
        if ends_s is not None and key not in self._watched:
            self._watched.add(key)
            heappush(self._ends, (self._clock.monotonic_s() + ends_s, key))

    def idle(self, key: bytes) -> None:
        """Nobody waits for the lock, and there is nothing to do."""
        self._kept.pop(key, None)

    # -- what time brings --------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Ends leases that are over though nobody waits for them, and notices where this node is no longer primary."""
        while True:
            await asyncio.sleep(TICK_S)
            self._end_leases()
            self._abdicate()

    def _end_leases(self) -> None:
        now_s = self._clock.monotonic_s()
        while self._ends and self._ends[0][0] <= now_s:
            _, key = heappop(self._ends)
            self._watched.discard(key)
            if not self._watch.expired_grants(key):
                self.seen(key)  # it was renewed, or granted anew
            elif self._registers.is_own(key):
                kept = self._keep(key)
                kept.submit(kept.expire)

    def _abdicate(self) -> None:
        replica_ids = self._topology().replica_ids
        for partition in list(self._reigns):
            if not self._registers.leads(replica_ids[partition]):
                set_result_once(self._reigns.pop(partition), None)


class KeptLock:
    """One lock that somebody asks for: who waits, and the work on it, one piece at a time."""

    def __init__(self, lock: RegisterLock, watch: LeaseTracker, keeper: Keeper, clock: Clock, tasks: Tasks) -> None:
        self._lock = lock
        self._watch = watch
        self._keeper = keeper
        self._clock = clock
        self._tasks = tasks
        self.line = Line()
        self._steps: deque[Step] = deque()
        self._is_doubtful = True
        """Whether the register is to be looked at, whatever was last seen of it."""
        self._seen_s = clock.monotonic_s()
        self._wake = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    # -- what is asked of it -----------------------------------------------------------------------------------

    def add(self, waiting: WaiterEntry) -> int:
        """Somebody waits; its stamp."""
        stamp = self.line.add(waiting, self._clock.monotonic_s(), self._clock.wall_ms())
        self._begin()
        return stamp

    def may_be_free(self) -> None:
        """Another node has seen a permit left."""
        self._is_doubtful = True
        self._wake.set()

    def submit(self, step: Step) -> None:
        """Does this once what was asked before it is done."""
        self._steps.append(step)
        self._begin()

    async def acquire(self, waiting: WaiterEntry, waits: bool, timeout_s: float) -> LockStepOutcome:
        """A step: grants the wish, or puts it in the line. Raises RegisterError."""
        if not self.line:
            grant = await self._lock.acquire(waiting.request, timeout_s)
            self._seen()
            if grant is not None:
                return granted(grant, waiting.request)
        return LockQueued(self.add(waiting)) if waits else self._busy(waiting.request)

    async def renew(self, token: bytes, timeout_s: float) -> LockStepOutcome:
        """No step: a lease that runs must not wait for the line's work. Raises RegisterError."""
        grant = await self._lock.renew(token, timeout_s)
        self._seen()
        permits = self._lock.state.permits if self._lock.state is not None else 1
        return LockNotHeld() if grant is None else LockGranted(grant.owner, grant.fence, grant.ttl_ms, permits)

    async def release(self, token: bytes, timeout_s: float, only: GrantId | None = None) -> LockStepOutcome:
        """A step: gives the grant back, and to who is next in the same change, if somebody is.

        only: this very grant, not renewed since, or none. Raises RegisterError.
        """
        heir = await self._next_confirmed() if self.line else None
        wish = None if heir is None else heir.request
        try:
            given_back, grant = await self._lock.release_to_next(token, wish, timeout_s, only)
        except RegisterError:
            self._is_doubtful = True
            raise
        self._seen()
        self._keeper.released(self._lock.key, self._lock.state)
        if heir is not None and grant is not None:
            self._give(heir, grant)
        return LockNotHeld() if given_back is None else LockReleased(given_back.fence)

    async def expire(self) -> None:
        """A step: takes away what is over, so that everybody sees that nobody holds it."""
        try:
            await self._lock.expire(STEP_S)
        except RegisterError as error:
            log.info("a lease is over, and could not be ended yet", reason=str(error))
        self._seen()

    async def give_back(self, grant: LockGrant) -> None:
        """A step: nobody can be told of this grant, so it ends at once. Tried until it is done, or its lease over.

        If it was renewed meanwhile, it was another keeper that found it, and its holder may have been told there.
        """
        try:
            await self.release(grant.token, STEP_S, grant.identity)
        except RegisterError:
            if not self._watch.expired_grants(self._lock.key):
                await asyncio.sleep(PAUSE_S)
                self.submit(partial(self.give_back, grant))

    # -- the work ----------------------------------------------------------------------------------------------

    def _begin(self) -> None:
        self._wake.set()
        self._task = self._tasks.keep_running(self._task, self._run, "keep a lock")

    async def _run(self) -> None:
        try:
            while self._steps or self.line:
                await self._keeper.reign(self._lock.key)
                self._wake.clear()
                if self._steps:
                    await self._steps.popleft()()
                elif not self._may_be_had() or not await self._grant_next():
                    await self._rest()
        finally:
            self._keeper.idle(self._lock.key)

    def _may_be_had(self) -> bool:
        """Whether it is worth trying: there is a permit left, or a lease is over, or nobody knows."""
        state = self._lock.state
        if state is None or self._is_doubtful or self._watch.expired_grants(self._lock.key):
            return True
        return len(state.grants) < state.permits

    async def _grant_next(self) -> bool:
        """Grants to whoever is first and there; False where that was not to be."""
        waiting = await self._next_confirmed()
        if waiting is None:
            return not self.line
        self._is_doubtful = False
        try:
            grant = await self._lock.acquire(waiting.request, STEP_S)
        except RegisterError as error:
            log.info("a lock could not be granted yet", reason=str(error))
            self._is_doubtful = True
            await asyncio.sleep(PAUSE_S)
            return True
        self._seen()
        if grant is not None:
            self._give(waiting, grant)
        return grant is not None

    async def _next_confirmed(self) -> WaiterEntry | None:
        """The first in the line whose client is there; None where there is none just now."""
        while (waiting := self.line.first(self._clock.monotonic_s(), self._keeper.silent())) is not None:
            is_there = await self._keeper.confirm(waiting)
            if is_there:
                return waiting
            if is_there is False:
                self.line.remove(waiting.node_id, waiting.number)
        return None

    async def _rest(self) -> None:
        """Until somebody asks for something, a lease is over, or it is time to look again."""
        ends_s = self._watch.next_expiry_s(self._lock.key)
        look_s = self._seen_s + LOOK_AGAIN_S - self._clock.monotonic_s()  # however often it is woken meanwhile
        if look_s <= 0:
            self._is_doubtful, self._seen_s = True, self._clock.monotonic_s()
        longest_s = look_s if ends_s is None else min(ends_s, look_s)
        if self._keeper.silent():
            longest_s = min(longest_s, PAUSE_S)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(max(longest_s, REST_S_MIN)):
                await self._wake.wait()

    def _give(self, waiting: WaiterEntry, grant: LockGrant) -> None:
        self.line.remove(waiting.node_id, waiting.number)
        self._keeper.offer(waiting, grant)

    def _seen(self) -> None:
        self._seen_s = self._clock.monotonic_s()
        self._keeper.seen(self._lock.key)
        self._wake.set()

    def _busy(self, wish: LockRequest) -> LockBusy:
        state = self._lock.state
        if state is None or state.is_free:  # others wait, and come first
            first = self.line.first(self._clock.monotonic_s(), ())
            return LockBusy(first.request.owner if first is not None else "", 0.0, wish.permits)
        return LockBusy(state.grants[0].owner, self._watch.next_expiry_s(self._lock.key) or 0.0, state.permits)


def granted(grant: LockGrant, wish: LockRequest) -> LockGranted:
    """What is told of a grant."""
    return LockGranted(grant.owner, grant.fence, grant.ttl_ms, wish.permits)
