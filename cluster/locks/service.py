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
from kvstore.cluster.locks.manager import Keeper
from kvstore.cluster.locks.proxy import DeskRequest, LockDesk
from kvstore.cluster.locks.replicated_register import ReplicatedRegisters, why_not_changed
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

LOOK_S = 0.5
"""How long the keepers may take to say who waits, and how long leases still run; without it the rest is shown."""
LIST_LOOK_S = 1.5
"""The same for a list, where its time allows: who looks for a stuck lock needs the word of a slow keeper, too."""
PAGE = 500

_Look = tuple[int, dict[int, float], Sequence[outcomes.WaiterStatus]]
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
        self.desk = LockDesk(context, topology, own_id, tasks)
        self.keeper = Keeper(self.registers, tasks)

    def handle(
        self, request: LockPeerRequest, age_ms: int, why_unfit: str | None, respond: Respond, token: int
    ) -> None:
        """Answers another node, or this one. why_unfit: what stands against this node's proposing anything."""
        if isinstance(request, DeskRequest):
            self.desk.handle(request, respond, token)
            return
        if why_unfit is None and isinstance(request, LockAcquire | LockStep):
            key = request.key if isinstance(request, LockStep) else request.waiting.key
            topology = self._topology()
            why_unfit = self._context.peer_health.isolation_reason(topology.replicas_of(key), topology.majority)
        if why_unfit is not None:
            respond(token, Unhealthy(why_unfit))
        else:
            self.keeper.handle(request, age_ms, respond, token)

    # -- what clients ask --------------------------------------------------------------------------------------

    async def acquire(
        self,
        name: str,
        wish: LockRequest,
        wait_s: float,
        timeout_s: float,
        client: outcomes.WaiterConnection,
        waited_s: float = 0.0,
    ) -> outcomes.AcquireOutcome:
        """Takes the lock, if need be after waiting in the order of arrival for up to wait_s.

        A client that has gone meanwhile is passed over; what is answered then reaches nobody.
        `waited_s` is how long the client has waited in earlier requests. It is queued as if it had arrived then.
        """
        outcome = await self.desk.acquire(lock_key(name), wish, wait_s, timeout_s, client, waited_s)
        if outcome is not None:
            return outcome
        shown = await self.show(name, timeout_s) if client.is_connected else None
        if isinstance(shown, TimedOut):
            return ReplicasUnavailable(shown.needed, shown.got, shown.replicas)
        if isinstance(shown, ReplicasUnavailable | NodeOverloaded):
            return shown
        if shown is None or not shown.holders:  # gone, or just released: those who waited before have the turn
            return outcomes.LockBusy("", 0.0, wish.permits)
        holder = shown.holders[0]
        left_s = holder.ttl_ms / 1000 if holder.left_s is None else holder.left_s
        return outcomes.LockBusy(holder.owner, left_s, shown.permits)

    async def renew(self, name: str, token: bytes, timeout_s: float) -> outcomes.RenewOutcome:
        """Begins the lease of the token with this digest anew."""
        return await self.desk.renew(lock_key(name), token, timeout_s)

    async def release(self, name: str, token: bytes, timeout_s: float) -> outcomes.ReleaseOutcome:
        """Gives back what the token with this digest holds."""
        return await self.desk.release(lock_key(name), token, timeout_s)

    def stop_waiting(self) -> None:
        """Ends whoever waits here, at once, with Unavailable and the reason; nobody waits from now on. Idempotent."""
        self.desk.stop_waiting("it is stopping")

    async def show(self, name: str, timeout_s: float) -> outcomes.LockStatus | outcomes.LockReadFailure:
        """The lock as it stands; without holders where nobody holds it."""
        key = lock_key(name)
        try:
            value = await self.registers.of(key).read(timeout_s)
        except NotChanged as refusal:
            return _why_not_read(refusal)
        (shown,) = await self._shown([(key, value or b"")], LOOK_S)
        return shown

    async def list_held(
        self, prefix: str, after: str | None, limit: int, timeout_s: float
    ) -> outcomes.LockList | outcomes.LockReadFailure:
        """The locks that somebody holds."""
        deadline_s = self._context.clock.monotonic_s() + timeout_s
        held: list[outcomes.LockStatus] = []
        behind = lock_key(after) if after is not None else None
        while True:
            left_s = deadline_s - self._context.clock.monotonic_s()
            majority = self._topology().majority
            if left_s <= 0:
                return TimedOut(majority, 0, ())
            listed = await self._page(ListRequest(lock_key(prefix), behind, PAGE, True, Level.STRONG, majority, left_s))
            if not isinstance(listed, ListOk):
                return listed
            values = [(entry.key, entry.record.value or b"") for entry in listed.entries]
            look_s = max(LOOK_S, min(LIST_LOOK_S, left_s / 3))
            held += [shown for shown in await self._shown(values, look_s) if shown.holders]
            behind = listed.next_after
            if len(held) > limit or (len(held) == limit and behind is not None):
                return outcomes.LockList(held[:limit], held[limit - 1].name)
            if behind is None:
                return outcomes.LockList(held, None)

    async def _shown(self, values: Sequence[tuple[bytes, bytes]], look_s: float) -> list[outcomes.LockStatus]:
        """The locks in these registers, with what their keepers know of them."""
        states = {key: decode(value) if value else LockState() for key, value in values}
        by_keeper: defaultdict[int, list[tuple[bytes, bytes]]] = defaultdict(list)
        for key, value in values:
            keeper = self._context.peer_health.primary_of(self._topology().replicas_of(key))
            if keeper is not None and value:
                by_keeper[keeper].append((key, value))
        looks: dict[bytes, _Look] = {}
        for found in await asyncio.gather(*(self._look(node_id, some, look_s) for node_id, some in by_keeper.items())):
            looks |= found
        return [_shown(lock_name_of(key), states[key], looks.get(key)) for key, _ in values]

    async def _look(self, node_id: int, locks: list[tuple[bytes, bytes]], look_s: float) -> dict[bytes, _Look]:
        answer = await send_request(self._context.transport, node_id, InspectLocks(locks), look_s)
        if not isinstance(answer, InspectLocksReply):
            return {}
        looks = zip(locks, answer.queues, answer.first_waiters or [[] for _ in locks], strict=False)
        return {key: (waiters, dict(left), head) for (key, _), (waiters, left), head in looks}

    async def propose(self, name: str, proposal: Proposal, timeout_s: float) -> VoteOutcome | outcomes.LockFailure:
        """Decides the vote, if nobody has."""
        try:
            return await self._vote(name).propose(proposal, timeout_s)
        except RegisterError as failure:
            return why_not_changed(failure)

    async def decision(self, name: str, timeout_s: float) -> VoteDecision | outcomes.LockReadFailure | None:
        """What the vote has decided; None while nothing is."""
        try:
            return await self._vote(name).decision(timeout_s)
        except NotChanged as refusal:
            return _why_not_read(refusal)

    def _vote(self, name: str) -> Vote:
        return Vote(self.registers.of(vote_key(name)))


def _shown(name: str, state: LockState, look: _Look | None) -> outcomes.LockStatus:
    waiters, left, head = look if look is not None else (0, {}, ())
    holders = tuple(
        outcomes.HolderStatus(grant.owner, grant.fence, grant.ttl_ms, left.get(grant.fence), grant.renewals)
        for grant in state.grants
        if left.get(grant.fence) != 0.0  # over, though its keeper has not ended it yet
    )
    return outcomes.LockStatus(name, state.fence, state.permits, holders, waiters, tuple(head))


def _why_not_read(refusal: NotChanged) -> outcomes.LockReadFailure:
    why = refusal.reason
    assert isinstance(why, ReplicasUnavailable | NodeOverloaded | TimedOut), why
    return why
