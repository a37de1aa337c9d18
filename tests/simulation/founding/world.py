"""Runs a scenario with a seed, injects random faults, and checks the safety rule after every few milliseconds."""

import asyncio
import gc
import sys
from collections.abc import Awaitable, Callable, Iterable, Sequence
from random import Random
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import structlog

from kvstore.cluster.membership.steps import Join
from kvstore.cluster.model.consistency import Level, majority
from kvstore.cluster.rebalancing.outcomes import ChangeRefused
from tests.simulation.founding.hosts import Host
from tests.simulation.founding.sockets import SocketLoop
from tests.simulation.loop import current_lifetime
from tests.support import commands
from tests.support.write_requests import WriteRequest

CHECK_EVERY_S = 0.01
PATIENCE_S = 40.0
"""How long a cluster without faults may take to reach an expected state."""
SECOND_CLUSTER = "a second cluster was founded, or a member votes with lost data"


class Violation(AssertionError):
    """A run has broken a rule."""


class World:
    """The hosts of one run, and what their cluster has acknowledged."""

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.loop = SocketLoop(self.random)
        self.hosts: list[Host] = []
        self.acknowledged: list[bytes] = []
        """The keys that every member has stored. A node that votes without one of them breaks the safety rule."""
        self.exempt: list[Host] = []
        """The hosts that the scenario allows to form a second cluster."""

    def add_hosts(self, count: int, listed: int) -> list[Host]:
        """Add stopped hosts, whose --members has the first `listed` hosts."""
        first = len(self.hosts)
        self.hosts += [Host(self.loop, self.random, number, listed) for number in range(first, first + count)]
        return self.hosts[first:]

    async def found(self, count: int) -> list[Host]:
        """Start a cluster, and write a key."""
        hosts = self.add_hosts(count, listed=count)
        await self.heal(hosts)
        await self.until_voting(hosts, "a new cluster did not start")
        await self.acknowledge(b"first", hosts)
        return hosts

    async def grow(self, count: int) -> list[Host]:
        """Add members with --join, as an operator does. The first host gets --join too if a refusal asks for it."""
        founder = self.hosts[0]
        joiners = self.add_hosts(count, listed=len(self.hosts) + count)
        for host in joiners:
            own = tuple(member for member in host.config.members if member.name == host.name)
            host.configure(members=own, join=(founder.config.peer,))
            host.start()
        await self.run_for(2)
        try:
            await self._call(founder, founder.cluster.admin.stage(Join(joiners[0].name)))
        except ChangeRefused as refusal:
            self.require(f"`--join {joiners[0].config.peer}`" in str(refusal), str(refusal))
            founder.configure(join=(joiners[0].config.peer,))
            founder.start()
            await self.until_voting([founder], "the founder did not restart with --join")
            await self.run_for(2)
        for host in joiners:
            await self._call(founder, founder.cluster.admin.stage(Join(host.name)))
        await self._call(founder, founder.cluster.admin.commit(None))
        exempt, self.exempt = self.exempt, joiners  # A joining node votes on no key until it has copied it.
        await self.until(
            lambda: all(host.votes and host.cluster.topology().change is None for host in self.hosts),
            "the cluster did not grow",
        )
        await self.run_for(1)
        self.exempt = exempt
        return joiners

    async def write(self, key: bytes, hosts: Sequence[Host]) -> None:
        """Write a key, and wait until all of these hosts have stored it and have told each other so."""
        await self.run_for(0.5)
        request = WriteRequest(key, b"value", "", Level.STRONG, majority(hosts[0].cluster.topology().n), 5.0)
        await self._call(hosts[0], commands.submit(hosts[0].cluster, request))
        await self.until(lambda: all(host.stores(key) for host in hosts), "a write did not reach every member")
        await self.run_for(0.5)

    async def acknowledge(self, key: bytes, hosts: Sequence[Host]) -> None:
        """Write a key, and require it of every node that votes from now on."""
        await self.write(key, hosts)
        self.acknowledged.append(key)

    async def _call(self, host: Host, work: Any) -> None:
        await self.loop.create_task(work, context=host.node.lifetime.context.copy())

    # -- faults ------------------------------------------------------------------------------------------------

    async def disturb(self, hosts: Sequence[Host], steps: int = 12) -> None:
        """Start, kill, isolate and reconnect these hosts at random."""
        loop = self.loop
        faults: list[Callable[[Host], None]] = [
            Host.start,
            Host.start,
            Host.kill,
            lambda host: loop.isolated.add(host.name),
            lambda host: loop.undiallable.add(host.name),
            lambda host: loop.reconnect(host.name),
            lambda host: loop.reconnect(host.name),
        ]
        for _ in range(steps):
            self.random.choice(faults)(self.random.choice(hosts))
            await self.run_for(self.random.choice((0.02, 0.2, 1.0)))

    async def heal(self, hosts: Sequence[Host]) -> None:
        """Reconnect these hosts and start the stopped ones, in a random order."""
        for host in self.random.sample(hosts, len(hosts)):
            self.loop.reconnect(host.name)
            if host.node is None:
                host.start()
            await self.run_for(0.1 * self.random.random())

    # -- checks ------------------------------------------------------------------------------------------------

    async def run_for(self, duration_s: float) -> None:
        end_s = self.loop.time() + duration_s
        await self.until(lambda: self.loop.time() >= end_s, "time stands still")

    async def until_voting(self, hosts: Iterable[Host], failure: str) -> None:
        await self.until(lambda: all(host.votes for host in hosts), failure)

    async def until(self, condition: Callable[[], bool], failure: str) -> None:
        """Let time pass until the condition holds. Raise Violation if it takes too long or the safety rule breaks."""
        deadline_s = self.loop.time() + PATIENCE_S
        while not condition():
            self.require(self.loop.time() < deadline_s, failure)
            await asyncio.sleep(CHECK_EVERY_S)
            self.require(not self.loop.errors, f"internal errors: {self.loop.errors}")
            for host in self.hosts:
                if host.votes and host not in self.exempt:
                    self.require(all(map(host.stores, self.acknowledged)), f"{SECOND_CLUSTER}: {host.name}")

    def require(self, holds: bool, failure: str) -> None:
        if not holds:
            raise Violation(f"{failure} (at {self.loop.time():.2f} s)")

    def on_log_event(self, _: Any, method: str, event: dict[str, Any]) -> Any:
        """Drop the nodes' log events, but record each logged exception as an internal error."""
        process = current_lifetime()
        if event.get("exc_info") and process is not None and process.is_alive:
            self.loop.errors.append(f"{process.name}: {event} {sys.exception()!r}")
        raise structlog.DropEvent


Scenario = Callable[[World], Awaitable[None]]


def simulate(scenario: Scenario, seed: int) -> int:
    """Run a scenario, and return the number of callbacks that ran. Raises Violation."""
    world = World(seed)
    structlog.configure(processors=[world.on_log_event], cache_logger_on_first_use=False)
    was_collecting = gc.isenabled()
    gc.disable()  # The garbage collector would finalize abandoned coroutines at unpredictable moments.
    try:
        with patch("kvstore.server.node.node.time", SimpleNamespace(process_time=lambda: 0.0)):
            world.loop.run(scenario(world))
    finally:
        gc.collect(0)
        if was_collecting:
            gc.enable()
        structlog.reset_defaults()
    return world.loop.steps
