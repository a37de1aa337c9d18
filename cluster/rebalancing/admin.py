"""What an operator asks for: stage, look, commit; abort; recover. Any member can be asked. Errors: outcomes.py."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress

from msgspec.structs import replace

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.link.transport import send_request
from kvstore.cluster.membership import epochs
from kvstore.cluster.membership.health import HealthFlag
from kvstore.cluster.membership.steps import Join, MembershipStep, Replace, add_step
from kvstore.cluster.membership.topology import ChangePhase, Member, Topology
from kvstore.cluster.model.consistency import majority
from kvstore.cluster.protocol.rebalancing_messages import MeasurePartition, MeasurePartitionReply
from kvstore.cluster.rebalancing import readiness
from kvstore.cluster.rebalancing.outcomes import ChangeRefused, ChangeUnavailable, ChangeUnknown, Loss, Plan, Progress
from kvstore.cluster.rebalancing.plans import id_of, loss_of, plan_of
from kvstore.cluster.rebalancing.rebalancer import Mover
from kvstore.cluster.rebalancing.topology_register import Cell, EpochEnded, TopologyRegister
from kvstore.cluster.runtime.tasks import poll_until
from kvstore.storage.ballot import NODE_IDS_MAX

CALL_S = 3.0
"""A node that waits to be admitted calls several times within this time."""
SILENCE_S = 1.5
"""How long a member must stay silent before it is given up: one that has just started is dialled within a second."""
WEIGH_S = 3.0
WEIGHED_KEYS = 10_000
WEIGHED_MIN = 8
"""Partitions are weighed for so long, or until so many keys in so many of them make a fair sample."""


class Admin:
    """One node's."""

    def __init__(
        self, parts: NodeServices, register: TopologyRegister, mover: Mover, learn: Callable[[Topology], None]
    ) -> None:
        self._parts = parts
        self._register = register
        self._mover = mover
        self._learn = learn
        self._now_s = parts.context.clock.monotonic_s
        self._called_s: dict[Member, float] = {}

    def called(self, candidate: Member) -> None:
        """A node that knows the secret asks to be admitted."""
        self._called_s = {
            one: self._called_s[one] for one in self.candidates()[-NODE_IDS_MAX:] if one.peer != candidate.peer
        }
        self._called_s[candidate] = self._now_s()

    def candidates(self) -> list[Member]:
        """The nodes that wait to be admitted."""
        since_s = self._now_s() - CALL_S
        members = self._parts.topology().by_name
        waiting = [one for one, called_s in self._called_s.items() if called_s > since_s and one.name not in members]
        return sorted(waiting, key=lambda one: (one.name, one.peer))

    # -- stage, look, commit -----------------------------------------------------------------------------------

    async def stage(self, step: MembershipStep) -> Plan:
        """Adds the step to those that are staged; nothing else changes. Staging it again does nothing."""
        topology, cell = await self._cell()
        try:
            await self._begun(topology, add_step(cell.staged, step))
        except epochs.InvalidChange as reason:
            others = ", ".join(map(str, cell.staged))
            besides = f". Staged are: {others}; `kvstore cluster abort` drops them" if others else ""
            raise ChangeRefused(f"`{step}` is not staged: {reason}{besides}") from None
        topology, cell = await self._cell(lambda cell: Cell(add_step(cell.staged, step)))
        return (await self._plan(topology, cell.staged))[0]

    async def plan(self) -> Plan:
        """What the staged steps would do."""
        topology, cell = await self._cell()
        return (await self._plan(topology, cell.staged))[0]

    async def commit(self, plan_id: str | None = None) -> Plan:
        """Begins what is staged, which then goes on by itself. plan_id: only if it is still that plan."""
        topology, staged = await self._cell()
        if not staged.staged:
            raise ChangeRefused("Nothing is staged; stage a step first, such as `kvstore cluster join NAME`")
        await poll_until(lambda: not self._dead(topology), SILENCE_S)
        plan, begun = await self._plan(topology, staged.staged)
        if begun is None or plan.refusals:
            raise ChangeRefused(f"Nothing was changed: {'; and '.join(plan.refusals)}")
        if plan_id in (None, plan.id):
            with suppress(EpochEnded):
                await self._register.change(topology, lambda cell: Cell(following=begun) if cell == staged else cell)
            move = self._parts.topology().last_change
            if move is not None and id_of(move.number - 1, move.steps, move.given_up) == plan.id:
                return plan
            if move is not None and move.number > topology.epoch + 1:
                raise ChangeUnknown(
                    "A later change has begun meanwhile, and this node can't tell whether this one came before it. "
                    "`kvstore status` shows the members as they are now"
                )
        raise ChangeRefused("The plan is another one by now, and this one was not committed; look at it again")

    async def _cell(self, function: Callable[[Cell], Cell] = lambda cell: cell) -> tuple[Topology, Cell]:
        """The present epoch and its cell, as the function has left it; refused while a change is under way."""
        while True:
            topology = await self._topology()
            with suppress(EpochEnded):
                if topology.change is None:
                    return topology, await self._register.change(topology, function)
                await self._register.change(topology)  # it may be over, and others know
                raise ChangeRefused(
                    f"A change is under way ({', '.join(topology.change.steps)}), and there is one at a time. Nothing "
                    "else was changed; follow it with `kvstore cluster progress`, or abort it"
                )

    async def _topology(self) -> Topology:
        """That of a member, among members that can change."""
        parts = self._parts

        def older() -> list[int]:
            alive = filter(parts.context.transport.is_alive, parts.topology().by_node_id)
            return [node_id for node_id in alive if not parts.context.peer_health.supports_rebalancing(node_id)]

        await poll_until(lambda: not older(), SILENCE_S)
        topology = parts.topology()
        if parts.node_id not in topology.by_node_id or not topology.epoch:
            raise ChangeUnavailable("This node is no member of a cluster. Nothing was changed; ask a member")
        if node_ids := older():
            raise ChangeRefused(
                f"An older version, whose members are fixed, runs on {', '.join(topology.names(node_ids))}. Nothing was"
                " changed; upgrade all nodes first"
            )
        return topology

    async def _plan(self, topology: Topology, steps: Sequence[MembershipStep]) -> tuple[Plan, Topology | None]:
        empty = Plan(id_of(topology.epoch, steps), topology.epoch, tuple(map(str, steps)), topology.n, topology.n)
        if not steps:
            return empty, None
        try:
            begun = await self._begun(topology, steps)
        except epochs.InvalidChange as reason:
            return replace(empty, refusals=(str(reason),)), None
        dead = self._dead(topology)
        return plan_of(topology, begun, dead, await self._weigh(topology, begun.moving_partitions)), begun

    async def _begun(self, topology: Topology, steps: Sequence[MembershipStep]) -> Topology:
        """Raises Impossible."""
        names = {one.name if isinstance(one, Join) else one.new for one in steps if isinstance(one, Join | Replace)}
        awaited = names - topology.by_name.keys()
        await poll_until(lambda: awaited <= {one.name for one in self.candidates()}, CALL_S)
        return epochs.begin_change(topology, steps, self.candidates(), self._dead(topology))

    def _dead(self, topology: Topology) -> list[int]:
        return [node_id for node_id in topology.by_node_id if not self._parts.context.transport.is_alive(node_id)]

    async def _weigh(self, topology: Topology, partitions: Iterable[int]) -> dict[int, MeasurePartitionReply]:
        """Those that are not weighed count as the mean of the others: keys lie evenly."""
        context = self._parts.context
        weights = dict[int, MeasurePartitionReply]()

        async def weigh(partition: int) -> None:
            for node_id in context.peer_health.readable(topology.owners[partition]):
                if isinstance(
                    answer := await send_request(context.transport, node_id, MeasurePartition(partition), WEIGH_S),
                    MeasurePartitionReply,
                ):
                    weights[partition] = answer
                    return

        with suppress(TimeoutError):
            async with asyncio.timeout(WEIGH_S):
                for partition in partitions:
                    await weigh(partition)
                    if len(weights) >= WEIGHED_MIN and sum(one.keys for one in weights.values()) > WEIGHED_KEYS:
                        break
        known = weights.values()
        count = len(weights) or 1
        mean = MeasurePartitionReply(sum(one.keys for one in known) // count, sum(one.bytes for one in known) // count)
        return dict.fromkeys(partitions, mean) | weights

    # -- while it moves ----------------------------------------------------------------------------------------

    async def progress(self) -> Progress:
        """How far the change is, by what the members say now."""
        while True:
            with suppress(EpochEnded):
                return await self._progress(self._parts.topology())

    async def _progress(self, topology: Topology) -> Progress:
        move = topology.last_change
        if not topology.epoch:
            raise ChangeUnavailable("This node is no member of a cluster; ask a member")
        if move is None:
            return Progress("none", topology.epoch)
        reports = {} if topology.change is None else await self._mover.reports(topology)
        count = move.partitions or len(topology.moving_partitions)
        is_moved = move.phase in (ChangePhase.SWITCHED, ChangePhase.DONE)
        shares = [1.0] * count if is_moved else readiness.shares_done(topology, reports)
        waits = (
            *readiness.obstacles(topology, reports),
            *(one.wait_reason for one in reports.values() if one.wait_reason),
        )
        return Progress(
            move.phase.value,
            topology.epoch,
            move.number,
            move.steps,
            move.may_abort,
            partitions=count,
            partitions_done=shares.count(1.0),
            share_done=sum(shares) / count if count else float(is_moved),
            keys_copied=move.keys_copied or sum(report.keys for report in reports.values()),
            bytes_copied=move.bytes_copied or sum(report.bytes for report in reports.values()),
            waits_for=tuple(dict.fromkeys(waits)),
        )

    async def abort(self) -> Progress:
        """Drops what is staged, or turns the change back that is under way; refused after its last step."""
        is_under_way = False
        while True:
            topology = await self._topology()
            is_under_way = is_under_way or topology.change is not None
            move = topology.last_change if is_under_way else None
            wanted = Cell()
            if move is not None and move.phase in (ChangePhase.RETURNING, ChangePhase.ABORTED):
                break
            if move is not None and not move.may_abort:
                why = "gives up a lost majority" if move.is_forced else "has taken its last step"
                raise ChangeRefused(
                    f"The change ({', '.join(move.steps)}) {why}, and can't be aborted. It ends by itself; to undo "
                    "it, stage the opposite then"
                )
            if move is not None:
                wanted = Cell(following=epochs.abort_change(topology))
            with suppress(EpochEnded):
                await self._register.change(topology, lambda _: wanted)  # noqa: B023 - awaited here
                break
        return await self.progress()

    # -- when a majority is lost -------------------------------------------------------------------------------

    async def recover(self, accept: bool, loss_id: str | None = None) -> Loss:
        """What is forgotten if the members that answer go on without the others; with `accept` they do.

        loss_id: only if it is still that loss.
        """
        await poll_until(lambda: not self._dead(self._parts.topology()), SILENCE_S)
        topology = await self._topology()
        own = self._parts.node_id
        try:
            reports = await self._mover.reports(topology)
        except EpochEnded:
            return await self.recover(accept, loss_id)
        if slow := topology.by_node_id.keys() - reports.keys() - set(self._dead(topology)):
            names = ", ".join(topology.names(slow))
            raise ChangeUnavailable(f"Alive, but too slow to answer: {names}. Nothing was changed; try again")
        whole = [node_id for node_id, report in reports.items() if not report.health_flags & HealthFlag.RECOVERING]
        voting = [node_id for node_id in whole if reports[node_id].is_voting]
        can_decide = len(set(voting).intersection(topology.voters)) >= majority(len(topology.voters))
        move = topology.change
        is_stuck = move is not None and move.is_forced and any(one.node_id not in reports for one in move.members)
        if can_decide and not is_stuck and not epochs.surviving_replicas(topology, whole):
            raise ChangeRefused(
                "No majority is lost, so nothing has to be forgotten, and nothing was changed. For a member that is "
                "dead there are `kvstore cluster replace` and `leave`; for a change that waits, `abort`"
            )
        forced = epochs.force_change(topology, reports, whole, voting or whole[:1] or [own], own)
        loss = loss_of(topology, forced, whole)
        if not accept:
            return loss
        if loss_id not in (None, loss.id):
            raise ChangeRefused("What would be forgotten is something else by now. Nothing was changed; look again")
        self._learn(forced)
        await self._parts.commits.wait(self._parts.commits.ticket)
        return replace(loss, is_done=True)
