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
from kvstore.cluster.locks.wait_queue import TICKETS_PER_MS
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

MANAGER_CHECK_S = 0.1
"""How often the desk looks whether a keeper has changed, or died, while somebody waits for it."""
ANNOUNCE_INTERVAL_S = 2.0
"""How often a keeper is told of all who wait, whether it knows them or not."""
ANNOUNCED_MAX = 1_000
"""Waiters in one message."""
LEASE_USED_SHARE_MAX = 0.25
"""Of a lease: what may have passed of it when its holder is told."""
RELEASE_TIMEOUT_S = 5.0
"""How long it is tried to give a grant back that nobody was told of; then its lease ends it."""
DELIVERED_MAX = 20_000
"""Grants remembered to have been told."""
NUMBER_BITS = 60
"""Of the first waiter's number: two runs of a node never meet, and a signed word has room for all that follow."""

ProxyRequest = LockConfirm | LockOffer | CollectWaiters


class LockWaiter:
    """One client that asks for a lock."""

    def __init__(self, entry: WaiterEntry, client: WaiterConnection, waits: bool, now_s: float) -> None:
        self.entry = entry
        self.client = client
        self.waits = waits
        self.outcome: asyncio.Future[LockStepOutcome | None] = asyncio.get_running_loop().create_future()
        """What became of it; None where the client has gone."""
        self.confirmed_s = now_s
        """When the client was last known to be there, before the grant."""
        self.manager_id = -1
        self.announced_s = float("-inf")
        """The slot of the node that has it in its line, or is being told of it, and since when."""
        self.attempts = 0
        """How often a keeper was asked for it."""

    def finish(self, outcome: LockStepOutcome | None) -> None:
        """The first end counts."""
        set_result_once(self.outcome, outcome)


class LockProxy:
    """Who waits for locks at this node, and the steps that its clients ask for."""

    def __init__(self, context: ProtocolContext, topology: Callable[[], Topology], own_id: int, tasks: Tasks) -> None:
        self._context = context
        self._topology = topology
        self._own_id = own_id
        self._tasks = tasks
        self._clock = context.clock
        self._waiters: dict[int, LockWaiter] = {}
        self._delivered: OrderedDict[int, int] = OrderedDict()
        """Number -> the fence of the grant that its client was told of."""
        self._last_number = self._forgotten_up_to = context.random.getrandbits(NUMBER_BITS)
        """Not from 0: a keeper may still have those in its line who waited before this node died, and would offer
        their grants to others of the same number. Of numbers up to the second one only those in _told are known."""
        self._announcing: asyncio.Task[None] | None = None
        self._closed_reason = ""

    def __len__(self) -> int:
        return len(self._waiters)

    # -- what clients ask --------------------------------------------------------------------------------------

    async def acquire(
        self,
        key: bytes,
        request: LockRequest,
        wait_s: float,
        timeout_s: float,
        client: WaiterConnection,
        waited_s: float = 0.0,
    ) -> AcquireOutcome | None:
        """See ClusterLocks. None where the wait is over, or nobody is there any more to be told."""
        deadline_s = self._clock.monotonic_s() + wait_s
        self._last_number += 1
        ticket = max(1, self._clock.wall_ms() - round(waited_s * 1000)) * TICKETS_PER_MS if waited_s else 0
        entry = WaiterEntry(key, self._own_id, self._last_number, ticket, request)
        while True:
            waiter = LockWaiter(entry, client, wait_s > 0, self._clock.monotonic_s())
            left_s = deadline_s - waiter.confirmed_s if waiter.waits else timeout_s
            outcome = await self._wait_for_outcome(waiter, left_s, timeout_s)
            if isinstance(outcome, Unknown):
                self._release_undelivered(key, request.token)
            if not isinstance(outcome, LockGranted):
                assert not isinstance(outcome, LockQueued | LockReleased | LockNotHeld)
                return outcome
            result = await self._renew_if_stale(waiter, outcome, timeout_s)
            if result is not None:
                return result
            entry = waiter.entry  # its lease was over before it could be told: it has its place in the line again

    async def _wait_for_outcome(self, waiter: LockWaiter, left_s: float, timeout_s: float) -> LockStepOutcome | None:
        """What the keeper makes of it, within that time."""
        number = waiter.entry.number
        if waiter.waits:
            if self._closed_reason:
                return self._unavailable()
            self._waiters[number] = waiter
            waiter.client.on_disconnect(partial(waiter.finish, None))
            self._announcing = self._tasks.keep_running(self._announcing, self._announce, "announce who waits")
        self._send_acquire(waiter, timeout_s)
        ends_s = self._clock.monotonic_s() + left_s

        def look() -> float:
            left_s = ends_s - self._clock.monotonic_s()
            if left_s <= 0:
                waiter.finish(None if waiter.waits else Unknown(self._topology().majority, 0, (), None))
            elif not waiter.waits and not self._can_reply(waiter.manager_id):
                self._send_acquire(waiter, left_s)
            return left_s if waiter.waits else min(left_s, MANAGER_CHECK_S)

        try:
            return await await_with_timer(
                waiter.outcome, left_s if waiter.waits else min(left_s, MANAGER_CHECK_S), look
            )
        finally:
            is_delivered = number in self._delivered  # then the keeper knows
            if self._waiters.pop(number, None) is not None and waiter.manager_id >= 0 and not is_delivered:
                withdraw = LockWithdraw(waiter.entry.key, self._own_id, number)
                self._context.transport.send(waiter.manager_id, withdraw, _ignore)

    async def _renew_if_stale(
        self, waiter: LockWaiter, granted: LockGranted, timeout_s: float
    ) -> AcquireOutcome | None:
        """What its client is told of the grant; None where it is over already."""
        key = waiter.entry.key
        request = waiter.entry.request
        if not waiter.client.is_connected:
            self._release_undelivered(key, request.token)
            return granted
        if self._clock.monotonic_s() - waiter.confirmed_s <= request.ttl_ms / 1000 * LEASE_USED_SHARE_MAX:
            return granted
        renewed = await self.renew(key, request.token, timeout_s)
        if isinstance(renewed, LockGranted):
            return renewed
        if isinstance(renewed, LockNotHeld):
            return None
        self._release_undelivered(key, request.token)
        return Unknown(self._topology().majority, 0, (), None)

    async def renew(self, key: bytes, token: bytes, timeout_s: float) -> RenewOutcome:
        """See ClusterLocks."""
        outcome = await self._renew_or_release(key, token, False, timeout_s)
        assert not isinstance(outcome, LockReleased)
        return outcome

    async def release(self, key: bytes, token: bytes, timeout_s: float) -> ReleaseOutcome:
        """See ClusterLocks."""
        outcome = await self._renew_or_release(key, token, True, timeout_s)
        assert not isinstance(outcome, LockGranted)
        return outcome

    def stop_waiting(self, reason: str) -> None:
        """From now on nobody can wait here; those who do are told so."""
        self._closed_reason = reason
        for waiter in list(self._waiters.values()):
            waiter.finish(self._unavailable())

    def _unavailable(self) -> ReplicasUnavailable:
        return ReplicasUnavailable(self._topology().majority, 0, (), self._closed_reason)

    # -- asking the keeper -------------------------------------------------------------------------------------

    def _send_acquire(self, waiter: LockWaiter, timeout_s: float) -> None:
        """Asks the key's primary for the lock, or who is next in line to be it, until one could be asked.

        May be called again when that one is silent: asking twice takes no second grant, and one that comes too late
        is given back.
        """
        key = waiter.entry.key
        deadline_s = self._clock.monotonic_s() + timeout_s
        waiter.attempts = attempt = waiter.attempts + 1
        candidates = self._manager_candidates(key)
        if isinstance(candidates, ReplicasUnavailable):
            waiter.finish(candidates)
            return

        def offer() -> None:
            budget_s = deadline_s - self._clock.monotonic_s()
            if not candidates or budget_s <= 0:
                waiter.finish(ReplicasUnavailable(self._topology().majority, 0, ()))
                return
            waiter.manager_id, waiter.announced_s = candidates.pop(0), self._clock.monotonic_s()
            acquire = LockAcquire(waiter.entry, waiter.waits, int(budget_s * BUDGET_SHARE * 1000))
            self._context.transport.send(waiter.manager_id, acquire, answered)

        def answered(node_id: int, reply: PeerResult) -> None:
            if isinstance(reply, LockStepReply):
                if waiter.attempts == attempt or isinstance(reply.outcome, LockGranted):
                    self._on_acquire_outcome(waiter, reply.outcome)
            elif waiter.attempts != attempt:
                return
            elif not isinstance(reply, NoReply) or not reply.sent:
                offer()
            elif not waiter.waits:  # else whoever becomes the keeper is told of it
                waiter.finish(Unknown(self._topology().majority, 0, (), None))

        offer()

    def _on_acquire_outcome(self, waiter: LockWaiter, outcome: LockStepOutcome) -> None:
        if isinstance(outcome, LockQueued):
            self._placed(waiter, outcome.ticket)
        elif not isinstance(outcome, LockGranted):
            waiter.finish(outcome)
        elif not self._deliver(waiter, outcome):
            self._release_undelivered(waiter.entry.key, waiter.entry.request.token)

    def _deliver(self, waiter: LockWaiter, granted: LockGranted) -> bool | None:
        """Whether the client is, or was, told of this very grant; None where that can't be said."""
        number = waiter.entry.number
        if waiter.outcome.done() or not waiter.client.is_connected:
            return self._was_delivered(number, granted)
        self._delivered[number] = granted.fence
        if len(self._delivered) > DELIVERED_MAX:
            forgotten, _ = self._delivered.popitem(last=False)
            self._forgotten_up_to = max(self._forgotten_up_to, forgotten)
        waiter.finish(granted)
        return True

    def _was_delivered(self, number: int, granted: LockGranted) -> bool | None:
        """Of one that waits no longer, see _tell(). False: its client was told of no grant, and never will be."""
        fence = self._delivered.get(number)
        if fence is not None:
            return fence == granted.fence or None  # it may have renewed this one, though it was told of another
        return False if self._forgotten_up_to < number <= self._last_number else None

    def _placed(self, waiter: LockWaiter, ticket: int) -> None:
        one = waiter.entry
        waiter.entry = WaiterEntry(one.key, one.node_id, one.number, ticket, one.request)

    def _manager_candidates(self, key: bytes) -> list[int] | ReplicasUnavailable:
        """Whom to ask, in this order; why there is no use in asking."""
        topology = self._topology()
        alive = self._context.peer_health.writable(topology.replicas_of(key), needs_space=False)
        if len(alive) < topology.majority:
            return ReplicasUnavailable(topology.majority, len(alive), topology.names(alive))
        return alive

    async def _renew_or_release(
        self, key: bytes, token: bytes, is_release: bool, timeout_s: float
    ) -> LockGranted | LockReleased | LockNotHeld | ReplicasUnavailable | NodeOverloaded | Unknown:
        """Renewing twice does no harm, nor does releasing; so whoever may have done it is not waited for."""
        candidates = self._manager_candidates(key)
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
            reply = await self._send_step(node_id, step, deadline_s)
            if isinstance(reply, LockStepReply):
                outcome = reply.outcome
                assert not isinstance(outcome, LockBusy | LockQueued)
                if isinstance(outcome, LockNotHeld) and is_release and may_be_done:
                    break  # by the one that was asked before, or the token never held it
                return outcome
            may_be_done = may_be_done or (isinstance(reply, NoReply) and reply.sent)
        return Unknown(majority, 0, (), None) if may_be_done else ReplicasUnavailable(majority, 0, ())

    async def _send_step(self, node_id: int, step: LockStep, deadline_s: float) -> PeerResult:
        """What comes from that node, until the deadline, or until it seems to have died."""
        answered: asyncio.Future[PeerResult] = asyncio.get_running_loop().create_future()
        self._context.transport.send(node_id, step, lambda _, reply: set_result_once(answered, reply))

        def look() -> float:
            left_s = deadline_s - self._clock.monotonic_s()
            if left_s <= 0 or not self._can_reply(node_id):
                set_result_once(answered, NoReply(sent=True))
            return min(left_s, MANAGER_CHECK_S)

        return await await_with_timer(answered, min(deadline_s - self._clock.monotonic_s(), MANAGER_CHECK_S), look)

    def _can_reply(self, node_id: int) -> bool:
        """One that stops still answers what it was asked."""
        peer_health = self._context.peer_health
        is_finishing = peer_health.flags.get(node_id) == HealthFlag.LEAVING and peer_health.is_readable(node_id)
        return is_finishing or peer_health.is_writable(node_id, needs_space=False)

    def _release_undelivered(self, key: bytes, token: bytes) -> None:
        """Nobody was told of this grant, if there is one."""
        self._tasks.spawn(self.release(key, token, RELEASE_TIMEOUT_S), "give a lock back")

    # -- what keepers ask --------------------------------------------------------------------------------------

    def handle(self, request: ProxyRequest, respond: Respond, token: int) -> None:
        """Answers a keeper at once."""
        match request:
            case LockConfirm(number=number):
                respond(token, LockWaiterReply(self._confirm(number)))
            case LockOffer(number=number, granted=granted):
                respond(token, LockWaiterReply(self._on_offer(number, granted)))
            case CollectWaiters(partition=partition):
                respond(token, CollectWaitersReply(self._waiters_in_partition(partition)))

    def _confirm(self, number: int) -> bool:
        waiter = self._waiters.get(number)
        if waiter is None or waiter.outcome.done() or not waiter.client.is_connected:
            return False
        waiter.confirmed_s = self._clock.monotonic_s()
        return True

    def _on_offer(self, number: int, granted: LockGranted) -> bool | None:
        waiter = self._waiters.get(number)
        return self._was_delivered(number, granted) if waiter is None else self._deliver(waiter, granted)

    def _waiters_in_partition(self, partition: int) -> list[WaiterEntry]:
        partitions = self._topology().partitions
        return [
            waiter.entry
            for waiter in self._waiters.values()
            if not waiter.outcome.done() and partition_of(waiter.entry.key, partitions) == partition
        ]

    # -- announcing --------------------------------------------------------------------------------------------

    async def _announce(self) -> None:
        while self._waiters:
            await asyncio.sleep(MANAGER_CHECK_S)
            self._announce_due()

    def _announce_due(self) -> None:
        """Tells keepers of those who wait: each that has changed, and the others every now and then."""
        now_s = self._clock.monotonic_s()
        topology = self._topology()
        managers: dict[bytes, int | None] = {}
        due: defaultdict[int, list[LockWaiter]] = defaultdict(list)
        for waiter in self._waiters.values():
            key = waiter.entry.key
            if key not in managers:
                managers[key] = self._context.peer_health.primary_of(topology.replicas_of(key))
            manager_id = managers[key]
            if manager_id is not None and (
                manager_id != waiter.manager_id or now_s - waiter.announced_s >= ANNOUNCE_INTERVAL_S
            ):
                waiter.manager_id = manager_id
                waiter.announced_s = now_s
                due[manager_id].append(waiter)
        for manager_id, waiters in due.items():
            for start in range(0, len(waiters), ANNOUNCED_MAX):
                chunk = waiters[start : start + ANNOUNCED_MAX]
                message = RegisterWaiters([waiter.entry for waiter in chunk])
                self._context.transport.send(manager_id, message, partial(self._noted, chunk))

    def _noted(self, waiters: list[LockWaiter], node_id: int, reply: PeerResult) -> None:
        if isinstance(reply, LockQueueReply):
            for number, ticket in reply.tickets:
                waiter = self._waiters.get(number)
                if waiter is not None:
                    self._placed(waiter, ticket)
        else:
            for waiter in waiters:
                waiter.manager_id = -1  # it is told again at the next look


def _ignore(node_id: int, reply: PeerResult) -> None:
    """Nothing follows from it."""
