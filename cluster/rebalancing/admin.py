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
from kvstore.cluster.rebalancing.outcomes import (
    ChangePlan,
    ChangeProgress,
    ChangeRefused,
    ChangeUnavailable,
    ChangeUnknown,
    DataLoss,
)
from kvstore.cluster.rebalancing.plans import assess_data_loss, build_plan, short_id
from kvstore.cluster.rebalancing.rebalancer import Rebalancer
from kvstore.cluster.rebalancing.topology_register import EpochEnded, RegisterValue, TopologyRegister
from kvstore.cluster.runtime.tasks import poll_until
from kvstore.storage.ballot import NODE_IDS_MAX

CANDIDATE_TIMEOUT_S = 3.0
"""A node that waits to be admitted calls several times within this time."""
DOWN_GRACE_S = 1.5
"""How long a member must stay silent before it is given up: one that has just started is dialled within a second."""
MEASURE_TIMEOUT_S = 3.0
SAMPLE_KEYS = 10_000
SAMPLE_PARTITIONS_MIN = 8
"""Partitions are weighed for so long, or until so many keys in so many of them make a fair sample."""


class MembershipAdmin:
    """One node's."""

    def __init__(
        self,
        services: NodeServices,
        register: TopologyRegister,
        rebalancer: Rebalancer,
        adopt_topology: Callable[[Topology], None],
    ) -> None:
        self._services = services
        self._register = register
        self._rebalancer = rebalancer
        self._adopt_topology = adopt_topology
        self._now_s = services.context.clock.monotonic_s
        self._candidate_seen_s: dict[Member, float] = {}

    def note_candidate(self, candidate: Member) -> None:
        """A node that knows the secret asks to be admitted."""
        self._candidate_seen_s = {
            known: self._candidate_seen_s[known]
            for known in self.candidates()[-NODE_IDS_MAX:]
            if known.peer != candidate.peer
        }
        self._candidate_seen_s[candidate] = self._now_s()

    def candidates(self) -> list[Member]:
        """The nodes that wait to be admitted."""
        since_s = self._now_s() - CANDIDATE_TIMEOUT_S
        members = self._services.topology().by_name
        waiting = [
            candidate
            for candidate, seen_s in self._candidate_seen_s.items()
            if seen_s > since_s and candidate.name not in members
        ]
        return sorted(waiting, key=lambda candidate: (candidate.name, candidate.peer))

    # -- stage, look, commit -----------------------------------------------------------------------------------

    async def stage(self, step: MembershipStep) -> ChangePlan:
        """Adds the step to those that are staged; nothing else changes. Staging it again does nothing."""
        topology, value = await self._update_register()
        try:
            await self._first_topology(topology, add_step(value.staged, step))
        except epochs.InvalidChange as reason:
            others = ", ".join(map(str, value.staged))
            advice = f". Staged are: {others}; `kvstore cluster abort` drops them" if others else ""
            raise ChangeRefused(f"`{step}` is not staged: {reason}{advice}") from None
        topology, value = await self._update_register(lambda value: RegisterValue(add_step(value.staged, step)))
        return (await self._plan(topology, value.staged))[0]

    async def plan(self) -> ChangePlan:
        """What the staged steps would do."""
        topology, value = await self._update_register()
        return (await self._plan(topology, value.staged))[0]

    async def commit(self, plan_id: str | None = None) -> ChangePlan:
        """Begins what is staged, which then goes on by itself. plan_id: only if it is still that plan."""
        topology, committed = await self._update_register()
        if not committed.staged:
            raise ChangeRefused("Nothing is staged; stage a step first, such as `kvstore cluster join NAME`")
        await poll_until(lambda: not self._down_members(topology), DOWN_GRACE_S)
        plan, first = await self._plan(topology, committed.staged)
        if first is None or plan.refusals:
            raise ChangeRefused(f"Nothing was changed: {'; and '.join(plan.refusals)}")
        if plan_id in (None, plan.id):
            with suppress(EpochEnded):
                await self._register.update(
                    topology, lambda value: RegisterValue(following=first) if value == committed else value
                )
            change = self._services.topology().last_change
            if change is not None and short_id(change.number - 1, change.steps, change.given_up) == plan.id:
                return plan
            if change is not None and change.number > topology.epoch + 1:
                raise ChangeUnknown(
                    "A later change has begun meanwhile, and this node can't tell whether this one came before it. "
                    "`kvstore status` shows the members as they are now"
                )
        raise ChangeRefused("The plan is another one by now, and this one was not committed; look at it again")

    async def _update_register(
        self, function: Callable[[RegisterValue], RegisterValue] = lambda value: value
    ) -> tuple[Topology, RegisterValue]:
        """The present epoch and its cell, as the function has left it; refused while a change is under way."""
        while True:
            topology = await self._changeable_topology()
            with suppress(EpochEnded):
                if topology.change is None:
                    return topology, await self._register.update(topology, function)
                await self._register.update(topology)  # it may be over, and others know
                raise ChangeRefused(
                    f"A change is under way ({', '.join(topology.change.steps)}), and there is one at a time. Nothing "
                    "else was changed; follow it with `kvstore cluster progress`, or abort it"
                )

    async def _changeable_topology(self) -> Topology:
        """That of a member, among members that can change."""
        services = self._services

        def older() -> list[int]:
            alive = filter(services.context.transport.is_alive, services.topology().by_node_id)
            return [node_id for node_id in alive if not services.context.peer_health.supports_rebalancing(node_id)]

        await poll_until(lambda: not older(), DOWN_GRACE_S)
        topology = services.topology()
        if services.node_id not in topology.by_node_id or not topology.epoch:
            raise ChangeUnavailable("This node is no member of a cluster. Nothing was changed; ask a member")
        if node_ids := older():
            raise ChangeRefused(
                f"An older version, whose members are fixed, runs on {', '.join(topology.names(node_ids))}. Nothing was"
                " changed; upgrade all nodes first"
            )
        return topology

    async def _plan(self, topology: Topology, steps: Sequence[MembershipStep]) -> tuple[ChangePlan, Topology | None]:
        empty = ChangePlan(
            short_id(topology.epoch, steps), topology.epoch, tuple(map(str, steps)), topology.n, topology.n
        )
        if not steps:
            return empty, None
        try:
            first = await self._first_topology(topology, steps)
        except epochs.InvalidChange as reason:
            return replace(empty, refusals=(str(reason),)), None
        down = self._down_members(topology)
        return build_plan(
            topology, first, down, await self._measure_partitions(topology, first.moving_partitions)
        ), first

    async def _first_topology(self, topology: Topology, steps: Sequence[MembershipStep]) -> Topology:
        """Raises Impossible."""
        names = {
            item.name if isinstance(item, Join) else item.new for item in steps if isinstance(item, Join | Replace)
        }
        awaited = names - topology.by_name.keys()
        await poll_until(lambda: awaited <= {item.name for item in self.candidates()}, CANDIDATE_TIMEOUT_S)
        return epochs.begin_change(topology, steps, self.candidates(), self._down_members(topology))

    def _down_members(self, topology: Topology) -> list[int]:
        return [node_id for node_id in topology.by_node_id if not self._services.context.transport.is_alive(node_id)]

    async def _measure_partitions(
        self, topology: Topology, partitions: Iterable[int]
    ) -> dict[int, MeasurePartitionReply]:
        """Those that are not weighed count as the mean of the others: keys lie evenly."""
        context = self._services.context
        sizes = dict[int, MeasurePartitionReply]()

        async def weigh(partition: int) -> None:
            for node_id in context.peer_health.readable(topology.owners[partition]):
                if isinstance(
                    reply := await send_request(
                        context.transport, node_id, MeasurePartition(partition), MEASURE_TIMEOUT_S
                    ),
                    MeasurePartitionReply,
                ):
                    sizes[partition] = reply
                    return

        with suppress(TimeoutError):
            async with asyncio.timeout(MEASURE_TIMEOUT_S):
                for partition in partitions:
                    await weigh(partition)
                    if len(sizes) >= SAMPLE_PARTITIONS_MIN and sum(size.keys for size in sizes.values()) > SAMPLE_KEYS:
                        break
        known = sizes.values()
        count = len(sizes) or 1
        mean = MeasurePartitionReply(
            sum(size.keys for size in known) // count, sum(size.bytes for size in known) // count
        )
        return dict.fromkeys(partitions, mean) | sizes

    # -- while it moves ----------------------------------------------------------------------------------------

    async def progress(self) -> ChangeProgress:
        """How far the change is, by what the members say now."""
        while True:
            with suppress(EpochEnded):
                return await self._progress(self._services.topology())

    async def _progress(self, topology: Topology) -> ChangeProgress:
        change = topology.last_change
        if not topology.epoch:
            raise ChangeUnavailable("This node is no member of a cluster; ask a member")
        if change is None:
            return ChangeProgress("none", topology.epoch)
        reports = {} if topology.change is None else await self._rebalancer.collect_reports(topology)
        count = change.partitions or len(topology.moving_partitions)
        is_moved = change.phase in (ChangePhase.SWITCHED, ChangePhase.DONE)
        shares = [1.0] * count if is_moved else readiness.transfer_fractions(topology, reports)
        wait_reasons = (
            *readiness.blockers(topology, reports),
            *(report.wait_reason for report in reports.values() if report.wait_reason),
        )
        return ChangeProgress(
            change.phase.value,
            topology.epoch,
            change.number,
            change.steps,
            change.may_abort,
            partitions=count,
            partitions_done=shares.count(1.0),
            share_done=sum(shares) / count if count else float(is_moved),
            keys_copied=change.keys_copied or sum(report.keys for report in reports.values()),
            bytes_copied=change.bytes_copied or sum(report.bytes for report in reports.values()),
            waits_for=tuple(dict.fromkeys(wait_reasons)),
        )

    async def abort(self) -> ChangeProgress:
        """Drops what is staged, or turns the change back that is under way; refused after its last step."""
        is_in_progress = False
        while True:
            topology = await self._changeable_topology()
            is_in_progress = is_in_progress or topology.change is not None
            change = topology.last_change if is_in_progress else None
            wanted = RegisterValue()
            if change is not None and change.phase in (ChangePhase.RETURNING, ChangePhase.ABORTED):
                break
            if change is not None and not change.may_abort:
                cause = "gives up a lost majority" if change.is_forced else "has taken its last step"
                raise ChangeRefused(
                    f"The change ({', '.join(change.steps)}) {cause}, and can't be aborted. It ends by itself; to undo "
                    "it, stage the opposite then"
                )
            if change is not None:
                wanted = RegisterValue(following=epochs.abort_change(topology))
            with suppress(EpochEnded):
                await self._register.update(topology, lambda _: wanted)  # noqa: B023 - awaited here
                break
        return await self.progress()

    # -- when a majority is lost -------------------------------------------------------------------------------

    async def recover(self, accept: bool, loss_id: str | None = None) -> DataLoss:
        """What is forgotten if the members that answer go on without the others; with `accept` they do.

        loss_id: only if it is still that loss.
        """
        await poll_until(lambda: not self._down_members(self._services.topology()), DOWN_GRACE_S)
        topology = await self._changeable_topology()
        own = self._services.node_id
        try:
            reports = await self._rebalancer.collect_reports(topology)
        except EpochEnded:
            return await self.recover(accept, loss_id)
        if slow := topology.by_node_id.keys() - reports.keys() - set(self._down_members(topology)):
            names = ", ".join(topology.names(slow))
            raise ChangeUnavailable(f"Alive, but too slow to answer: {names}. Nothing was changed; try again")
        intact = [node_id for node_id, report in reports.items() if not report.health_flags & HealthFlag.RECOVERING]
        voting = [node_id for node_id in intact if reports[node_id].is_voting]
        can_decide = len(set(voting).intersection(topology.voters)) >= majority(len(topology.voters))
        change = topology.change
        is_stuck = (
            change is not None and change.is_forced and any(member.node_id not in reports for member in change.members)
        )
        if can_decide and not is_stuck and not epochs.surviving_replicas(topology, intact):
            raise ChangeRefused(
                "No majority is lost, so nothing has to be forgotten, and nothing was changed. For a member that is "
                "dead there are `kvstore cluster replace` and `leave`; for a change that waits, `abort`"
            )
        forced = epochs.force_change(topology, reports, intact, voting or intact[:1] or [own], own)
        loss = assess_data_loss(topology, forced, intact)
        if not accept:
            return loss
        if loss_id not in (None, loss.id):
            raise ChangeRefused("What would be forgotten is something else by now. Nothing was changed; look again")
        self._adopt_topology(forced)
        await self._services.commits.wait(self._services.commits.ticket)
        return replace(loss, is_done=True)
