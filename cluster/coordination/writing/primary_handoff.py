"""Succession: a primary begins where another one has ended, and not beside it.

Two proposers at one key lose nothing, but the one that is overtaken can't tell what became of its write. Where one
dies, that has to be borne. Where both live (a node stops, a node returns, partitions have moved), the new one holds its
writes back for the moment in which the old one ends what it has begun; and that one passes on what still comes to it.
Nothing but the absence of *unknown* rests on any of this, so nobody waits for long.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Container
from functools import partial

from kvstore.cluster.coordination.driver import ProtocolContext
from kvstore.cluster.coordination.writing.batch import PendingWrite, by_itself, tell
from kvstore.cluster.coordination.writing.forwarding import OfferToOthers
from kvstore.cluster.coordination.writing.primary import Primary
from kvstore.cluster.link.transport import send_request
from kvstore.cluster.membership.topology import Topology
from kvstore.cluster.model.changes import Compute
from kvstore.cluster.protocol.messages import Respond
from kvstore.cluster.protocol.rebalancing_messages import PrimaryHandoffRequest, RebalancingAck
from kvstore.cluster.runtime.tasks import Tasks, poll_until
from kvstore.storage.keyspace import partition_of

HOLD_S = 0.4
"""The longest that a write is held back: many rounds, and well within the second that a request may take."""
MEET_S = 0.2
"""Of that, for a predecessor that can't be asked."""
REDIRECT_S = 1.0
"""For how long writes are passed on: until all nodes know who the primary is."""
REDIRECTS_MAX = 3
"""Then a write stays where it is: until the next heartbeat, two nodes may each take the other for the primary."""
LOOK_S = 0.002


class PrimaryHandoff:
    """One node's."""

    def __init__(
        self,
        context: ProtocolContext,
        primary: Primary,
        offer: OfferToOthers,
        topology: Callable[[], Topology],
        own_id: int,
        tasks: Tasks,
    ) -> None:
        self._context = context
        self._primary = primary
        self._offer = offer
        self._tasks = tasks
        self._topology = topology
        self._own_id = own_id
        self._now_s = context.clock.monotonic_s
        self._holds: list[Container[int]] = []
        """The partitions of each reason to hold writes back."""
        self._held: dict[bytes, PendingWrite] = {}
        self._pass_on_until_s = float("-inf")
        self._is_retiring = self._has_retired = False

    def succeed(self, partitions: Container[int], predecessors: Collection[int]) -> None:
        """This node may be the primary of these from now on, where those nodes were."""
        asked = [node_id for node_id in predecessors if node_id != self._own_id]

        async def take_over() -> None:
            await asyncio.gather(*map(self._relieve, asked))
            self._let_go(partitions)

        if asked:
            self._hold(partitions)
            self._tasks.spawn(take_over(), "take over as primary")

    async def _relieve(self, node_id: int) -> None:
        """A node that returns is fit by the word of some, and may not have met the one that stood in for it yet. One
        of the older protocol can't be asked, and has a moment to end what it has begun."""
        roster = self._context.peer_health
        end_s = self._now_s() + HOLD_S
        await poll_until(lambda: node_id in roster.protocols, HOLD_S, LOOK_S)
        await poll_until(partial(roster.supports_rebalancing, node_id), min(MEET_S, end_s - self._now_s()), LOOK_S)
        if roster.supports_rebalancing(node_id):
            await send_request(
                self._context.transport, node_id, PrimaryHandoffRequest(self._own_id), end_s - self._now_s()
            )

    def entered(self, before: Topology) -> None:
        """Partitions have other replicas than under that topology."""
        primary_of = self._context.peer_health.primary_of
        own = self._own_id
        pairs = enumerate(zip(before.replica_ids, self._topology().replica_ids, strict=True))
        gained = {one: was for one, (old, new) in pairs if primary_of(new) == own != (was := primary_of(old))}
        self._pass_on()
        self.succeed(gained, sorted({node_id for node_id in gained.values() if node_id is not None}))

    async def hand_over(self, request: PrimaryHandoffRequest, respond: Respond, token: int) -> None:
        """Answers when nothing is under way here of which that node is the primary."""

        def is_through() -> bool:
            is_known = self._context.peer_health.is_writable(request.node_id, needs_space=False)
            return is_known and all(self._primary_of(key) != request.node_id for key in self._under_way())

        self._pass_on()
        await poll_until(is_through, HOLD_S, LOOK_S)
        respond(token, RebalancingAck())

    async def retire(self, announce: Callable[[], None]) -> None:
        """This node stops: it ends what it has begun, has the others told, and passes on all else."""
        everything = range(self._topology().partitions)
        self._is_retiring = True
        self._hold(everything)
        await poll_until(lambda: not self._under_way(), HOLD_S, LOOK_S)
        self._has_retired = True
        announce()
        self._let_go(everything)

    def _under_way(self) -> list[bytes]:
        return [key for key in self._primary.queues if key not in self._held]

    def _primary_of(self, key: bytes) -> int | None:
        node_ids = self._topology().replicas_of(key)
        return self._context.peer_health.primary_of([node_id for node_id in node_ids if node_id not in self._retired])

    @property
    def _retired(self) -> tuple[int, ...]:
        return (self._own_id,) if self._has_retired else ()

    def _pass_on(self) -> None:
        self._pass_on_until_s = self._now_s() + REDIRECT_S
        self._primary.may_begin = self._may_begin

    def _hold(self, partitions: Container[int]) -> None:
        self._holds.append(partitions)
        self._primary.may_begin = self._may_begin

    def _let_go(self, partitions: Container[int]) -> None:
        self._holds.remove(partitions)
        held = self._held
        self._held = {}
        for write in held.values():
            self._primary.resume(write)

    def _may_begin(self, write: PendingWrite) -> bool:
        """Whether the write, whose turn it is, begins here and now; else it is held back, or passed on."""
        (batch, place) = write
        now_s = self._now_s()
        key, change = batch.changes[place]
        passes_on = self._has_retired or now_s < self._pass_on_until_s
        may_travel = passes_on and batch.passes < REDIRECTS_MAX and not isinstance(change, Compute)
        if may_travel and self._primary_of(key) not in (None, self._own_id):
            onward = by_itself(write, partial(tell, write))
            onward.passes += 1
            self._primary.release(key)
            self._offer(onward, (0,), self._retired)
            return False
        if self._is_retiring and isinstance(change, Compute):  # it can't travel, and later it would meet the successor
            return True
        partition = partition_of(key, self._topology().partitions)
        if batch.deadline_s > now_s + 2 * HOLD_S and any(partition in hold for hold in self._holds):
            self._held[key] = write
            return False
        if not passes_on and not self._holds:
            self._primary.may_begin = None
        return True
