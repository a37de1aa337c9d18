"""Simulated operators, who stage, commit and abort membership changes through any node, during any fault."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from kvstore.cluster.membership.steps import Balance, Join, Leave, MembershipStep, Replace, SetReplicas, SetZone
from kvstore.cluster.node import ClusterNode
from kvstore.cluster.rebalancing.admin import MembershipAdmin
from kvstore.cluster.rebalancing.outcomes import ChangeError, ChangePlan, ChangeProgress, DataLoss
from kvstore.cluster.runtime.tasks import poll_until
from tests.simulation.clients import SimulatedClient
from tests.simulation.machine import Machine
from tests.simulation.network import host_of

ADMIN_TIMEOUT_S = 20.0
CHANGE_WAIT_S = 8.0
"""How long an operator waits for a membership change before starting the next one."""


class Operator(SimulatedClient):
    """A client that changes the cluster's membership at random."""

    async def run(self) -> None:
        while True:
            await asyncio.sleep(min(self.random.expovariate(self.options.changes_rate), self._remaining_s))
            if not self._remaining_s:
                return
            await self._change_membership()

    @property
    def _remaining_s(self) -> float:
        return max(0.0, self.world.faults_end_s - self.loop.time())

    async def commit(self, host: int, steps: Sequence[MembershipStep]) -> bool:
        """Stage the steps and commit everything that is staged. Return True if the commit was confirmed."""
        plan = None
        for step in steps:
            result = await self._call_admin(host, f"stages {step}", lambda admin, step=step: admin.stage(step))
            plan = result if isinstance(result, ChangePlan) else plan
        if plan is None or (self.options.has_state_loss and plan.n_after < min(2, plan.n_before)):
            return False  # A single replica is not guaranteed to survive state loss.
        plan_id = plan.id if self.options.has_state_loss else None
        result = await self._call_admin(host, "commits", lambda admin: admin.commit(plan_id))
        if isinstance(result, ChangePlan):
            self.world.epochs.note_committed(result)
        return isinstance(result, ChangePlan)

    async def abort(self, host: int) -> bool:
        """Abort the current change, or discard the staged steps. Return True if the abort was confirmed."""
        result = await self._call_admin(host, "aborts", lambda admin: admin.abort())
        if isinstance(result, ChangeProgress):
            self.world.epochs.note_aborted(result)
        return isinstance(result, ChangeProgress)

    async def recover(self, host: int) -> bool:
        """Make the cluster continue without its lost majority. Return True if the recovery was confirmed."""
        return isinstance(await self._call_admin(host, "recovers", lambda admin: admin.recover(accept=True)), DataLoss)

    async def _call_admin(self, host: int, action: str, work: Callable[[MembershipAdmin], Awaitable[Any]]) -> Any:
        async def run(node: ClusterNode) -> Any:
            try:
                return await work(node.admin)
            except ChangeError as error:
                return error

        result = await self.call(host, run, ADMIN_TIMEOUT_S)
        summary = (result.steps, result.refusals) if isinstance(result, ChangePlan) else result
        self.world.trace.note(self.loop.time(), f"-- {self.name} at n{host} {action}: {summary!r}")
        return result

    async def _change_membership(self) -> None:
        world = self.world
        random = self.random
        steps = [self._random_step() for _ in range(random.choice((1, 1, 2, 3)))]
        leaving = [
            step.name if isinstance(step, Leave) else step.old for step in steps if isinstance(step, Leave | Replace)
        ]
        dies = (
            leaving
            and len(world.members) > 2
            and random.random() < self.options.dead_removals
            and not world.is_rolled_back
        )
        wake_up = self._make_unreachable(world.machines[host_of(leaving[0])]) if dies else lambda: None
        host = (
            random.choice([machine.host for machine in world.members if machine.name != leaving[0]])
            if dies
            else self.node()
        )
        if not await self.commit(host, steps):
            if world.topology.change is None:
                await self.abort(self.node())
        elif random.random() < self.options.aborts:
            epoch = world.topology.epoch + random.randrange(4)
            await poll_until(lambda: world.topology.epoch >= epoch, min(CHANGE_WAIT_S, self._remaining_s))
            await asyncio.sleep(random.random() * 0.15)
            await self.abort(self.node())
        if random.random() < 0.8:
            await poll_until(lambda: world.topology.change is None, min(CHANGE_WAIT_S, self._remaining_s), 0.1)
        await self._call_admin(self.node(), "reads the progress", lambda admin: admin.progress())
        self.loop.call_later(min(random.expovariate(1 / self.options.down_s), self._remaining_s), wake_up)

    def _random_step(self) -> MembershipStep:
        random = self.random
        members = list(self.world.topology.by_name)
        others = [machine.name for machine in self.world.machines if machine.name not in members]
        member = random.choice(members)
        weights: dict[MembershipStep, float] = {
            Leave(member): (len(members) - 1) ** 2 / 3,
            SetZone(member, random.choice("abc")): 0.7,
            SetReplicas(random.choice((1, 2, 3, 3, 3, 4, 5))): 1.5,
            Balance(): 0.2,
        }
        if self.options.named_sites:  # Another site or number of replicas would end the guarantee of local quorums.
            weights = {Leave(member): 1.0, Balance(): 0.2}
        if others:
            weights |= {Join(random.choice(others)): 2.0 * len(others), Replace(member, random.choice(others)): 3.0}
        return random.choices(list(weights), list(weights.values()))[0]

    def _make_unreachable(self, machine: Machine) -> Callable[[], None]:
        """Kill, pause or isolate the machine, and return a function that brings it back."""
        network = self.world.network
        process = machine.process
        fault = self.random.choice(("killed", "paused", "cut off")) if process is not None else "killed"
        self.world.trace.note(self.loop.time(), f"-- {machine.name} is {fault} before it is removed")
        pairs = network.isolate(machine.host) if fault == "cut off" else []
        if fault == "paused":
            process.lifetime.pause()
        elif fault == "killed":
            machine.stays_dead = True
            machine.kill("before its removal")

        def wake_up() -> None:
            self.world.trace.note(self.loop.time(), f"-- {machine.name} is back")
            for pair in pairs:
                network.heal(*pair)
            machine.stays_dead = False
            if machine.process is None:
                machine.start()
            machine.process.lifetime.resume()

        return wake_up
