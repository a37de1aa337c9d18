"""Tests in virtual time that observers of an election skip no leader, and outlast the lock manager."""

import asyncio
from dataclasses import replace

import pytest

from kvstore.cluster.locks.leader_publisher import SUBSCRIPTION_S
from kvstore.cluster.model.locks.leadership import Leadership
from kvstore.cluster.model.locks.outcomes import LockGranted
from kvstore.cluster.model.locks.state import LockRequest, lock_key
from tests.integration.cluster.lock_clients import Connection
from tests.simulation.coordinator_failures import END_S, QUIET
from tests.simulation.machine import Machine
from tests.simulation.runner import run_seed
from tests.simulation.world import SimulatedWorld
from tests.support.tiers import quick_first

NAME = "scheduler"
OPTIONS = replace(QUIET, delay_s=0.02)


class Recorder(list[Leadership]):
    on_leader = list.append

    def end(self, reason: str) -> None:
        raise AssertionError(reason)

    async def start(self, machine: Machine) -> Recorder:
        self.unsubscribe = await machine.call(lambda node: node.locks.observers.subscribe(NAME, self, 5.0))
        return self


async def elect(machine: Machine) -> Leadership:
    request = LockRequest("a", b"token", 5_000)
    granted = await machine.call(lambda node: node.locks.acquire(NAME, request, 30.0, 5.0, Connection()))
    assert isinstance(granted, LockGranted), granted
    return Leadership(granted.fence, "a")


async def serve_term(machine: Machine) -> list[Leadership]:
    elected = await elect(machine)
    await machine.call(lambda node: node.locks.release(NAME, b"token", 5.0))
    return [elected, Leadership(elected.term, None)]


async def replicas(world: SimulatedWorld) -> list[Machine]:
    await world.wait_until(lambda: not world.member_activity(), END_S, "all members are healthy and idle")
    return [*map(world.machine_of, world.preference_list(lock_key(NAME)))]


@pytest.mark.extended
@pytest.mark.parametrize("seed", quick_first(1, range(5)))
def test_observers_that_start_between_quick_changes_skip_nothing_and_leave_nothing_behind(seed: int) -> None:
    async def script(world: SimulatedWorld) -> None:
        machines = await replicas(world)
        history, starting = [Leadership(0, None)], []
        for number in range(60):
            starting.append((len(history) - 1, asyncio.ensure_future(Recorder().start(machines[number % 3]))))
            history += await serve_term(machines[0])
        await asyncio.sleep(5)
        for earliest, started in starting:
            seen = await started
            assert seen == history[history.index(seen[0], earliest) :]
            seen.unsubscribe()
        await asyncio.sleep(2 * SUBSCRIPTION_S + 1)
        for machine in machines:
            locks = machine.process.node.locks
            assert (len(locks.observers), len(locks.registers.publisher)) == (0, 0)

    run_seed(seed, OPTIONS, script=script)


@pytest.mark.parametrize("failure", quick_first(1, ["power-cut", "paused", "isolated", "hung-disk"]))
def test_observer_outlasts_the_leader_and_the_lock_manager(failure: str) -> None:
    async def script(world: SimulatedWorld) -> None:
        manager, second, third = await replicas(world)
        seen = await Recorder().start(third)
        crashed = await elect(third)
        history = [Leadership(0, None), crashed, Leadership(crashed.term, None)]
        {
            "power-cut": lambda: manager.kill(failure, notifies_peers=False),
            "paused": manager.process.lifetime.pause,
            "isolated": lambda: world.network.isolate(manager.host),
            "hung-disk": lambda: manager.slow_down_disk(600, includes_reads=False),
        }[failure]()
        await world.wait_until(lambda: seen == history, 20, "the observer sees the lease run out")
        history += await serve_term(second)
        world.heal()
        await replicas(world)
        history += await serve_term(manager)
        await asyncio.sleep(5)
        assert seen == history
        seen.unsubscribe()

    run_seed(0, OPTIONS, script=script)
