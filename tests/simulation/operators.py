"""Operators: they stage, commit and abort changes of the members through any node, whatever else goes on."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from kvstore.cluster.membership.steps import Balance, Join, Leave, MembershipStep, Replace, SetReplicas, SetZone
from kvstore.cluster.node import ClusterNode
from kvstore.cluster.rebalancing.admin import MembershipAdmin
from kvstore.cluster.rebalancing.outcomes import ChangeError, ChangePlan, ChangeProgress, DataLoss
from kvstore.cluster.runtime.tasks import poll_until
from tests.simulation.clients import Client
from tests.simulation.machine import Machine
from tests.simulation.network import host_of

ANSWER_S = 20.0
PATIENCE_S = 8.0
"""How long one watches a change before it goes on to the next."""


class Operator(Client):
    """One of them."""

    async def run(self) -> None:
        while True:
            await asyncio.sleep(min(self.random.expovariate(self.options.changes_rate), self._left_s))
            if not self._left_s:
                return
            await self._change()

    @property
    def _left_s(self) -> float:
        return max(0.0, self.world.trouble_ends_s - self.loop.time())

    async def commit(self, host: int, steps: Sequence[MembershipStep]) -> bool:
        """Stages them, and commits whatever is staged then; whether it was told that this has begun."""
        plan = None
        for step in steps:
            told = await self._ask(host, f"stages {step}", lambda admin, step=step: admin.stage(step))
            plan = told if isinstance(told, ChangePlan) else plan
        if plan is None or (self.options.forgets and plan.n_after < min(2, plan.n_before)):
            return False  # an only copy is not promised to outlive its disk
        plan_id = plan.id if self.options.forgets else None
        told = await self._ask(host, "commits", lambda admin: admin.commit(plan_id))
        if isinstance(told, ChangePlan):
            self.world.epochs.committed(told)
        return isinstance(told, ChangePlan)

    async def abort(self, host: int) -> bool:
        """Whether it was told that the change goes back, or that nothing is staged any more."""
        told = await self._ask(host, "aborts", lambda admin: admin.abort())
        if isinstance(told, ChangeProgress):
            self.world.epochs.aborted(told)
        return isinstance(told, ChangeProgress)

    async def recover(self, host: int) -> bool:
        """Whether it was told that the cluster goes on without its lost majority."""
        return isinstance(await self._ask(host, "recovers", lambda admin: admin.recover(accept=True)), DataLoss)

    async def _ask(self, host: int, what: str, work: Callable[[MembershipAdmin], Awaitable[Any]]) -> Any:
        async def answer(node: ClusterNode) -> Any:
            try:
                return await work(node.admin)
            except ChangeError as error:
                return error

        told = await self.ask(host, answer, ANSWER_S)
        said = (told.steps, told.refusals) if isinstance(told, ChangePlan) else told
        self.world.trace.note(self.loop.time(), f"-- {self.name} at n{host} {what}: {said!r}")
        return told

    async def _change(self) -> None:
        world = self.world
        random = self.random
        steps = [self._step() for _ in range(random.choice((1, 1, 2, 3)))]
        going = [one.name if isinstance(one, Leave) else one.old for one in steps if isinstance(one, Leave | Replace)]
        dies = going and len(world.members) > 2 and random.random() < self.options.deaths and not world.is_rolled_back
        wake_up = self._silence(world.machines[host_of(going[0])]) if dies else lambda: None
        host = random.choice([one.host for one in world.members if one.name != going[0]]) if dies else self.node()
        if not await self.commit(host, steps):
            if world.topology.change is None:
                await self.abort(self.node())
        elif random.random() < self.options.aborts:
            epoch = world.topology.epoch + random.randrange(4)
            await poll_until(lambda: world.topology.epoch >= epoch, min(PATIENCE_S, self._left_s))
            await asyncio.sleep(random.random() * 0.15)
            await self.abort(self.node())
        if random.random() < 0.8:
            await poll_until(lambda: world.topology.change is None, min(PATIENCE_S, self._left_s), 0.1)
        await self._ask(self.node(), "looks", lambda admin: admin.progress())
        self.loop.call_later(min(random.expovariate(1 / self.options.down_s), self._left_s), wake_up)

    def _step(self) -> MembershipStep:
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
        if others:
            weights |= {Join(random.choice(others)): 2.0 * len(others), Replace(member, random.choice(others)): 3.0}
        return random.choices(list(weights), list(weights.values()))[0]

    def _silence(self, machine: Machine) -> Callable[[], None]:
        """Makes it seem dead to the others; gives what brings it back."""
        network = self.world.network
        process = machine.process
        how = self.random.choice(("killed", "paused", "cut off")) if process is not None else "killed"
        self.world.trace.note(self.loop.time(), f"-- {machine.name} is {how} before it is removed")
        pairs = network.isolate(machine.host) if how == "cut off" else []
        if how == "paused":
            process.life.pause()
        elif how == "killed":
            machine.stays_dead = True
            machine.kill("for long")

        def wake_up() -> None:
            self.world.trace.note(self.loop.time(), f"-- {machine.name} is back")
            for pair in pairs:
                network.heal(*pair)
            machine.stays_dead = False
            if machine.process is None:
                machine.start()
            machine.process.life.resume()

        return wake_up
