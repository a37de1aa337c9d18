"""The operator's membership commands: stage, plan, commit, progress, abort and recover.

Any member can run these commands. Their results and errors are defined in outcomes.py.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from contextlib import suppress

from msgspec.structs import replace

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.membership import epochs
from kvstore.cluster.membership.health import HealthFlag
from kvstore.cluster.membership.steps import Balance, Join, MembershipStep, Replace, add_step
from kvstore.cluster.membership.topology import ChangePhase, Member, Topology
from kvstore.cluster.model.consistency import majority
from kvstore.cluster.model.locks.register import NotChanged
from kvstore.cluster.model.policies import PolicyTable
from kvstore.cluster.model.sites import site_of
from kvstore.cluster.protocol.messages.rebalancing import MeasurePartition, MeasurePartitionReply
from kvstore.cluster.rebalancing import readiness
from kvstore.cluster.rebalancing.outcomes import (
    ChangePlan,
    ChangeProgress,
    ChangeRefused,
    ChangeUnavailable,
    ChangeUnknown,
    DataLoss,
    describe_running_members,
)
from kvstore.cluster.rebalancing.plans import assess_data_loss, build_plan, short_id, with_policy_effects
from kvstore.cluster.rebalancing.rebalancer import Rebalancer
from kvstore.cluster.rebalancing.topology_register import EpochEnded, RegisterValue, TopologyRegister
from kvstore.cluster.runtime.tasks import poll_until
from kvstore.storage.ballot import NODE_IDS_MAX

CANDIDATE_TIMEOUT_S = 3.0
"""How long a node still counts as waiting to join the cluster after its last join request.

A waiting node repeats its request several times in this period.
"""
DOWN_GRACE_S = 1.5
"""How long a membership command waits for an unreachable member before treating it as down.

The other nodes need up to a second to connect to a member that has just started.
"""
MEASURE_TIMEOUT_S = 3.0
"""The maximum time spent on measuring partition sizes when the plan of a membership change is computed."""
NEW_CLUSTER_KEYS_MAX = 1_000
SAMPLE_KEYS = 10_000
"""Partition sizes are sampled until over this many keys were counted in at least SAMPLE_PARTITIONS_MIN partitions."""
SAMPLE_PARTITIONS_MIN = 8
"""The minimum number of measured partitions that gives a fair estimate for the sizes of the others."""


class MembershipAdmin:
    """Runs the operator's membership commands on this node, and tracks the nodes that are waiting to join."""

    def __init__(
        self,
        services: NodeServices,
        register: TopologyRegister,
        rebalancer: Rebalancer,
        read_policies: Callable[[], Awaitable[PolicyTable]],
    ) -> None:
        self._read_policies = read_policies
        self._services = services
        self._register = register
        self.accepted_steps = register.accepted_steps
        self._rebalancer = rebalancer
        self._now_s = services.context.clock.monotonic_s
        self._candidate_seen_s: dict[Member, float] = {}
        self.find_running: Callable[[Collection[int]], Awaitable[list[str]]] = lambda node_ids: asyncio.sleep(0, [])
        """Returns the names of those of the given members that respond in any way other than a peer connection."""
        self.is_unfounded: Callable[[], bool] = lambda: False
        """Returns True if this node and the peers that it has met all have new data directories."""
        self.founds_alone = False
        """True if this node's settings would make it found a cluster by itself after the loss of its data directory."""

    def note_candidate(self, candidate: Member) -> None:
        """Record that a node which knows the cluster secret has asked to join."""
        others = [known for known in self._recent_candidates()[-NODE_IDS_MAX:] if known.peer != candidate.peer]
        self._candidate_seen_s = {known: self._candidate_seen_s[known] for known in others}
        self._candidate_seen_s[candidate] = self._now_s()

    def candidates(self) -> list[Member]:
        """Return the nodes that are waiting to join the cluster, sorted by name."""
        members = self._services.topology().by_name
        waiting = (candidate for candidate in self._recent_candidates() if candidate.name not in members)
        return sorted(waiting, key=lambda candidate: (candidate.name, candidate.peer))

    def just_admitted(self) -> list[str]:
        """Return the names of the new members that were still asking to join a moment ago, and are now starting."""
        topology = self._services.topology()
        asked = {(candidate.name, candidate.peer) for candidate in self._recent_candidates() if topology.change}
        return [member.name for member in topology.members if (member.name, member.peer) in asked]

    def _recent_candidates(self) -> list[Member]:
        since_s = self._now_s() - CANDIDATE_TIMEOUT_S
        return [candidate for candidate, seen_s in self._candidate_seen_s.items() if seen_s > since_s]

    # -- stage, plan, commit -----------------------------------------------------------------------------------

    async def stage(self, step: MembershipStep) -> ChangePlan:
        """Add a step, such as a join or a leave, to the staged membership change, and return the new plan.

        Adding the same step twice has no effect.
        """
        topology, value = await self._update_register()
        try:
            await self._first_topology(topology, add_step(value.staged, step))
        except epochs.InvalidChange as reason:
            others = ", ".join(map(str, value.staged))
            advice = f". Already staged: {others}. Run `kvstore cluster abort` to discard those steps" if others else ""
            raise ChangeRefused(f"Cannot stage `{step}`. {reason}{advice}") from None
        topology, value = await self._update_register(lambda value: RegisterValue(add_step(value.staged, step)))
        return (await self._plan(topology, value.staged))[0]

    async def plan(self) -> ChangePlan:
        """Return a preview of the membership change that has been staged but not yet committed."""
        topology, value = await self._update_register()
        return (await self._plan(topology, value.staged))[0]

    async def commit(self, plan_id: str | None = None) -> ChangePlan:
        """Start the staged membership change, which then runs in the background, and return its plan.

        If `plan_id` is given, the change starts only if the current plan still has that id.
        """
        topology, current = await self._update_register()
        if not current.staged:
            raise ChangeRefused(
                "Nothing is staged, so there is no membership change to commit. Stage one first, for example with "
                "`kvstore cluster join NAME`"
            )
        await poll_until(lambda: not self._services.down_members(topology), DOWN_GRACE_S)
        plan, first = await self._plan(topology, current.staged)
        if first is None or plan.refusals:
            raise ChangeRefused(f"Cannot commit the plan. Nothing was changed. {'. '.join(plan.refusals)}")
        if plan_id in (None, plan.id):
            await self._begin_change(topology, current, first)
            change = self._services.topology().last_change
            if change is not None and short_id(change.number - 1, change.steps, change.given_up) == plan.id:
                return plan
            if change is not None and change.number > topology.epoch + 1:
                raise ChangeUnknown(
                    "Outcome unknown: a later membership change has started, so this node cannot tell whether your "
                    "plan was committed before it. Run `kvstore status` to see the current members"
                )
        raise ChangeRefused(
            "Plan out of date: the staged steps or the cluster changed after the plan was made, so it was not "
            "committed. Review the current plan with `kvstore cluster plan`"
        )

    async def balance_if_new(self) -> None:
        """Balance the cluster, unless it has changed, has staged steps, or holds more than a few keys."""
        plan, first = await self._plan(topology := self._services.topology(), (Balance(),))
        if first is not None and not topology.is_changed and plan.keys <= NEW_CLUSTER_KEYS_MAX:
            await self._begin_change(topology, RegisterValue(), first)

    async def _begin_change(self, topology: Topology, expected: RegisterValue, first: Topology) -> None:
        """Propose `first` as the next topology, unless the register no longer holds the `expected` steps."""
        begun = RegisterValue(following=first)
        with suppress(EpochEnded):
            await self._register.update(topology, lambda value: begun if value == expected else value)

    async def _update_register(
        self, function: Callable[[RegisterValue], RegisterValue] = lambda value: value
    ) -> tuple[Topology, RegisterValue]:
        """Apply `function` to the consensus register that holds the staged membership change.

        Return the current topology and the register's new value.

        Raises ChangeRefused while a membership change is in progress.
        """
        while True:
            topology = await self._changeable_topology()
            with suppress(EpochEnded):
                if topology.change is None:
                    return topology, await self._register.update(topology, function)
                await self._register.update(topology)  # finds out if the change has already finished
                raise ChangeRefused(
                    f"A membership change is already in progress ({', '.join(topology.change.steps)}), and only one "
                    "can run at a time. Nothing else was changed. Follow it with `kvstore cluster progress`, or "
                    "cancel it with `kvstore cluster abort`"
                )

    async def _changeable_topology(self) -> Topology:
        """Return the current topology, if this node is a member. Wait briefly for live peers to report."""
        services = self._services

        def have_all_reported() -> bool:
            alive = filter(services.context.transport.is_alive, services.topology().by_node_id)
            return all(map(services.context.peer_health.is_reporting, alive))

        await poll_until(have_all_reported, DOWN_GRACE_S)
        topology = services.topology()
        if services.node_id not in topology.by_node_id or not topology.epoch:
            raise ChangeUnavailable(
                "This node is not a member of a cluster. Nothing was changed. Send the command to a member"
            )
        return topology

    async def _plan(self, topology: Topology, steps: Sequence[MembershipStep]) -> tuple[ChangePlan, Topology | None]:
        plan_id = short_id(topology.epoch, steps)
        empty = ChangePlan(plan_id, topology.epoch, tuple(map(str, steps)), topology.n, topology.n)
        if not steps:
            return empty, None
        try:
            first = await self._first_topology(topology, steps)
        except epochs.InvalidChange as reason:
            return replace(empty, refusals=(str(reason),)), None
        down = self._services.down_members(topology)
        sizes = await self._measure_partitions(topology, first.moving_partitions)
        return await self._check_policies(build_plan(topology, first, down, sizes)), first

    async def _check_policies(self, plan: ChangePlan) -> ChangePlan:
        """Add what another number of replicas does to the policies. Only a higher one can be refused for them."""
        if plan.n_after == plan.n_before or plan.refusals:
            return plan
        try:
            return with_policy_effects(plan, await self._read_policies())
        except NotChanged:
            refusal = "Quorum unavailable: the policies cannot be read, and a higher N may affect them. Try again"
            return replace(plan, refusals=(refusal,)) if plan.n_after > plan.n_before else plan

    async def _first_topology(self, topology: Topology, steps: Sequence[MembershipStep]) -> Topology:
        """Return the topology with which the membership change `steps` would begin.

        Raises InvalidChange if it is invalid.

        Waits briefly for joining nodes that have not contacted this node yet.
        """
        joins = (step for step in steps if isinstance(step, Join | Replace))
        awaited = {step.name if isinstance(step, Join) else step.new for step in joins} - topology.by_name.keys()
        await poll_until(lambda: awaited <= {item.name for item in self.candidates()}, CANDIDATE_TIMEOUT_S)
        first = epochs.begin_change(topology, steps, self.candidates(), self._services.down_members(topology))
        assert first.change is not None
        if any(site_of(member.zone) for member in first.change.members) and not self._services.gate.is_open:
            raise epochs.InvalidChange(self._services.gate.refusal("a zone with a site"))
        if self.founds_alone and len(topology.members) == 1 < len(first.members):
            name, peers = topology.members[0].name, ",".join(member.peer for member in first.members[1:])
            raise epochs.InvalidChange(
                f"{name} lists only itself in --members, so it would found a second, empty cluster if it lost its data "
                f"directory. Add `--join {peers}` to its permanent settings, or set KVSTORE_JOIN to those addresses. "
                f"Then restart {name} on the same data directory, and repeat the command"
            )
        return first

    async def _measure_partitions(
        self, topology: Topology, partitions: Iterable[int]
    ) -> dict[int, MeasurePartitionReply]:
        """Return the size of each partition. Keys are spread evenly, so unmeasured partitions get the mean size."""
        services = self._services
        sizes: dict[int, MeasurePartitionReply] = {}
        with suppress(TimeoutError):
            async with asyncio.timeout(MEASURE_TIMEOUT_S):
                for partition in partitions:
                    for node_id in services.context.peer_health.readable(topology.owners[partition]):
                        reply = await services.send(node_id, MeasurePartition(partition), MEASURE_TIMEOUT_S)
                        if isinstance(reply, MeasurePartitionReply):
                            sizes[partition] = reply
                            break
                    if len(sizes) >= SAMPLE_PARTITIONS_MIN and sum(size.keys for size in sizes.values()) > SAMPLE_KEYS:
                        break
        mean_keys = sum(size.keys for size in sizes.values()) // (len(sizes) or 1)
        mean_bytes = sum(size.bytes for size in sizes.values()) // (len(sizes) or 1)
        return dict.fromkeys(partitions, MeasurePartitionReply(mean_keys, mean_bytes)) | sizes

    # -- while a change is in progress -------------------------------------------------------------------------

    async def progress(self) -> ChangeProgress:
        """Ask the members for their progress, and return the state of the current or last membership change."""
        while True:
            with suppress(EpochEnded):
                return await self._progress(self._services.topology())

    async def _progress(self, topology: Topology) -> ChangeProgress:
        change = topology.last_change
        if not topology.epoch:
            raise ChangeUnavailable("This node is not a member of a cluster. Send the request to a member")
        if change is None:
            return ChangeProgress("none", topology.epoch)
        reports = {} if topology.change is None else await self._rebalancer.collect_reports(topology)
        count = change.partitions or len(topology.moving_partitions)
        is_moved = change.phase in (ChangePhase.SWITCHED, ChangePhase.DONE)
        shares = [1.0] * count if is_moved else readiness.transfer_fractions(topology, reports)
        wait_reasons = list(readiness.blockers(topology, reports, self._rebalancer.long_unreachable_members()))
        wait_reasons += [report.wait_reason for report in reports.values() if report.wait_reason]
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
        """Discard a membership change that is only staged, or roll back the one in progress.

        Raises ChangeRefused if the change has already switched to the new replicas, or is a forced recovery from a lost
        majority.
        """
        is_in_progress = False
        while True:
            topology = await self._changeable_topology()
            is_in_progress = is_in_progress or topology.change is not None
            change = topology.last_change if is_in_progress else None
            wanted = RegisterValue()
            if change is not None and change.phase in (ChangePhase.RETURNING, ChangePhase.ABORTED):
                break
            if change is not None and not change.may_abort:
                cause = "is a forced recovery" if change.is_forced else "has already switched to the new replicas"
                raise ChangeRefused(
                    f"Cannot abort: the membership change ({', '.join(change.steps)}) {cause}. It will finish by "
                    "itself. To undo it, wait until then and stage the opposite steps"
                )
            if change is not None:
                wanted = RegisterValue(following=epochs.abort_change(topology))
            with suppress(EpochEnded):
                await self._register.update(topology, lambda _: wanted)  # noqa: B023 - awaited here
                break
        return await self.progress()

    # -- when a majority is lost -------------------------------------------------------------------------------

    async def recover(self, accept: bool, loss_id: str | None = None, keep_tokens: bool = False) -> DataLoss:
        """Preview or run a forced recovery, in which the reachable members continue without a lost majority.

        Args:
            accept: True to run the recovery and accept the data loss. False only reports what would be lost.
            loss_id: The id from an earlier preview. If given, the recovery runs only if the same data would be lost.
            keep_tokens: True to leave the access tokens valid even if a revocation may be lost.
        """
        await poll_until(self._have_all_started, DOWN_GRACE_S)
        return await self._recover(accept, loss_id, keep_tokens, searched=set())

    async def _recover(self, accept: bool, loss_id: str | None, keep_tokens: bool, searched: set[int]) -> DataLoss:
        """`searched` has the members that this request has already looked for in vain."""
        topology = await self._changeable_topology()
        if self.is_unfounded():
            raise ChangeRefused(
                "Nothing to recover: the reachable members all have new data directories. Nothing was changed. Start "
                "the other members. If they are gone for good, remove them from --members, and restart the nodes"
            )
        own = self._services.node_id
        try:
            reports = await self._rebalancer.collect_reports(topology)
        except EpochEnded:
            return await self._recover(accept, loss_id, keep_tokens, searched)
        if slow := topology.by_node_id.keys() - reports.keys() - set(self._services.down_members(topology)):
            names = ", ".join(topology.names(slow))
            raise ChangeUnavailable(
                f"Timeout: these members are up but did not reply in time: {names}. Nothing was changed. Try again"
            )
        recovering = {node_id for node_id, report in reports.items() if report.health_flags & HealthFlag.RECOVERING}
        unverified = {node_id for node_id, report in reports.items() if report.health_flags & HealthFlag.UNVERIFIED}
        intact = [node_id for node_id in reports if node_id not in recovering | unverified]
        voting = [node_id for node_id in intact if reports[node_id].is_voting]
        needed = majority(len(topology.voters))
        can_decide = len(set(voting).intersection(topology.voters)) >= needed
        change = topology.change
        is_stuck = change is not None and change.is_forced and not reports.keys() >= set(change.member_ids)
        if can_decide and not is_stuck and not epochs.surviving_replicas(topology, intact):
            raise ChangeRefused(
                "A forced recovery is not needed, because the cluster has not lost its quorum. Nothing was changed. "
                "To remove a dead member, use `kvstore cluster replace` or `kvstore cluster leave`. "
                "To cancel a stuck membership change, use `kvstore cluster abort`"
            )
        if missing := topology.by_node_id.keys() - reports.keys() - searched:
            if running := await self.find_running(missing):
                raise ChangeRefused(describe_running_members(running))
            # The reports may be seconds old by now.
            return await self._recover(accept, loss_id, keep_tokens, searched | missing)
        forced = epochs.force_change(
            topology, reports, intact, voting or intact[:1] or [own], own, keep_tokens=keep_tokens
        )
        loss = assess_data_loss(topology, forced, intact, unverified)
        if not accept:
            return loss
        if loss_id not in (None, loss.id):
            raise ChangeRefused(
                "Preview out of date: the recovery would lose other members or data than the ones that you reviewed. "
                "Nothing was changed. Run `kvstore cluster recover` again to review the current loss"
            )
        self._register.adopt_topology(forced)
        await self._services.commits.wait(self._services.commits.ticket)
        return replace(loss, is_done=True)

    def _have_all_started(self) -> bool:
        """Return True if every member is up and has finished its startup check."""
        return self._services.are_all_members_up() and not self._services.members_with_flags(HealthFlag.UNVERIFIED)
