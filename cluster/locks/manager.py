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
from kvstore.cluster.locks.replicated_register import ReplicatedRegisters, change_failure_of
from kvstore.cluster.locks.wait_queue import TICKETS_PER_MS, LockWaitQueue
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

CONFIRM_TIMEOUT_S = 0.3
"""How long a desk may take to say that its client is still there: far above a healthy answer."""
SKIP_UNRESPONSIVE_S = 1.0
"""How long the waiters of a node that did not say so are passed over, before it is asked again."""
COLLECT_TIMEOUT_S = 0.1
"""How long a new keeper waits for the desks to say who waits: one of them may have been paused with the keeper before.
Only the order rests on it."""
LEASE_CHECK_S = 0.1
CHANGE_TIMEOUT_S = 5.0
"""How long one change of a register may take that no client waits for."""
RECHECK_S = 2.0
"""How often a line looks whether the lock is free that nobody here has heard of being released."""
RETRY_DELAY_S = 0.2
"""After a change that could not be made, as when a majority is lost."""
SLEEP_S_MIN = 0.005
"""A lease that is just over is not asked about in a busy loop."""
LISTED_WAITERS_MAX = 25
"""Waiters of one lock that are named to who looks: those of a whole page of locks fit a frame."""

ManagerRequest = LockAcquire | LockStep | RegisterWaiters | LockWithdraw | InspectLocks
Step = Callable[[], Coroutine[Any, Any, None]]
log = structlog.get_logger()


class LockManager:
    """The locks whose keys this node is the primary of."""

    def __init__(self, registers: ReplicatedRegisters, tasks: Tasks) -> None:
        self._registers = registers
        self._context = registers.context
        self._topology = registers.topology
        self._tasks = tasks
        self._clock = self._context.clock
        self._leases = LeaseTracker(self._context.clock)
        self._locks: dict[bytes, ManagedLock] = {}
        self._collections: dict[int, asyncio.Future[None]] = {}
        """Partition -> done once its desks have said who waits. Only while this node is its primary."""
        self._unresponsive_until_s: dict[int, float] = {}
        self._expiry_heap: list[tuple[float, bytes]] = []
        """When the leases of which locks may be over: a heap with each lock once."""
        self._scheduled_keys: set[bytes] = set()
        self.pending_requests = 0
        """Steps that desks wait for."""

    def step_down(self) -> None:
        """This node stops: what it is still asked for is proposed by its successors."""
        self._registers.has_stepped_down = True

    # -- what desks ask ----------------------------------------------------------------------------------------

    def handle(self, request: ManagerRequest, age_ms: int, respond: Respond, token: int) -> None:
        """Does what a desk asks; respond(token, reply) follows."""

        async def answer(step: Coroutine[Any, Any, LockStepOutcome]) -> None:
            try:
                outcome = await step
            except RegisterError as error:
                outcome = change_failure_of(error)
            finally:
                self.pending_requests -= 1
            respond(token, LockStepReply(outcome))

        self.pending_requests += isinstance(request, LockAcquire | LockStep)
        match request:
            case LockAcquire(waiting=waiting, waits=waits):
                left_s = max(0.001, (request.budget_ms - age_ms) / 1000)
                lock = self._managed_lock(waiting.key)
                lock.submit(lambda: answer(lock.acquire(waiting, waits, left_s)))
            case LockStep(key=key, token=secret):
                left_s = max(0.001, (request.budget_ms - age_ms) / 1000)
                lock = self._managed_lock(key)
                if request.is_release:
                    lock.submit(lambda: answer(lock.release(secret, left_s)))
                else:
                    self._tasks.spawn(answer(lock.renew(secret, left_s)), "renew a lock")
            case RegisterWaiters(waiting=announced):
                respond(
                    token,
                    LockQueueReply([(entry.number, self._managed_lock(entry.key).add(entry)) for entry in announced]),
                )
            case LockWithdraw(key=key):
                if key in self._locks:
                    self._locks[key].queue.remove(request.node_id, request.number)
                respond(token, LockQueueReply([]))
            case InspectLocks(locks=locks):
                queues = [self._inspect(key, value) for key, value in locks]
                respond(token, InspectLocksReply(queues, [self._first_waiters(key) for key, _ in locks]))

    def _first_waiters(self, key: bytes) -> list[WaiterStatus]:
        first = islice(self._locks[key].queue, LISTED_WAITERS_MAX) if key in self._locks else ()
        name_of = self._topology().name_of
        return [
            WaiterStatus(entry.request.owner, name_of(entry.node_id), entry.ticket // TICKETS_PER_MS) for entry in first
        ]

    def _inspect(self, key: bytes, value: bytes) -> tuple[int, list[tuple[int, float]]]:
        state = decode(value)
        self._leases.observe_reported(key, state)
        self.schedule_expiry(key)
        lock = self._locks.get(key)
        if lock is not None and len(state.grants) < state.permits:
            lock.request_recheck()
        remaining = [(grant.fence, self._leases.remaining_s(key, grant)) for grant in state.grants]
        return len(lock.queue) if lock is not None else 0, remaining

    def _managed_lock(self, key: bytes) -> ManagedLock:
        kept = self._locks.get(key)
        if kept is None:
            lock = RegisterLock(key, self._registers.of(key), self._leases)
            kept = self._locks[key] = ManagedLock(lock, self._leases, self, self._clock, self._tasks)
        return kept

    # -- what it does for each of its locks --------------------------------------------------------------------

    async def wait_for_takeover(self, key: bytes) -> None:
        """Returns once all who wait for the lock are known here, as far as they can be.

        Where another node is the primary, whoever asks here could not reach it: nobody is mustered.
        """
        partition = partition_of(key, self._topology().partitions)
        collected = self._collections.get(partition)
        if collected is None:
            if not self._registers.is_primary_of_key(key):
                return
            collected = self._collections[partition] = asyncio.get_running_loop().create_future()
            self._collect_waiters(partition, collected)
        if not collected.done():
            await asyncio.wait([collected], timeout=COLLECT_TIMEOUT_S)
            set_result_once(collected, None)

    def _collect_waiters(self, partition: int, collected: asyncio.Future[None]) -> None:
        transport = self._context.transport
        pending = {member.node_id for member in self._topology().members if transport.is_alive(member.node_id)}

        def answered(node_id: int, answer: PeerResult) -> None:
            if isinstance(answer, CollectWaitersReply):
                for waiting in answer.waiting:
                    self._managed_lock(waiting.key).add(waiting)
            pending.discard(node_id)
            if not pending:
                set_result_once(collected, None)

        for node_id in list(pending):
            transport.send(node_id, CollectWaiters(partition), answered)

    async def confirm(self, waiting: WaiterEntry) -> bool | None:
        """Whether its client is still there; None where its node does not say."""
        reply = await send_request(
            self._context.transport, waiting.node_id, LockConfirm(waiting.number), CONFIRM_TIMEOUT_S
        )
        if isinstance(reply, LockWaiterReply):
            return reply.yes
        self._unresponsive_until_s[waiting.node_id] = self._clock.monotonic_s() + SKIP_UNRESPONSIVE_S
        return None

    def offer(self, waiting: WaiterEntry, grant: LockGrant) -> None:
        """Tells its desk that its wish is granted; a grant that surely nobody is or was told of is given back."""
        offer = LockOffer(waiting.number, granted_outcome(grant, waiting.request))
        self._context.transport.send(waiting.node_id, offer, partial(self._on_offer_reply, waiting, grant))

    def _on_offer_reply(self, waiting: WaiterEntry, grant: LockGrant, node_id: int, reply: PeerResult) -> None:
        is_delivered = reply.yes if isinstance(reply, LockWaiterReply) else None
        if is_delivered:
            return
        if is_delivered is None and (grant.renewals or (isinstance(reply, NoReply) and reply.sent)):
            # Its client may have been told: by this offer or, where the grant was found and not made, by another
            # keeper's, before its desk died. If not, its desk announces it again, and is offered the same grant.
            log.info("a lock is granted, and nobody knows whether its holder was told", node_id=node_id)
            return
        lock = self._managed_lock(waiting.key)
        lock.submit(partial(lock.release_undelivered, grant))

    def on_released(self, key: bytes, state: LockState | None) -> None:
        """Where another node has become its keeper meanwhile, those in that one's line would wait for a free lock."""
        if state is not None and len(state.grants) < state.permits and not self._registers.is_primary_of_key(key):
            for node_id in self._topology().replicas_of(key):
                self._context.transport.send(node_id, InspectLocks([(key, encode(state))]), lambda *_: None)

    def unresponsive_nodes(self) -> frozenset[int]:
        """The nodes whose waiters are passed over for now."""
        if not self._unresponsive_until_s:
            return frozenset()
        now_s = self._clock.monotonic_s()
        self._unresponsive_until_s = {
            node_id: until_s for node_id, until_s in self._unresponsive_until_s.items() if until_s > now_s
        }
        return frozenset(self._unresponsive_until_s)

    def schedule_expiry(self, key: bytes) -> None:
        """The lock was looked at: its leases are to be watched."""
        expiry_s = self._leases.next_expiry_s(key)
        if expiry_s is not None and key not in self._scheduled_keys:
            self._scheduled_keys.add(key)
            heappush(self._expiry_heap, (self._clock.monotonic_s() + expiry_s, key))

    def on_idle(self, key: bytes) -> None:
        """Nobody waits for the lock, and there is nothing to do."""
        self._locks.pop(key, None)

    # -- what time brings --------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Ends leases that are over though nobody waits for them, and notices where this node is no longer primary."""
        while True:
            await asyncio.sleep(LEASE_CHECK_S)
            self._expire_leases()
            self._forget_lost_partitions()

    def _expire_leases(self) -> None:
        now_s = self._clock.monotonic_s()
        while self._expiry_heap and self._expiry_heap[0][0] <= now_s:
            _, key = heappop(self._expiry_heap)
            self._scheduled_keys.discard(key)
            if not self._leases.expired_grants(key):
                self.schedule_expiry(key)  # it was renewed, or granted anew
            elif self._registers.is_primary_of_key(key):
                lock = self._managed_lock(key)
                lock.submit(lock.expire)

    def _forget_lost_partitions(self) -> None:
        replica_ids = self._topology().replica_ids
        for partition in list(self._collections):
            if not self._registers.is_primary_among(replica_ids[partition]):
                set_result_once(self._collections.pop(partition), None)


class ManagedLock:
    """One lock that somebody asks for: who waits, and the work on it, one piece at a time."""

    def __init__(
        self, lock: RegisterLock, leases: LeaseTracker, manager: LockManager, clock: Clock, tasks: Tasks
    ) -> None:
        self._lock = lock
        self._leases = leases
        self._manager = manager
        self._clock = clock
        self._tasks = tasks
        self.queue = LockWaitQueue()
        self._steps: deque[Step] = deque()
        self._needs_recheck = True
        """Whether the register is to be looked at, whatever was last seen of it."""
        self._observed_s = clock.monotonic_s()
        self._wake = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    # -- what is asked of it -----------------------------------------------------------------------------------

    def add(self, waiting: WaiterEntry) -> int:
        """Somebody waits; its stamp."""
        ticket = self.queue.add(waiting, self._clock.monotonic_s(), self._clock.wall_ms())
        self._ensure_running()
        return ticket

    def request_recheck(self) -> None:
        """Another node has seen a permit left."""
        self._needs_recheck = True
        self._wake.set()

    def submit(self, step: Step) -> None:
        """Does this once what was asked before it is done."""
        self._steps.append(step)
        self._ensure_running()

    async def acquire(self, waiting: WaiterEntry, waits: bool, timeout_s: float) -> LockStepOutcome:
        """A step: grants the wish, or puts it in the line. Raises RegisterError."""
        if not self.queue:
            grant = await self._lock.acquire(waiting.request, timeout_s)
            self._on_state_observed()
            if grant is not None:
                return granted_outcome(grant, waiting.request)
        return LockQueued(self.add(waiting)) if waits else self._busy(waiting.request)

    async def renew(self, token: bytes, timeout_s: float) -> LockStepOutcome:
        """No step: a lease that runs must not wait for the line's work. Raises RegisterError."""
        grant = await self._lock.renew(token, timeout_s)
        self._on_state_observed()
        permits = self._lock.state.permits if self._lock.state is not None else 1
        return LockNotHeld() if grant is None else LockGranted(grant.owner, grant.fence, grant.ttl_ms, permits)

    async def release(self, token: bytes, timeout_s: float, only: GrantId | None = None) -> LockStepOutcome:
        """A step: gives the grant back, and to who is next in the same change, if somebody is.

        only: this very grant, not renewed since, or none. Raises RegisterError.
        """
        next_waiter = await self._next_confirmed() if self.queue else None
        request = None if next_waiter is None else next_waiter.request
        try:
            released, grant = await self._lock.release_to_next(token, request, timeout_s, only)
        except RegisterError:
            self._needs_recheck = True
            raise
        self._on_state_observed()
        self._manager.on_released(self._lock.key, self._lock.state)
        if next_waiter is not None and grant is not None:
            self._offer(next_waiter, grant)
        return LockNotHeld() if released is None else LockReleased(released.fence)

    async def expire(self) -> None:
        """A step: takes away what is over, so that everybody sees that nobody holds it."""
        try:
            await self._lock.expire(CHANGE_TIMEOUT_S)
        except RegisterError as error:
            log.info("a lease is over, and could not be ended yet", reason=str(error))
        self._on_state_observed()

    async def release_undelivered(self, grant: LockGrant) -> None:
        """A step: nobody can be told of this grant, so it ends at once. Tried until it is done, or its lease over.

        If it was renewed meanwhile, it was another keeper that found it, and its holder may have been told there.
        """
        try:
            await self.release(grant.token, CHANGE_TIMEOUT_S, grant.identity)
        except RegisterError:
            if not self._leases.expired_grants(self._lock.key):
                await asyncio.sleep(RETRY_DELAY_S)
                self.submit(partial(self.release_undelivered, grant))

    # -- the work ----------------------------------------------------------------------------------------------

    def _ensure_running(self) -> None:
        self._wake.set()
        self._task = self._tasks.keep_running(self._task, self._run, "keep a lock")

    async def _run(self) -> None:
        try:
            while self._steps or self.queue:
                await self._manager.wait_for_takeover(self._lock.key)
                self._wake.clear()
                if self._steps:
                    await self._steps.popleft()()
                elif not self._may_be_available() or not await self._grant_next():
                    await self._wait_for_work()
        finally:
            self._manager.on_idle(self._lock.key)

    def _may_be_available(self) -> bool:
        """Whether it is worth trying: there is a permit left, or a lease is over, or nobody knows."""
        state = self._lock.state
        if state is None or self._needs_recheck or self._leases.expired_grants(self._lock.key):
            return True
        return len(state.grants) < state.permits

    async def _grant_next(self) -> bool:
        """Grants to whoever is first and there; False where that was not to be."""
        waiting = await self._next_confirmed()
        if waiting is None:
            return not self.queue
        self._needs_recheck = False
        try:
            grant = await self._lock.acquire(waiting.request, CHANGE_TIMEOUT_S)
        except RegisterError as error:
            log.info("a lock could not be granted yet", reason=str(error))
            self._needs_recheck = True
            await asyncio.sleep(RETRY_DELAY_S)
            return True
        self._on_state_observed()
        if grant is not None:
            self._offer(waiting, grant)
        return grant is not None

    async def _next_confirmed(self) -> WaiterEntry | None:
        """The first in the line whose client is there; None where there is none just now."""
        while (waiting := self.queue.first(self._clock.monotonic_s(), self._manager.unresponsive_nodes())) is not None:
            is_waiting = await self._manager.confirm(waiting)
            if is_waiting:
                return waiting
            if is_waiting is False:
                self.queue.remove(waiting.node_id, waiting.number)
        return None

    async def _wait_for_work(self) -> None:
        """Until somebody asks for something, a lease is over, or it is time to look again."""
        expiry_s = self._leases.next_expiry_s(self._lock.key)
        recheck_s = self._observed_s + RECHECK_S - self._clock.monotonic_s()  # however often it is woken meanwhile
        if recheck_s <= 0:
            self._needs_recheck, self._observed_s = True, self._clock.monotonic_s()
        longest_s = recheck_s if expiry_s is None else min(expiry_s, recheck_s)
        if self._manager.unresponsive_nodes():
            longest_s = min(longest_s, RETRY_DELAY_S)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(max(longest_s, SLEEP_S_MIN)):
                await self._wake.wait()

    def _offer(self, waiting: WaiterEntry, grant: LockGrant) -> None:
        self.queue.remove(waiting.node_id, waiting.number)
        self._manager.offer(waiting, grant)

    def _on_state_observed(self) -> None:
        self._observed_s = self._clock.monotonic_s()
        self._manager.schedule_expiry(self._lock.key)
        self._wake.set()

    def _busy(self, request: LockRequest) -> LockBusy:
        state = self._lock.state
        if state is None or state.is_free:  # others wait, and come first
            first = self.queue.first(self._clock.monotonic_s(), ())
            return LockBusy(first.request.owner if first is not None else "", 0.0, request.permits)
        return LockBusy(state.grants[0].owner, self._leases.next_expiry_s(self._lock.key) or 0.0, state.permits)


def granted_outcome(grant: LockGrant, request: LockRequest) -> LockGranted:
    """What is told of a grant."""
    return LockGranted(grant.owner, grant.fence, grant.ttl_ms, request.permits)
