"""Locks and votes of a cluster, put together: what the layer above asks for.

Outcomes are values; an exception is a fault of ours. Cancelling an awaited call does not undo what was sent.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence

from kvstore.cluster.coordination.driver import ProtocolContext
from kvstore.cluster.coordination.writing.primary import Primary
from kvstore.cluster.link.transport import send_request
from kvstore.cluster.locks.manager import LockManager
from kvstore.cluster.locks.proxy import LockProxy, ProxyRequest
from kvstore.cluster.locks.replicated_register import ReplicatedRegisters, change_failure_of
from kvstore.cluster.membership.topology import Topology
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.locks import outcomes
from kvstore.cluster.model.locks.register import NotChanged, RegisterError
from kvstore.cluster.model.locks.state import LockRequest, LockState, decode, lock_key, lock_name_of
from kvstore.cluster.model.locks.vote import Proposal, Vote, VoteDecision, VoteOutcome, vote_key
from kvstore.cluster.model.requests import (
    ListOk,
    ListOutcome,
    ListRequest,
    NodeOverloaded,
    ReadOutcome,
    ReadRequest,
    ReplicasUnavailable,
    TimedOut,
)
from kvstore.cluster.protocol.lock_messages import (
    InspectLocks,
    InspectLocksReply,
    LockAcquire,
    LockPeerRequest,
    LockStep,
)
from kvstore.cluster.protocol.messages import Respond, Unhealthy
from kvstore.cluster.runtime.tasks import Tasks

INSPECT_TIMEOUT_S = 0.5
"""How long the keepers may take to say who waits, and how long leases still run; without it the rest is shown."""
LIST_INSPECT_TIMEOUT_S = 1.5
"""The same for a list, where its time allows: who looks for a stuck lock needs the word of a slow keeper, too."""
PAGE_KEYS = 500

_Inspection = tuple[int, dict[int, float], Sequence[outcomes.WaiterStatus]]
"""How many wait, the seconds left of each grant by its fence, and who waits first."""


class ClusterLocks:
    """One node's part in the locks and votes of its cluster."""

    def __init__(
        self,
        context: ProtocolContext,
        primary: Primary,
        topology: Callable[[], Topology],
        own_id: int,
        tasks: Tasks,
        *,
        read: Callable[[ReadRequest], Awaitable[ReadOutcome]],
        page: Callable[[ListRequest], Awaitable[ListOutcome]],
    ) -> None:
        self._context = context
        self._topology = topology
        self._page = page
        self.registers = ReplicatedRegisters(context, primary, topology, own_id, read)
        self.proxy = LockProxy(context, topology, own_id, tasks)
        self.manager = LockManager(self.registers, tasks)

    def handle(
        self, request: LockPeerRequest, age_ms: int, rejection_reason: str | None, respond: Respond, token: int
    ) -> None:
        """Answers another node, or this one. why_unfit: what stands against this node's proposing anything."""
        if isinstance(request, ProxyRequest):
            self.proxy.handle(request, respond, token)
            return
        if rejection_reason is None and isinstance(request, LockAcquire | LockStep):
            key = request.key if isinstance(request, LockStep) else request.waiting.key
            topology = self._topology()
            rejection_reason = self._context.peer_health.isolation_reason(topology.replicas_of(key), topology.majority)
        if rejection_reason is not None:
            respond(token, Unhealthy(rejection_reason))
        else:
            self.manager.handle(request, age_ms, respond, token)

    # -- what clients ask --------------------------------------------------------------------------------------

    async def acquire(
        self,
        name: str,
        request: LockRequest,
        wait_s: float,
        timeout_s: float,
        client: outcomes.WaiterConnection,
        waited_s: float = 0.0,
    ) -> outcomes.AcquireOutcome:
        """Takes the lock, if need be after waiting in the order of arrival for up to wait_s.

        A client that has gone meanwhile is passed over; what is answered then reaches nobody.
        `waited_s` is how long the client has waited in earlier requests. It is queued as if it had arrived then.
        """
        outcome = await self.proxy.acquire(lock_key(name), request, wait_s, timeout_s, client, waited_s)
        if outcome is not None:
            return outcome
        status = await self.show(name, timeout_s) if client.is_connected else None
        if isinstance(status, TimedOut):
            return ReplicasUnavailable(status.needed, status.got, status.replicas)
        if isinstance(status, ReplicasUnavailable | NodeOverloaded):
            return status
        if status is None or not status.holders:  # gone, or just released: those who waited before have the turn
            return outcomes.LockBusy("", 0.0, request.permits)
        holder = status.holders[0]
        left_s = holder.ttl_ms / 1000 if holder.left_s is None else holder.left_s
        return outcomes.LockBusy(holder.owner, left_s, status.permits)

    async def renew(self, name: str, token: bytes, timeout_s: float) -> outcomes.RenewOutcome:
        """Begins the lease of the token with this digest anew."""
        return await self.proxy.renew(lock_key(name), token, timeout_s)

    async def release(self, name: str, token: bytes, timeout_s: float) -> outcomes.ReleaseOutcome:
        """Gives back what the token with this digest holds."""
        return await self.proxy.release(lock_key(name), token, timeout_s)

    def stop_waiting(self) -> None:
        """Ends whoever waits here, at once, with Unavailable and the reason; nobody waits from now on. Idempotent."""
        self.proxy.stop_waiting("it is stopping")

    async def show(self, name: str, timeout_s: float) -> outcomes.LockStatus | outcomes.LockReadFailure:
        """The lock as it stands; without holders where nobody holds it."""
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
        """The locks that somebody holds."""
        deadline_s = self._context.clock.monotonic_s() + timeout_s
        held: list[outcomes.LockStatus] = []
        after_key = lock_key(after) if after is not None else None
        while True:
            left_s = deadline_s - self._context.clock.monotonic_s()
            majority = self._topology().majority
            if left_s <= 0:
                return TimedOut(majority, 0, ())
            listed = await self._page(
                ListRequest(lock_key(prefix), after_key, PAGE_KEYS, True, Level.STRONG, majority, left_s)
            )
            if not isinstance(listed, ListOk):
                return listed
            values = [(entry.key, entry.record.value or b"") for entry in listed.entries]
            inspect_timeout_s = max(INSPECT_TIMEOUT_S, min(LIST_INSPECT_TIMEOUT_S, left_s / 3))
            held += [status for status in await self._statuses(values, inspect_timeout_s) if status.holders]
            after_key = listed.next_after
            if len(held) > limit or (len(held) == limit and after_key is not None):
                return outcomes.LockList(held[:limit], held[limit - 1].name)
            if after_key is None:
                return outcomes.LockList(held, None)

    async def _statuses(
        self, values: Sequence[tuple[bytes, bytes]], inspect_timeout_s: float
    ) -> list[outcomes.LockStatus]:
        """The locks in these registers, with what their keepers know of them."""
        states = {key: decode(value) if value else LockState() for key, value in values}
        by_manager: defaultdict[int, list[tuple[bytes, bytes]]] = defaultdict(list)
        for key, value in values:
            manager_id = self._context.peer_health.primary_of(self._topology().replicas_of(key))
            if manager_id is not None and value:
                by_manager[manager_id].append((key, value))
        inspections: dict[bytes, _Inspection] = {}
        for found in await asyncio.gather(
            *(self._inspect(node_id, locks, inspect_timeout_s) for node_id, locks in by_manager.items())
        ):
            inspections |= found
        return [_lock_status(lock_name_of(key), states[key], inspections.get(key)) for key, _ in values]

    async def _inspect(
        self, node_id: int, locks: list[tuple[bytes, bytes]], inspect_timeout_s: float
    ) -> dict[bytes, _Inspection]:
        reply = await send_request(self._context.transport, node_id, InspectLocks(locks), inspect_timeout_s)
        if not isinstance(reply, InspectLocksReply):
            return {}
        inspections = zip(locks, reply.queues, reply.first_waiters or [[] for _ in locks], strict=False)
        return {
            key: (waiters, dict(remaining), first_waiters)
            for (key, _), (waiters, remaining), first_waiters in inspections
        }

    async def propose(self, name: str, proposal: Proposal, timeout_s: float) -> VoteOutcome | outcomes.LockFailure:
        """Decides the vote, if nobody has."""
        try:
            return await self._vote(name).propose(proposal, timeout_s)
        except RegisterError as failure:
            return change_failure_of(failure)

    async def decision(self, name: str, timeout_s: float) -> VoteDecision | outcomes.LockReadFailure | None:
        """What the vote has decided; None while nothing is."""
        try:
            return await self._vote(name).decision(timeout_s)
        except NotChanged as error:
            return _read_failure_of(error)

    def _vote(self, name: str) -> Vote:
        return Vote(self.registers.of(vote_key(name)))


def _lock_status(name: str, state: LockState, inspection: _Inspection | None) -> outcomes.LockStatus:
    waiters, remaining, first_waiters = inspection if inspection is not None else (0, {}, ())
    holders = tuple(
        outcomes.HolderStatus(grant.owner, grant.fence, grant.ttl_ms, remaining.get(grant.fence), grant.renewals)
        for grant in state.grants
        if remaining.get(grant.fence) != 0.0  # over, though its keeper has not ended it yet
    )
    return outcomes.LockStatus(name, state.fence, state.permits, holders, waiters, tuple(first_waiters))


def _read_failure_of(error: NotChanged) -> outcomes.LockReadFailure:
    reason = error.reason
    assert isinstance(reason, ReplicasUnavailable | NodeOverloaded | TimedOut), reason
    return reason
