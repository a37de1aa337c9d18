"""The mover: one node's part in a change, and, if it is the first fit one of the electorate, the steps of the whole.

Who takes the steps remembers nothing: it asks all members how far they are, and proposes the next epoch when nothing
stands against it. So when it dies the next one goes on, and two at once do no harm.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress

from kvstore.cluster.coordination.hints import HintedHandoff
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.coordination.writing.displaced_writes import DisplacedWrites
from kvstore.cluster.link.transport import broadcast
from kvstore.cluster.membership.epochs import advance_change
from kvstore.cluster.membership.topology import ChangePhase, Topology
from kvstore.cluster.protocol.messages import Respond, Unhealthy
from kvstore.cluster.protocol.rebalancing_messages import ProgressReply, ProgressRequest
from kvstore.cluster.rebalancing import readiness
from kvstore.cluster.rebalancing.outcomes import ChangeError
from kvstore.cluster.rebalancing.partition_source import Holdings
from kvstore.cluster.rebalancing.readiness import Reports
from kvstore.cluster.rebalancing.stream import Stream
from kvstore.cluster.rebalancing.throttle import Pace
from kvstore.cluster.rebalancing.topology_register import Cell, EpochEnded, TopologyRegister

LOOK_S = 0.1
IDLE_LOOK_S = 0.5
"""Between two looks at a change, and at whether there is one."""
ANSWER_S = 2.0
SHARING = 3
"""Nodes that share one pace at most: where more are at work, they mostly work on other replica sets."""
PATIENCE_S = 5.0
"""How long an epoch waits for the requests of the one before: as long as they have, unless they ask for more."""


class Mover:
    """One node's."""

    def __init__(
        self,
        parts: NodeServices,
        register: TopologyRegister,
        pace: Pace,
        hints: HintedHandoff,
        merge_back: DisplacedWrites,
        above_all: Callable[[], int],
        are_watches_behind: Callable[[], bool],
    ) -> None:
        """above_all(): no ballot that was given out up to now is above this one."""
        self._are_watches_behind = are_watches_behind
        self._parts = parts
        self._register = register
        self._pace = pace
        self._above_all = above_all
        self._hints = hints
        self._merge_back = merge_back
        self._now_s = parts.context.clock.monotonic_s
        self.holdings = Holdings(parts, pace)
        self._stream: Stream | None = None
        self._streaming: asyncio.Task[None] | None = None
        self._shedding: asyncio.Task[None] | None = None
        self._debts: set[tuple[bytes, int]] | None = None
        """What was kept aside here when all partitions were streamed."""
        self._entered_s = self._now_s()

    # -- this node's part --------------------------------------------------------------------------------------

    def entered(self) -> None:
        """Ends its work of the last epoch, if there was any, and begins that of this one."""
        parts = self._parts
        move = self._parts.topology().change
        if self._streaming is not None:
            self._streaming.cancel()
        self._entered_s = self._now_s()
        self._stream = None
        self._debts = None
        self._pace.share = 1 / SHARING
        if move is not None and move.phase is ChangePhase.STREAMING:
            self._pace.share = 1 / min(len(readiness.gaining(parts.topology(), move)) or SHARING, SHARING)
            self._stream = Stream(parts, self._pace)
            self._streaming = parts.tasks.spawn(self._stream.run(), "stream partitions")
        self.tidy_up()

    def tidy_up(self) -> None:
        """Begins anew to drop what it does not hold. Who was given up for dead keeps all: it may be wanted some day."""
        parts = self._parts
        topology = self._parts.topology()
        if self._shedding is not None:
            self._shedding.cancel()
        has_handed_on = any(one.node_id == parts.node_id and not one.is_given_up for one in topology.removed)
        is_given_up = topology.change is not None and parts.node_id in topology.change.given_up
        sheds = topology.is_changed and (has_handed_on or parts.node_id in topology.by_node_id) and not is_given_up
        self._shedding = parts.tasks.spawn(self.holdings.shed(), "drop what has moved") if sheds else None

    def report(self, request: ProgressRequest, respond: Respond, token: int) -> None:
        """Tells how far it is, once its epoch is on disk, and what it has pushed out by now."""
        parts = self._parts
        topology = self._parts.topology()

        def tell() -> None:
            is_same = parts.topology() is topology
            respond(token, self._reported(topology, request) if is_same else Unhealthy("it is in another epoch"))

        parts.commits.on_durable(parts.commits.ticket, tell)

    def _reported(self, topology: Topology, request: ProgressRequest) -> ProgressReply:
        parts = self._parts
        stream = self._stream
        is_quiet = all(conversation.epoch >= topology.epoch for conversation in parts.context.deadlines)
        return ProgressReply(
            health_flags=parts.health.flags,
            is_voting=not self._register.is_forgotten,
            is_cleaned_up=self._shedding is None or self._shedding.done(),
            is_drained=is_quiet and not self._are_watches_behind(),
            unreachable=[node_id for node_id in topology.by_node_id if not parts.context.transport.is_alive(node_id)],
            pending_writes=self._owes(topology, request) if parts.node_id in topology.leaving else 0,
            progress=stream.shares if stream else {},
            keys=stream.streamed.keys if stream else 0,
            bytes=stream.streamed.bytes if stream else 0,
            wait_reason=stream.waits if stream else "",
        )

    def _owes(self, topology: Topology, request: ProgressRequest) -> int:
        """Under load something is always kept aside; the last step waits only for what may be nowhere else."""
        if topology.is_ending:
            return len(self._hints) + len(self._merge_back) + len(self._parts.context.deadlines)
        if self._debts is None and request.is_streamed and not self._hints.only_copy_count:
            self._debts = self._merge_back.keys_and_versions()
        return (
            self._hints.only_copy_count
            if self._debts is None
            else len(self._debts & self._merge_back.keys_and_versions())
        )

    # -- the steps of the whole --------------------------------------------------------------------------------

    async def run(self) -> None:
        """Takes the steps that are this node's to take, for ever."""
        parts = self._parts
        register = self._register
        was_open = False
        while True:
            await asyncio.sleep(LOOK_S if parts.topology().change or register.is_forgotten else IDLE_LOOK_S)
            topology = parts.topology()
            if parts.health.write_rejection(needs_space=False) is not None:
                continue
            with suppress(EpochEnded, ChangeError):
                if register.is_forgotten:
                    await register.relearn(self._above_all)
                if was_open and register.is_open:  # whoever proposed it has died
                    await register.change(topology)
                if (
                    topology.change is not None
                    and parts.context.peer_health.primary_of(topology.voters) == parts.node_id
                ):
                    await self._step(topology)
            was_open = register.is_open

    async def _step(self, topology: Topology) -> None:
        reports = await self.reports(topology)
        if topology.change is not None and topology.change.phase is ChangePhase.STREAMING:
            if not readiness.is_streamed(topology, reports):
                return
            reports = await self.reports(topology, ProgressRequest(is_streamed=True))
        is_patient = self._now_s() - self._entered_s < PATIENCE_S
        if any(readiness.obstacles(topology, reports)) or (is_patient and not readiness.is_calm(topology, reports)):
            return
        keys = sum(one.keys for one in reports.values())
        size = sum(one.bytes for one in reports.values())
        await self._register.change(topology, lambda _: Cell(following=advance_change(topology, keys, size)))

    async def reports(self, topology: Topology, request: ProgressRequest | None = None) -> Reports:
        """Of all members that answer in that epoch. Raises EpochEnded."""
        context = self._parts.context
        node_ids = list(filter(context.peer_health.supports_rebalancing, topology.by_node_id))
        answers = await broadcast(context.transport, dict.fromkeys(node_ids, request or ProgressRequest()), ANSWER_S)
        if self._parts.topology() is not topology:
            raise EpochEnded
        return {node_id: answer for node_id, answer in answers.items() if isinstance(answer, ProgressReply)}
