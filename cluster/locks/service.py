"""The entry point through which the HTTP layer uses the locks and votes of a cluster.

Methods report failures as return values, and an exception indicates a bug. Cancelling a call does not undo requests
that it has already sent.
"""

import asyncio
from collections import defaultdict
from collections.abc import Collection, Sequence

from kvstore.cluster.coordination.internal_keys import InternalKeys
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.coordination.writing.primary import Primary
from kvstore.cluster.locks.listing import LockLister
from kvstore.cluster.locks.manager import LockManager
from kvstore.cluster.locks.observers import ElectionObservers
from kvstore.cluster.locks.proxy import FIRST_REPLY_SHARE, LockProxy, ProxyRequest
from kvstore.cluster.locks.replicated_register import ReplicatedRegisters, change_failure_of
from kvstore.cluster.locks.sweeper import LockSweeper
from kvstore.cluster.model.locks import outcomes
from kvstore.cluster.model.locks.lease_tracker import LeaseTracker
from kvstore.cluster.model.locks.lock import RegisterLock
from kvstore.cluster.model.locks.register import NotChanged, RegisterError
from kvstore.cluster.model.locks.state import LockRequest, decode, lock_key, lock_name_of
from kvstore.cluster.model.locks.vote import Proposal, Vote, VoteDecision, VoteOutcome, vote_key
from kvstore.cluster.model.requests import NodeOverloaded, ReplicasUnavailable, TimedOut
from kvstore.cluster.protocol.messages.locks import (
    ElectionAck,
    InspectLocks,
    InspectLocksReply,
    LeaderChanged,
    ListHeldLocks,
    LockAcquire,
    LockPeerRequest,
    LockStep,
    ObserveElections,
)
from kvstore.cluster.protocol.messages.replication import Respond, Unhealthy

INSPECT_TIMEOUT_S = 0.5
"""How long to wait for a lock manager to report waiters and remaining leases. On timeout the status omits them."""
LIST_INSPECT_TIMEOUT_S = 1.5
"""The longest wait for the lock managers when listing locks.

It is longer than for a single lock, because an operator who looks for a stuck lock needs the reply of a slow manager
too.
"""

_Inspection = tuple[int, dict[int, float], Sequence[outcomes.WaiterStatus]]
"""A lock manager's report on one lock.

The three parts are the number of waiters, the seconds left on each holder's lease (by fencing token), and the first
waiters in the queue.
"""


class ClusterLocks:
    """Provides lock and vote operations on one node, and owns that node's lock proxy and lock manager."""

    def __init__(self, services: NodeServices, primary: Primary, keys: InternalKeys) -> None:
        self._services = services
        self._context = services.context
        self._topology = services.topology
        self._lister = LockLister(services, keys)
        self.registers = ReplicatedRegisters(services, primary, keys)
        self.proxy = LockProxy(services)
        self.manager = LockManager(services, self.registers)
        self.observers = ElectionObservers(services, self.registers)
        self.sweeper = LockSweeper(services, self.registers, self.manager)

    def handle(
        self, request: LockPeerRequest, age_ms: int, rejection_reason: str | None, respond: Respond, token: int
    ) -> None:
        """Route a lock message to this node's lock manager (which grants locks) or lock proxy (which acts for clients).

        `rejection_reason` says why this node cannot propose changes now. If it is set, requests for the lock manager
        get an Unhealthy reply.
        """
        if isinstance(request, (LockAcquire, LockStep)):
            key = request.key if isinstance(request, LockStep) else request.waiting.key
            if reason := rejection_reason or self._isolation_reason(key):
                respond(token, Unhealthy(reason))
            else:
                self.manager.handle_step(key, request, age_ms, respond, token)
        elif isinstance(request, ProxyRequest):
            self.proxy.handle(request, respond, token)
        elif isinstance(request, ListHeldLocks):
            respond(token, self._lister.handle(request))
        elif isinstance(request, ObserveElections):
            self.registers.publisher.subscribe(request)
            respond(token, ElectionAck())
        elif isinstance(request, LeaderChanged):
            self.observers.on_report(request)
            respond(token, ElectionAck())
        elif rejection_reason is not None:
            respond(token, Unhealthy(rejection_reason))
        else:
            self.manager.handle_queue_request(request, respond, token)

    def _isolation_reason(self, key: bytes) -> str | None:
        topology = self._topology()
        return self._context.peer_health.isolation_reason(topology.replicas_of(key), topology.majority)

    # -- requests from clients ---------------------------------------------------------------------------------

    async def acquire(
        self,
        name: str,
        request: LockRequest,
        wait_s: float,
        timeout_s: float,
        client: outcomes.WaiterConnection,
        waited_s: float = 0.0,
    ) -> outcomes.AcquireOutcome:
        """Acquire a lock, waiting in arrival order for up to `wait_s` seconds if it is busy.

        `timeout_s` limits each request to the lock manager. `waited_s` is how long the client has waited in earlier
        requests, and the client is queued as if it had arrived that long ago. A client that disconnects is skipped, and
        the result then has no meaning.
        """
        now_s = self._context.clock.monotonic_s
        deadline_s = now_s() + wait_s + timeout_s
        outcome = await self.proxy.acquire(lock_key(name), request, wait_s, timeout_s, client, waited_s)
        if outcome is not None:
            return outcome
        # A short wait may have used a part of the timeout for the lock manager's first reply.
        read_timeout_s = max(deadline_s - now_s(), (1 - FIRST_REPLY_SHARE) * timeout_s)
        status = await self.show(name, min(read_timeout_s, timeout_s)) if client.is_connected else None
        if isinstance(status, TimedOut):
            return ReplicasUnavailable(status.needed, status.got, status.replicas)
        if isinstance(status, ReplicasUnavailable | NodeOverloaded):
            return status
        if status is None or not status.holders:  # The client left, or the free lock goes to an earlier waiter.
            return outcomes.LockBusy("", 0.0, request.permits)
        holder = status.holders[0]
        left_s = holder.ttl_ms / 1000 if holder.left_s is None else holder.left_s
        return outcomes.LockBusy(holder.owner, left_s, status.permits)

    async def renew(self, name: str, token: bytes, timeout_s: float) -> outcomes.RenewOutcome:
        """Restart the lease of a lock. `token` is the digest of the holder's secret token."""
        return await self.proxy.renew(lock_key(name), token, timeout_s)

    async def release(self, name: str, token: bytes, timeout_s: float) -> outcomes.ReleaseOutcome:
        """Release a lock. `token` is the digest of the holder's secret token."""
        return await self.proxy.release(lock_key(name), token, timeout_s)

    async def break_lock(
        self, name: str, fences: Collection[int], timeout_s: float
    ) -> outcomes.BreakResult | outcomes.LockFailure:
        """Remove the holders of a lock that have these fencing tokens, and raise the lock's fencing token.

        This node changes the lock's register itself. If the lock manager misses the announcement, it finds the free
        permit when it next rechecks the register.
        """
        key = lock_key(name)
        lock = RegisterLock(key, self.registers.of(key), LeaseTracker(self._context.clock))
        try:
            result = await lock.break_holders(fences, timeout_s)
        except RegisterError as failure:
            return change_failure_of(failure)
        if result.broken and lock.state is not None:
            self.manager.announce_free_permit(key, lock.state)
        return result

    async def show(self, name: str, timeout_s: float) -> outcomes.LockStatus | outcomes.LockReadFailure:
        """Return the current status of a lock. A free lock has a status with no holders."""
        key = lock_key(name)
        try:
            value = await self.registers.of(key).read(timeout_s)
        except NotChanged as error:
            return _read_failure_of(error)
        (status,) = await self._statuses([(key, value or b"")], INSPECT_TIMEOUT_S)
        return status

    async def list_held(
        self, prefix: str, after: str | None, limit: int, timeout_s: float
    ) -> outcomes.LockList | outcomes.LockReadFailure:
        """Return up to `limit` locks that are currently held and whose names start with `prefix`, after `after`."""
        deadline_s = self._context.clock.monotonic_s() + timeout_s
        held: list[outcomes.LockStatus] = []
        after_key = lock_key(after) if after is not None else None
        while True:
            left_s = deadline_s - self._context.clock.monotonic_s()
            if left_s <= 0:
                return TimedOut(self._topology().majority, 0, ())
            try:
                values, after_key = await self._lister.page(lock_key(prefix), after_key, left_s)
            except NotChanged as error:
                return _read_failure_of(error)
            inspect_timeout_s = max(INSPECT_TIMEOUT_S, min(LIST_INSPECT_TIMEOUT_S, left_s / 3))
            held += [status for status in await self._statuses(values, inspect_timeout_s) if status.holders]
            if len(held) > limit or (len(held) == limit and after_key is not None):
                return outcomes.LockList(held[:limit], held[limit - 1].name)
            if after_key is None:
                return outcomes.LockList(held, None)

    async def _statuses(
        self, values: Sequence[tuple[bytes, bytes]], inspect_timeout_s: float
    ) -> list[outcomes.LockStatus]:
        """Return the status of each lock, from its stored state and the waiters and leases that its manager reports."""
        by_manager: defaultdict[int, list[tuple[bytes, bytes]]] = defaultdict(list)
        for key, value in values:
            manager_id = self._context.peer_health.primary_of(self._topology().replicas_of(key))
            if manager_id is not None and value:
                by_manager[manager_id].append((key, value))
        requests = (self._inspect(node_id, locks, inspect_timeout_s) for node_id, locks in by_manager.items())
        reports = await asyncio.gather(*requests)
        inspections = {key: inspection for report in reports for key, inspection in report.items()}
        return [_lock_status(key, value, inspections.get(key)) for key, value in values]

    async def _inspect(
        self, node_id: int, locks: list[tuple[bytes, bytes]], timeout_s: float
    ) -> dict[bytes, _Inspection]:
        reply = await self._services.send(node_id, InspectLocks(locks), timeout_s)
        if not isinstance(reply, InspectLocksReply):
            return {}
        inspections = zip(locks, reply.queues, reply.first_waiters or [[] for _ in locks], strict=False)
        return {key: (waiters, dict(remaining), first) for (key, _), (waiters, remaining), first in inspections}

    async def propose(
        self, name: str, proposal: Proposal, timeout_s: float, ttl_ms: int = 0
    ) -> VoteOutcome | outcomes.LockFailure:
        """Propose a value for a vote, a decision that is made only once.

        The proposal wins unless the vote is decided.
        """
        try:
            return await Vote(self.registers.of(vote_key(name))).propose(proposal, timeout_s, ttl_ms)
        except RegisterError as failure:
            return change_failure_of(failure)

    async def decision(self, name: str, timeout_s: float) -> VoteDecision | outcomes.LockReadFailure | None:
        """Return the decision of a vote, or None if the vote is undecided."""
        try:
            return await Vote(self.registers.of(vote_key(name))).decision(timeout_s)
        except NotChanged as error:
            return _read_failure_of(error)


def _lock_status(key: bytes, value: bytes, inspection: _Inspection | None) -> outcomes.LockStatus:
    state = decode(value or None)
    waiters, remaining, first_waiters = inspection if inspection is not None else (0, {}, ())
    holders = tuple(
        outcomes.HolderStatus(grant.owner, grant.fence, grant.ttl_ms, remaining.get(grant.fence), grant.renewals)
        for grant in state.grants
        if remaining.get(grant.fence) != 0.0  # Hide an expired grant that the manager has not removed yet.
    )
    return outcomes.LockStatus(lock_name_of(key), state.fence, state.permits, holders, waiters, tuple(first_waiters))


def _read_failure_of(error: NotChanged) -> outcomes.LockReadFailure:
    reason = error.reason
    assert isinstance(reason, ReplicasUnavailable | NodeOverloaded | TimedOut), reason
    return reason
