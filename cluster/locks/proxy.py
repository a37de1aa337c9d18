"""The lock proxy, which runs on the node that a client is connected to and talks to the lock manager for that client.

The proxy owns each wait. The manager's queue is only a copy, which the proxy refreshes (waiters.py).

The proxy checks the age of a grant before it delivers the grant to the client. The manager counts the lease from when
it saw the grant, while the client counts from when it sent its request or received the response. The proxy knows a time
that is certainly before the grant: when it last saw the client connected. If too much of the lease may have passed
since then, the proxy renews the lease first.

A grant that cannot be delivered, because the client has disconnected or has already received another response, is
released. The proxy remembers recently delivered grants, because two managers may offer the same grant.
"""

import asyncio
from collections import OrderedDict
from functools import partial
from typing import assert_never

from msgspec.structs import replace

from kvstore.cluster.coordination.driver import BUDGET_SHARE
from kvstore.cluster.coordination.forwarding.early_replies import choose_witnesses, with_witnesses
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.link.outgoing import OnReply
from kvstore.cluster.locks.wait_queue import TICKETS_PER_MS
from kvstore.cluster.locks.waiters import MANAGER_CHECK_S, LockWaiter, WaiterAnnouncer
from kvstore.cluster.membership.health import HealthFlag
from kvstore.cluster.model.locks.outcomes import (
    AcquireOutcome,
    LockBusy,
    LockFailure,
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
from kvstore.cluster.protocol.messages.locks import (
    CollectWaiters,
    CollectWaitersReply,
    LockAcquire,
    LockConfirm,
    LockOffer,
    LockStep,
    LockStepOutcome,
    LockStepReply,
    LockWaiterReply,
    LockWithdraw,
    WaiterEntry,
)
from kvstore.cluster.protocol.messages.replication import NoReply, PeerResult, Respond
from kvstore.cluster.runtime.tasks import await_with_timer, set_result_once
from kvstore.storage.keyspace import partition_of

LEASE_USED_SHARE_MAX = 0.25
"""If more than this fraction of a new lock's lease may have passed, it is renewed before the client gets the lock."""
FIRST_REPLY_SHARE = 0.5
"""A wait outlasts the lock manager's first reply, unless that reply takes more than this fraction of the timeout.

Otherwise a wait that is shorter than one write would fail even on a free lock.
"""
RELEASE_TIMEOUT_S = 5.0
"""The timeout for releasing a lock whose client never learned that it got it. If that fails, the lease just expires."""
DELIVERED_MAX = 20_000
"""How many recent lock acquisitions of its clients a node remembers, to notice when one is reported to it twice."""
DELIVERED_MS = 3_600_000
"""How long it remembers them. Forgetting one puts all earlier waiters in doubt, so this exceeds the longest wait."""
NUMBER_BITS = 60
"""The number of random bits in the first id that a node gives to a client that waits for a lock.

Later ids count up from there. The size is large enough that ids never repeat after a restart, and small enough that
they fit in a signed 64-bit integer.
"""

ProxyRequest = LockConfirm | LockOffer | CollectWaiters


class LockProxy:
    """Sends the lock requests of this node's clients to the lock managers, and tracks the clients that are waiting."""

    def __init__(self, services: NodeServices) -> None:
        self._context = services.context
        self._topology = services.topology
        self._services = services
        self._clock = services.context.clock
        self._waiters: dict[int, LockWaiter] = {}
        self._delivered: OrderedDict[int, tuple[int, int]] = OrderedDict()
        """The fencing token with which each recent waiting client got its lock, and the time, by waiter number."""
        self._last_number = services.context.random.getrandbits(NUMBER_BITS)
        """The number that identifies the most recent lock waiter on this node.

        Numbering starts at random, because a lock manager may still have waiters from before this node restarted. Their
        locks would otherwise go to new waiters with the same numbers.
        """
        self._forgotten_up_to = self._last_number
        """The highest waiter number that `_delivered` may have forgotten.

        Such a waiter may or may not have got its lock.
        """
        self._announcer = WaiterAnnouncer(services, self._waiters)
        self._closed_reason = ""

    def __len__(self) -> int:
        return len(self._waiters)

    # -- requests from clients ---------------------------------------------------------------------------------

    async def acquire(
        self,
        key: bytes,
        request: LockRequest,
        wait_s: float,
        timeout_s: float,
        client: WaiterConnection,
        waited_s: float = 0.0,
    ) -> AcquireOutcome | None:
        """Acquire the lock stored under `key`. ClusterLocks.acquire describes the arguments.

        Return None if the wait timed out or the client disconnected.
        """
        started_s = self._clock.monotonic_s()
        deadline_s = started_s + wait_s
        reply_by_s = started_s + FIRST_REPLY_SHARE * timeout_s
        self._last_number += 1
        ticket = max(1, self._clock.wall_ms() - round(waited_s * 1000)) * TICKETS_PER_MS if waited_s else 0
        entry = WaiterEntry(key, self._services.node_id, self._last_number, ticket, request)
        partition = partition_of(key, self._topology().partitions)
        while True:
            waiter = LockWaiter(entry, partition, client, wait_s > 0, self._clock.monotonic_s())
            left_s = deadline_s - waiter.confirmed_s if waiter.waits else timeout_s
            outcome = await self._wait_for_outcome(waiter, left_s, timeout_s, reply_by_s)
            if isinstance(outcome, Unknown):
                self._release_undelivered(key, request.token)
            if not isinstance(outcome, LockGranted):
                assert not isinstance(outcome, LockQueued | LockReleased | LockNotHeld)
                return outcome
            result = await self._renew_if_stale(waiter, outcome, timeout_s)
            if result is not None:
                return result
            entry = waiter.entry  # The lease expired before delivery, so wait again with the same ticket.

    async def _wait_for_outcome(
        self, waiter: LockWaiter, left_s: float, timeout_s: float, reply_by_s: float
    ) -> LockStepOutcome | None:
        """Send a waiter's request to the lock manager, and wait up to `left_s` seconds for the outcome.

        If the manager has not replied by then, a waiting client keeps waiting for that reply until `reply_by_s`.
        """
        number = waiter.entry.number
        if waiter.waits:
            if self._closed_reason:
                return self._unavailable()
            self._waiters[number] = waiter
            waiter.client.on_disconnect(partial(waiter.finish, None))
            self._announcer.ensure_running()
        self._send_acquire(waiter, timeout_s)
        ends_s = self._clock.monotonic_s() + left_s

        def check_progress() -> float:
            now_s = self._clock.monotonic_s()
            left_s = ends_s - now_s
            if left_s <= 0 and waiter.waits and not waiter.is_queued:
                waiter.is_wait_over = True
                left_s = reply_by_s - now_s
            if left_s <= 0:
                waiter.finish(None if waiter.waits else Unknown(self._topology().majority, 0, (), None))
            elif not waiter.waits and not self._can_reply(waiter.manager_id):
                self._send_acquire(waiter, left_s)
            return left_s if waiter.waits else min(left_s, MANAGER_CHECK_S)

        first_check_s = left_s if waiter.waits else min(left_s, MANAGER_CHECK_S)
        try:
            return await await_with_timer(waiter.outcome, first_check_s, check_progress)
        finally:
            is_delivered = number in self._delivered  # If so, the manager has already dequeued the waiter.
            if self._waiters.pop(number, None) is not None and waiter.manager_id >= 0 and not is_delivered:
                withdraw = LockWithdraw(waiter.entry.key, waiter.entry.node_id, number)
                self._services.notify([waiter.manager_id], withdraw)

    async def _renew_if_stale(
        self, waiter: LockWaiter, granted: LockGranted, timeout_s: float
    ) -> AcquireOutcome | None:
        """Renew a newly acquired lock if much of its lease may have passed, and return the outcome for the client.

        Return None if the lease has already expired.
        """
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
        if isinstance(renewed, LockFailure):
            self._release_undelivered(key, request.token)
            return Unknown(self._topology().majority, 0, (), None)
        assert_never(renewed)

    async def renew(self, key: bytes, token: bytes, timeout_s: float) -> RenewOutcome:
        """Ask the lock manager to renew the lease of the holder with the lock token `token`."""
        outcome = await self._renew_or_release(key, token, False, timeout_s)
        assert not isinstance(outcome, LockReleased)
        return outcome

    async def release(self, key: bytes, token: bytes, timeout_s: float) -> ReleaseOutcome:
        """Ask the lock manager to release the lock for the holder with the lock token `token`."""
        outcome = await self._renew_or_release(key, token, True, timeout_s)
        assert not isinstance(outcome, LockGranted)
        return outcome

    def stop_waiting(self, reason: str) -> None:
        """Fail all current and future lock waits on this node with ReplicasUnavailable and the given reason."""
        self._closed_reason = reason
        for waiter in list(self._waiters.values()):
            waiter.finish(self._unavailable())

    def _unavailable(self) -> ReplicasUnavailable:
        return ReplicasUnavailable(self._topology().majority, 0, (), self._closed_reason)

    # -- requests to managers ----------------------------------------------------------------------------------

    def _send_acquire(self, waiter: LockWaiter, timeout_s: float) -> None:
        """Send the acquire request to the primary of the lock's key, or to the next replica if the primary is unusable.

        It is safe to call this method again when there is no reply. A repeated request never acquires the lock twice,
        and a lock that is granted too late is released.
        """
        waiter.attempts += 1
        candidates = self._manager_candidates(waiter.entry.key)
        if isinstance(candidates, ReplicasUnavailable):
            waiter.finish(candidates)
        else:
            self._try_next_manager(waiter, candidates, self._clock.monotonic_s() + timeout_s)

    def _try_next_manager(self, waiter: LockWaiter, candidates: list[int], deadline_s: float) -> None:
        now_s = self._clock.monotonic_s()
        if not candidates or now_s >= deadline_s:
            waiter.finish(ReplicasUnavailable(self._topology().majority, 0, ()))
            return
        attempt = waiter.attempts

        def on_reply(node_id: int, reply: PeerResult) -> None:
            if isinstance(reply, LockStepReply):
                if waiter.attempts == attempt or isinstance(reply.outcome, LockGranted):
                    self._on_acquire_outcome(waiter, reply.outcome)
            elif waiter.attempts != attempt:
                return
            elif not isinstance(reply, NoReply) or not reply.sent:
                self._try_next_manager(waiter, candidates, deadline_s)
            elif not waiter.waits:  # A client that waits is announced to the next manager instead.
                waiter.finish(Unknown(self._topology().majority, 0, (), None))

        waiter.manager_id = candidates.pop(0)
        waiter.announced_s = now_s
        acquire = LockAcquire(waiter.entry, waiter.waits, int((deadline_s - now_s) * BUDGET_SHARE * 1000))
        self._send(waiter.manager_id, waiter.entry.key, acquire, on_reply)

    def _send(self, manager_id: int, key: bytes, request: LockAcquire | LockStep, on_reply: OnReply) -> None:
        """Send a request to a lock manager, and ask for an early reply if that node is far away."""
        context = self._context
        if witnesses := choose_witnesses(context, self._topology(), key, manager_id):
            request = replace(request, witness_id=witnesses[0], more_witnesses=witnesses[1:])
            on_reply = with_witnesses(context, key, witnesses, on_reply)
        context.transport.send(manager_id, request, on_reply)

    def _on_acquire_outcome(self, waiter: LockWaiter, outcome: LockStepOutcome) -> None:
        if isinstance(outcome, LockQueued):
            waiter.set_ticket(outcome.ticket)
            waiter.is_queued = True
            if waiter.is_wait_over:
                waiter.finish(None)
        elif not isinstance(outcome, LockGranted):
            waiter.finish(outcome)
        elif not self._deliver(waiter, outcome):
            self._release_undelivered(waiter.entry.key, waiter.entry.request.token)

    def _deliver(self, waiter: LockWaiter, granted: LockGranted) -> bool | None:
        """Give a granted lock to its waiting client.

        Return whether the client gets or got it, or None if that is unknown.
        """
        number = waiter.entry.number
        if waiter.outcome.done() or not waiter.client.is_connected:
            return self._was_delivered(number, granted)
        now_ms = self._services.context.ballots.now_ms()
        self._delivered[number] = granted.fence, now_ms
        while len(self._delivered) > DELIVERED_MAX or next(iter(self._delivered.values()))[1] < now_ms - DELIVERED_MS:
            forgotten, _ = self._delivered.popitem(last=False)
            self._forgotten_up_to = max(self._forgotten_up_to, forgotten)
        waiter.finish(granted)
        return True

    def _was_delivered(self, number: int, granted: LockGranted) -> bool | None:
        """Return whether a client that has stopped waiting received this lock grant, or None if that is unknown.

        False means that the client was never given the lock for this request, and never will be.
        """
        if number in self._delivered:
            fence, _ = self._delivered[number]
            # A client that received a different grant may still have renewed this one.
            return fence == granted.fence or None
        return False if self._forgotten_up_to < number <= self._last_number else None

    def _manager_candidates(self, key: bytes) -> list[int] | ReplicasUnavailable:
        """Return the ids of the nodes to try as the lock manager, in order, or a failure if there is no quorum."""
        topology = self._topology()
        alive = self._context.peer_health.writable(topology.replicas_of(key), needs_space=False)
        if len(alive) < topology.majority:
            return ReplicasUnavailable(topology.majority, len(alive), topology.names(alive))
        return alive

    async def _renew_or_release(
        self, key: bytes, token: bytes, is_release: bool, timeout_s: float
    ) -> LockGranted | LockReleased | LockNotHeld | ReplicasUnavailable | NodeOverloaded | Unknown:
        """Send a lock renewal or release to each node that may be the lock manager in turn, until one replies.

        Both operations are idempotent, so the next candidate is tried even if the previous one may have applied the
        request.
        """
        candidates = self._manager_candidates(key)
        if isinstance(candidates, ReplicasUnavailable):
            return candidates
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
                if may_be_done and is_release and isinstance(outcome, LockNotHeld):
                    break  # Either an earlier candidate released the lock, or the token never held it.
                if may_be_done and isinstance(outcome, ReplicasUnavailable | NodeOverloaded):
                    break  # This candidate changed nothing, but an earlier one may have.
                return outcome
            may_be_done = may_be_done or (isinstance(reply, NoReply) and reply.sent)
        majority = self._topology().majority
        return Unknown(majority, 0, (), None) if may_be_done else ReplicasUnavailable(majority, 0, ())

    async def _send_step(self, node_id: int, step: LockStep, deadline_s: float) -> PeerResult:
        """Send a lock renewal or release to a node. Return its reply, or NoReply on a timeout or if the node fails."""
        future: asyncio.Future[PeerResult] = asyncio.get_running_loop().create_future()
        self._send(node_id, step.key, step, lambda _, reply: set_result_once(future, reply))

        def check_progress() -> float:
            left_s = deadline_s - self._clock.monotonic_s()
            if left_s <= 0 or not self._can_reply(node_id):
                set_result_once(future, NoReply(sent=True))
            return min(left_s, MANAGER_CHECK_S)

        first_check_s = min(deadline_s - self._clock.monotonic_s(), MANAGER_CHECK_S)
        return await await_with_timer(future, first_check_s, check_progress)

    def _can_reply(self, node_id: int) -> bool:
        """Return True if a reply from the node can be expected. A node that is shutting down finishes its requests."""
        peer_health = self._context.peer_health
        is_finishing = peer_health.flags.get(node_id) == HealthFlag.LEAVING and peer_health.is_readable(node_id)
        return is_finishing or peer_health.is_writable(node_id, needs_space=False)

    def _release_undelivered(self, key: bytes, token: bytes) -> None:
        """Release a lock in the background, because the client with the lock token `token` never received its grant."""
        self._services.tasks.spawn(self.release(key, token, RELEASE_TIMEOUT_S), "release an undelivered lock grant")

    # -- requests from managers --------------------------------------------------------------------------------

    def handle(self, request: ProxyRequest, respond: Respond, token: int) -> None:
        """Reply immediately to a lock manager's request about the clients that wait for locks on this node."""
        match request:
            case LockConfirm(number=number):
                respond(token, LockWaiterReply(self._confirm(number)))
            case LockOffer(number=number, granted=granted):
                respond(token, LockWaiterReply(self._on_offer(number, granted)))
            case CollectWaiters(partition=partition):
                respond(token, CollectWaitersReply(self._waiters_in_partition(partition)))
            case _:
                assert_never(request)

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
        waiters = self._waiters.values()
        return [waiter.entry for waiter in waiters if waiter.partition == partition and not waiter.outcome.done()]
