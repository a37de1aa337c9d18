"""The lock manager, which runs on the primary of a lock's key, grants the lock in arrival order and expires leases.

Only the lock's register says who holds the lock. Two nodes that both act as the lock manager therefore cannot break
mutual exclusion. They only do not see each other's queues. The manager keeps in memory only what is safe to lose: the
queue of waiters, and the time at which it first saw each grant (cluster/model/locks/lease_tracker.py). A new manager
collects the waiters from all lock proxies before it grants anything, and counts each lease from the start.

When a lock is released or its lease expires, the manager asks the proxy of the first waiter whether the client is still
there (LockConfirm), writes the grant, and sends the grant to that proxy (LockOffer). If a client is waiting at the time
of a release, one change of the register both removes the old grant and adds the new one.

If the client disconnected before the grant, the next waiter gets the lock. If it disconnected after the grant, the
grant is released at once, unless another manager may have delivered it. The waiters of a node that does not reply are
skipped for a short time, so that they do not block the others.

Waiting causes no writes, and waiters do not poll. Each queue only rechecks its register now and then, in case the lock
was released through another node that was acting as the manager.
"""

import asyncio
from contextlib import suppress
from functools import partial
from heapq import heappop, heappush
from itertools import filterfalse, islice
from typing import assert_never

import structlog

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.link.transport import send_request
from kvstore.cluster.locks.managed_lock import ManagedLock, granted_outcome, outcome_of_change
from kvstore.cluster.locks.replicated_register import ReplicatedRegisters, change_failure_of
from kvstore.cluster.locks.wait_queue import TICKETS_PER_MS
from kvstore.cluster.model.locks.lease_tracker import LeaseTracker
from kvstore.cluster.model.locks.lock import RegisterLock
from kvstore.cluster.model.locks.outcomes import WaiterStatus
from kvstore.cluster.model.locks.register import Register, RegisterError
from kvstore.cluster.model.locks.state import LockGrant, LockState, decode, encode
from kvstore.cluster.protocol.messages.locks import (
    CollectWaiters,
    CollectWaitersReply,
    InspectLocks,
    InspectLocksReply,
    LockAcquire,
    LockConfirm,
    LockOffer,
    LockQueueReply,
    LockStep,
    LockStepReply,
    LockWaiterReply,
    LockWithdraw,
    RegisterWaiters,
    WaiterEntry,
)
from kvstore.cluster.protocol.messages.replication import EarlyReply, NoReply, PeerResult, Respond
from kvstore.cluster.runtime.clock import sleep_to_tick
from kvstore.cluster.runtime.tasks import set_result_once
from kvstore.cluster.write_path.batch import Witness
from kvstore.storage.keyspace import partition_of

CONFIRM_TIMEOUT_S = 0.3
"""How long the lock manager waits for a node to confirm that its client still wants a lock.

A healthy node replies much sooner.
"""
SKIP_UNRESPONSIVE_S = 1.0
"""How long the clients that wait for a lock through a node are skipped after that node has failed to reply."""
COLLECT_TIMEOUT_S = 0.1
"""How long a new lock manager waits for the other nodes to report which of their clients are waiting for locks.

The wait is short because one of those nodes may be the previous manager, which has stalled. A late report affects only
the order in which clients get the lock, not mutual exclusion.
"""
LEASE_CHECK_S = 0.1
"""How often the lock manager checks for expired leases and for partitions of which it is no longer the primary."""
LISTED_WAITERS_MAX = 25
"""The maximum number of waiters listed in a lock's status, so that a page of locks fits in one network message."""

QueueRequest = RegisterWaiters | LockWithdraw | InspectLocks
log = structlog.get_logger()


class LockManager:
    """Grants, renews, releases and expires the locks whose keys have this node as their primary."""

    def __init__(self, services: NodeServices, registers: ReplicatedRegisters) -> None:
        self._registers = registers
        self._services = services
        self._context = services.context
        self._topology = services.topology
        self._clock = self._context.clock
        self._leases = LeaseTracker(self._context.clock)
        self._locks: dict[bytes, ManagedLock] = {}
        self._idle_keys: dict[bytes, None] = {}
        """The locks that became idle since the last periodic check. A release or an acquire often follows at once."""
        self._collections: dict[int, asyncio.Future[None]] = {}
        """For each partition whose locks this node manages, a future that is done once all nodes reported waiters."""
        self._unresponsive_until_s: dict[int, float] = {}
        self._expiry_heap: list[tuple[float, bytes]] = []
        """A heap of (earliest lease expiry time, lock key) pairs, with at most one entry for each lock."""
        self._scheduled_keys: set[bytes] = set()
        self.pending_requests = 0
        """The number of acquire, renew and release requests from lock proxies that have not been replied to yet."""

    def step_down(self) -> None:
        """Stop managing locks because this node is shutting down.

        Remaining lock writes are forwarded to the new primaries.
        """
        self._registers.has_stepped_down = True

    # -- requests from proxies ---------------------------------------------------------------------------------

    def handle_step(
        self, key: bytes, request: LockAcquire | LockStep, age_ms: int, respond: Respond, token: int
    ) -> None:
        """Start to acquire, renew or release a lock, and reply later with `respond(token, reply)`.

        `age_ms` is how long ago the request was sent. It is subtracted from the request's time budget.
        """
        left_s = max(0.001, (request.budget_ms - age_ms) / 1000)
        lock = self._managed_lock(key)
        via = self._replying_early(key, request, respond, token)

        async def run_and_reply() -> None:
            try:
                if isinstance(request, LockAcquire):
                    outcome = await lock.acquire(request.waiting, request.waits, left_s, via)
                elif request.is_release:
                    outcome = await lock.release(request.token, left_s, via=via)
                else:
                    outcome = await lock.renew(request.token, left_s, via)
            except RegisterError as error:
                outcome = change_failure_of(error)
            finally:
                self.pending_requests -= 1
            respond(token, LockStepReply(outcome))

        self.pending_requests += 1
        if isinstance(request, LockAcquire) or request.is_release:
            lock.submit(run_and_reply)
        else:
            self._services.tasks.spawn(run_and_reply(), "renew a lock")
            self.on_idle(key)  # A renewal does not start the lock's task, which would report this.

    def handle_queue_request(self, request: QueueRequest, respond: Respond, token: int) -> None:
        match request:
            case RegisterWaiters(waiting=announced):
                tickets = [(entry.number, self._managed_lock(entry.key).add(entry)) for entry in announced]
                respond(token, LockQueueReply(tickets))
            case LockWithdraw(key=key):
                self._remove_waiter(key, request.node_id, request.number)
                respond(token, LockQueueReply([]))
            case InspectLocks(locks=locks):
                queues = [self._inspect(key, value) for key, value in locks]
                respond(token, InspectLocksReply(queues, [self._first_waiters(key) for key, _ in locks]))
            case _:
                assert_never(request)

    def _remove_waiter(self, key: bytes, node_id: int, number: int) -> None:
        if key in self._locks:
            self._locks[key].queue.remove(node_id, number)

    def _replying_early(
        self, key: bytes, request: LockAcquire | LockStep, respond: Respond, token: int
    ) -> Register | None:
        """Return a handle of the lock's register that sends early replies, or None if the request wants none."""
        if request.witness_id is None:
            return None

        def reply_early(ballot: int, epoch: int, values: tuple[bytes | None, bytes | None]) -> None:
            if (outcome := outcome_of_change(request, *map(decode, values))) is not None:
                respond(token, EarlyReply(ballot, epoch, LockStepReply(outcome)))

        return self._registers.of(key, Witness(frozenset((request.witness_id, *request.more_witnesses)), reply_early))

    def _first_waiters(self, key: bytes) -> list[WaiterStatus]:
        first = islice(self._locks[key].queue, LISTED_WAITERS_MAX) if key in self._locks else ()
        name_of = self._topology().name_of
        return [
            WaiterStatus(entry.request.owner, name_of(entry.node_id), entry.ticket // TICKETS_PER_MS) for entry in first
        ]

    def _inspect(self, key: bytes, value: bytes) -> tuple[int, list[tuple[int, float]]]:
        """Return a lock's queue length, and each holder's fencing token and remaining lease in seconds.

        `value` is the lock's stored state, as another node has just read it.
        """
        state = decode(value)
        self._leases.observe_reported(key, state)
        self.schedule_expiry(key)
        lock = self._locks.get(key)
        if lock is not None and len(state.grants) < state.permits:
            lock.request_recheck()
        remaining = [(grant.fence, self._leases.remaining_s(key, grant)) for grant in state.grants]
        return len(lock.queue) if lock is not None else 0, remaining

    def _managed_lock(self, key: bytes) -> ManagedLock:
        if key not in self._locks:
            register_lock = RegisterLock(key, self._registers.of(key), self._leases)
            self._locks[key] = ManagedLock(self._services, register_lock, self._leases, self)
        return self._locks[key]

    # -- callbacks from each ManagedLock -- --------------------------------------------------------------------

    async def wait_for_takeover(self, key: bytes) -> None:
        """Wait until all nodes have reported which clients wait for locks in the key's partition, or until a timeout.

        This rebuilds the queues after this node has become the lock manager. Nothing is collected if another node is
        the key's primary. In that case the request came here only because its sender could not reach the primary.
        """
        partition = partition_of(key, self._topology().partitions)
        collected = self._collections.get(partition)
        if collected is None:
            if not self._registers.is_primary_of_key(key):
                return
            collected = asyncio.get_running_loop().create_future()
            self._collections[partition] = collected
            self._collect_waiters(partition, collected)
        if not collected.done():
            round_trip_s = self._context.peer_health.distances.longest_s(list(self._topology().by_node_id))
            await asyncio.wait([collected], timeout=COLLECT_TIMEOUT_S + round_trip_s)
            set_result_once(collected, None)

    def _collect_waiters(self, partition: int, collected: asyncio.Future[None]) -> None:
        transport = self._context.transport
        asked = [member.node_id for member in self._topology().members if transport.is_alive(member.node_id)]
        pending = set(asked).difference(self._context.peer_health.sick)

        def on_reply(node_id: int, reply: PeerResult) -> None:
            if isinstance(reply, CollectWaitersReply):
                for waiting in reply.waiting:
                    self._managed_lock(waiting.key).add(waiting)
            pending.discard(node_id)
            if not pending:
                set_result_once(collected, None)

        for node_id in asked:
            transport.send(node_id, CollectWaiters(partition), on_reply)

    async def confirm(self, waiting: WaiterEntry) -> bool | None:
        """Return whether a queued client still wants the lock, or None if the client's node does not reply.

        A late reply still removes a client that has left, or each later release would wait for its slow node again.
        """

        def on_late_reply(reply: PeerResult) -> None:
            if isinstance(reply, LockWaiterReply) and reply.yes is False:
                self._remove_waiter(waiting.key, waiting.node_id, waiting.number)

        timeout_s = CONFIRM_TIMEOUT_S + self._context.peer_health.distances.round_trip_s(waiting.node_id)
        request = LockConfirm(waiting.number)
        reply = await send_request(self._context.transport, waiting.node_id, request, timeout_s, on_late_reply)
        if isinstance(reply, LockWaiterReply):
            return reply.yes
        self._unresponsive_until_s[waiting.node_id] = self._clock.monotonic_s() + SKIP_UNRESPONSIVE_S
        return None

    def offer(self, waiting: WaiterEntry, grant: LockGrant) -> None:
        """Send a lock grant to the waiting client's node. Release the lock if that node cannot deliver the grant."""
        offer = LockOffer(waiting.number, granted_outcome(grant, waiting.request))
        self._context.transport.send(waiting.node_id, offer, partial(self._on_offer_reply, waiting, grant))

    def _on_offer_reply(self, waiting: WaiterEntry, grant: LockGrant, node_id: int, reply: PeerResult) -> None:
        is_delivered = reply.yes if isinstance(reply, LockWaiterReply) else None
        if is_delivered:
            return
        if is_delivered is None and (grant.renewals or (isinstance(reply, NoReply) and reply.sent)):
            # The client may have received the grant: from this offer, or, if the grant already existed, from another
            # manager's offer before the proxy died. If the client has not, the proxy announces the waiter again and is
            # offered the same grant.
            log.info("lock granted, but it is unknown whether the client received the grant", node_id=node_id)
            return
        lock = self._managed_lock(waiting.key)
        lock.submit(partial(lock.release_undelivered, grant))

    def on_released(self, key: bytes, state: LockState | None) -> None:
        """Tell the replicas of a lock's key that the lock was released, if another node has since become its manager.

        Otherwise the clients in the new manager's queue would keep waiting for a lock that is free.
        """
        if state is not None and len(state.grants) < state.permits and not self._registers.is_primary_of_key(key):
            self.announce_free_permit(key, state)

    def announce_free_permit(self, key: bytes, state: LockState) -> None:
        """Send a lock's state to the replicas of its key, so that the lock's manager serves its waiters at once."""
        self._services.notify(self._topology().replicas_of(key), InspectLocks([(key, encode(state))]))

    def unresponsive_nodes(self) -> frozenset[int]:
        """Return the ids of the nodes that are down or have just failed to reply.

        Clients that wait for a lock through these nodes are skipped for now.
        """
        now_s = self._clock.monotonic_s()
        late = [node_id for node_id, until_s in self._unresponsive_until_s.items() if until_s > now_s]
        return frozenset((*late, *self._services.down_members(self._topology())))

    def schedule_expiry(self, key: bytes) -> None:
        """Schedule a check for the time at which the lock's next lease expires, unless a check is already scheduled."""
        if key not in self._scheduled_keys and (expiry_s := self._leases.next_expiry_s(key)) is not None:
            self._scheduled_keys.add(key)
            heappush(self._expiry_heap, (self._clock.monotonic_s() + expiry_s, key))

    def on_idle(self, key: bytes) -> None:
        self._idle_keys[key] = None

    # -- periodic work -- --------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Periodically expire lock leases, and forget the partitions of which this node is no longer the primary.

        The leases of locks that nobody waits for expire too. This method runs until it is cancelled.
        """
        while True:
            await sleep_to_tick(self._context.clock, LEASE_CHECK_S)
            self._expire_leases()
            self._close_idle_locks()
            self._forget_lost_partitions()

    async def time_leases(self, key: bytes, timeout_s: float) -> None:
        """Make sure that the leases of a lock expire, even if no client ever asks for the lock again."""
        if key not in self._scheduled_keys:
            with suppress(RegisterError):
                await RegisterLock(key, self._registers.of(key), self._leases).read_state(timeout_s)
                self.schedule_expiry(key)

    def _expire_leases(self) -> None:
        now_s = self._clock.monotonic_s()
        while self._expiry_heap and self._expiry_heap[0][0] <= now_s:
            _, key = heappop(self._expiry_heap)
            self._scheduled_keys.discard(key)
            if not self._leases.expired_grants(key):
                self.schedule_expiry(key)  # The lease was renewed, or there is a new holder.
            elif self._registers.is_primary_of_key(key):
                lock = self._managed_lock(key)
                lock.submit(lock.expire)

    def _close_idle_locks(self) -> None:
        while self._idle_keys:
            key, _ = self._idle_keys.popitem()
            if key in self._locks and self._locks[key].is_idle:
                self._locks.pop(key).close()

    def _forget_lost_partitions(self) -> None:
        replica_ids = self._topology().replica_ids
        replica_sets = set(map(replica_ids.__getitem__, self._collections))
        for lost in filterfalse(self._registers.is_primary_among, replica_sets):
            for partition in [each for each in self._collections if replica_ids[each] == lost]:
                set_result_once(self._collections.pop(partition), None)
