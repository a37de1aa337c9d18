"""The script of a liveness run, which follows the short phase of random load and faults."""

import asyncio
from collections.abc import Callable
from itertools import combinations, count
from random import Random
from typing import TYPE_CHECKING, Any

from kvstore.cluster.membership.sickness import Sickness
from kvstore.cluster.model.locks.state import LockRequest, lock_key, token_digest
from tests.simulation.history import Violation
from tests.simulation.liveness.lasting_faults import FAULTS
from tests.simulation.liveness.probes import NoProgress, Probes
from tests.simulation.liveness.shapes import COMBINATION, CONTROLS, EQUALLY_SLOW, RECOVERY
from tests.simulation.lock_clients import ClientConnection
from tests.simulation.machine import Machine
from tests.simulation.transaction_clients import TransactionClient

if TYPE_CHECKING:
    from tests.simulation.world import SimulatedWorld

NOTICE_S = 3.0
"""The time that the cluster has to notice a fault."""
NOTICE_ROUNDS = 10
"""The time to notice also allows for this many round trips and commits."""
LEASE_S = 2.0
"""The lease of the locks that a faulty node's clients abandon. Locks get two leases more: a holder's and a waiter's."""
PROBING_S = (6.0, 6.0, 14.0, 30.0)
"""Each seed probes for one of these times. The longer ones outlast a probation, and so notice a member that flaps."""
IDLE_S_MAX = 7.0
"""The longest pause between two probes. It exceeds the 3 s for which a node reserves ballots on disk."""
LONG_WATCH_SHARE = 0.15
"""The share of seeds whose watches stay open after the first round of probes. They double the cost of idle time."""
RETURN_S = 120.0
"""The time within which a member must regain its place in the preference lists after its fault has ended."""
RUN_S_MAX = 900.0
"""A bound on the whole script. Probes take minutes if all disks are slow."""
PRIMARY_CHECK_S = 0.1


class LivenessScenario:
    def __init__(self, world: SimulatedWorld) -> None:
        self._world = world
        self._loop = world.loop
        self._shape = world.options.liveness_shape
        self._random = Random(f"liveness scenario of {world.seed}")
        self._faulty = [] if self._shape in CONTROLS else self._draw_minority()
        self._healthy = [machine for machine in world.machines if machine not in self._faulty]
        self._keys = sorted({f"k{number}" for number in range(world.options.keys)} | self._names("k", str.encode))
        self._locks = sorted(self._names("lock", lock_key))
        self._tasks: list[asyncio.Future[Any]] = []
        self._faults: list[str] = []
        self._round_s = 3 * (world.options.distance_s + world.options.delay_s) + 1.5 * world.options.commit_s
        self._place_members()

    def _draw_minority(self) -> list[Machine]:
        """Return a largest set of machines without which every partition keeps a majority."""
        topology = self._world.topology
        spare = topology.n - topology.majority
        candidates = [
            node_ids
            for size in (1, 2)
            for node_ids in combinations(topology.by_node_id, size)
            if all(len({*node_ids} & {*replicas}) <= spare for replicas in topology.replica_ids)
        ]
        largest = [node_ids for node_ids in candidates if len(node_ids) == len(candidates[-1])]
        return [self._world.machine_of(node_id) for node_id in self._random.choice(largest)]

    def _names(self, prefix: str, key_of: Callable[[str], bytes]) -> set[str]:
        """Return one name for each member that is the first replica of a partition."""
        topology = self._world.topology
        return {
            next(f"{prefix}{n}" for n in count() if topology.replicas_of(key_of(f"{prefix}{n}"))[0] == first)
            for first in {replicas[0] for replicas in topology.replica_ids}
        }

    def _place_members(self) -> None:
        """Make all members equally distant, or only one distant, or give each direction of each link its own delay."""
        options, random = self._world.options, self._random
        layout, remote = random.choice(("equal", "one remote", "uneven")), random.randrange(options.nodes)
        for pair, link in self._world.network.links.items():
            share = {"equal": 1.0, "one remote": float(remote in pair), "uneven": random.random()}[layout]
            link.distance_s = 0.0 if link.is_local else share * options.distance_s

    async def run(self) -> None:
        world = self._world
        await asyncio.sleep(world.faults_end_s - self._loop.time() + 0.001)
        world.heal()
        try:
            await (self._run_control() if self._shape in CONTROLS else self._run_with_faults())
        except Violation as violation:
            violation.add_note(f"lasting faults: {', '.join(self._faults) or 'none'}")
            raise

    async def _run_with_faults(self) -> None:
        world = self._world
        await self._leave_unfinished_work()
        injections = [self._inject(machine, name) for machine in self._faulty for name in self._draw_faults()]
        await world.wait_until(self._has_majority_started, 10.0, "the healthy nodes have started")
        await world.wait_until(self._has_majority_recovered, RETURN_S, "the healthy nodes no longer count as starved")
        await self._probe()
        for injection in injections:
            if injection.done():
                injection.result()
            injection.cancel()
        await asyncio.gather(*self._tasks)
        if self._shape == RECOVERY:
            world.trace.note(self._loop.time(), "-- the lasting faults end")
            world.heal()
            ends_s = self._loop.time() + RETURN_S
            while moved := moved_primary(world):
                if self._loop.time() > ends_s:
                    raise NoProgress("return of the primary", f"has not happened after {RETURN_S:g} s: {moved}")
                await asyncio.sleep(1.0)

    async def _run_control(self) -> None:
        if self._shape == EQUALLY_SLOW:
            delay_s = self._random.choice((0.05, 0.15, 0.3))
            self._faults.append(f"every commit takes {delay_s} s")
            self._round_s += 2 * delay_s  # A write may have to wait for the commit that is running.
            for machine in self._world.machines:
                machine.slow_down_disk(delay_s, includes_reads=False)
        probing = asyncio.ensure_future(self._probe())
        while not probing.done():
            if moved := moved_primary(self._world):
                raise NoProgress("choice of the primary", f"changed at {self._loop.time():.3f} with no fault: {moved}")
            await asyncio.wait([probing], timeout=PRIMARY_CHECK_S)
        probing.result()

    def _has_majority_started(self) -> bool:
        return all(machine.process is not None and machine.process.is_serving for machine in self._healthy)

    def _has_majority_recovered(self) -> bool:
        """Pauses during the random faults can starve a node. While it remembers them, no other node is much slower."""
        nodes = [machine.process.node for machine in self._healthy]
        return all(node.peer_health.sickness_of(node.node_id) is not Sickness.STARVED for node in nodes)

    def _draw_faults(self) -> list[str]:
        if self._shape in FAULTS:
            return [self._shape]
        return self._random.sample(list(FAULTS), 2 if self._shape == COMBINATION else 1)

    def _inject(self, machine: Machine, name: str) -> asyncio.Future[None]:
        self._faults.append(f"{name} at {machine.name}")
        return asyncio.ensure_future(FAULTS[name](machine, Random(self._random.getrandbits(64))))

    async def _leave_unfinished_work(self) -> None:
        """Hold locks, wait for them, and begin writes and transactions through the nodes that are about to fail."""
        random = self._random
        for lock in self._locks:
            for owner in ("holder", "waiter"):
                self._abandon_lock(random.choice(self._faulty), lock, owner)
        await asyncio.sleep(4 * self._round_s)
        for machine in self._faulty:
            client = TransactionClient(self._world, f"unfinished{machine.host}", random.getrandbits(64))
            client.node = lambda host=machine.host: host
            jobs = (
                client.mixed_transaction(client.name),
                client.execute(machine.host, client.new_transfer(1)),
                client.write(client.name, machine.host, random.choice(self._keys), client._new_value()),
            )
            self._tasks += map(asyncio.ensure_future, jobs)
        await asyncio.sleep(random.random() * 3 * self._round_s)

    def _abandon_lock(self, machine: Machine, lock: str, owner: str) -> None:
        request = LockRequest(owner, token_digest(f"{owner}/{lock}"), int(LEASE_S * 1000))
        timeout_s = self._world.options.timeout_s
        machine.call(lambda node: node.locks.acquire(lock, request, NOTICE_S, timeout_s, ClientConnection()))

    async def _probe(self) -> None:
        """Run every probe as early as it must succeed, and then keep running single ones between idle gaps."""
        loop, random = self._loop, self._random
        await asyncio.sleep(NOTICE_S + NOTICE_ROUNDS * self._round_s)
        noticed_s = loop.time()
        self._world.trace.note(noticed_s, "-- the time to notice is over")
        probes = Probes(self._world, random, [machine.host for machine in self._healthy], self._keys, self._round_s)
        key_steps, lock_steps = probes.key_steps(), probes.lock_steps(self._locks)

        async def probe_keys() -> None:
            await probes.resolve_leftovers()
            await probes.start_watches()
            for step in key_steps:
                await step()

        await asyncio.gather(probe_keys(), *(probes.take_over(lock, 2 * LEASE_S) for lock in self._locks))
        if random.random() >= LONG_WATCH_SHARE:
            probes.stop_watches()
        await asyncio.sleep(noticed_s + 2 * LEASE_S - loop.time())
        for step in lock_steps:
            await step()
        ends_s = noticed_s + random.choice(PROBING_S)
        while loop.time() < ends_s:
            await asyncio.sleep(random.uniform(1.0, IDLE_S_MAX))
            await random.choice(random.choice((key_steps, key_steps, lock_steps)))()
            await probes.write_every_key()
        probes.require_most_to_be_prompt()


def moved_primary(world: SimulatedWorld) -> str:
    """Describe a member that has lost its place in a preference list, or return an empty string.

    Most members are the primary of no partition, so their sickness would not show in the primaries alone.
    """
    for machine in world.machines:
        if machine.process is None or not machine.process.is_serving:
            return f"{machine.name} is not serving"
        if sickness := machine.process.node.peer_health.own_sickness:
            return f"{machine.name} is sick ({sickness.label})"
        by_preference = world.machines[0].process.node.peer_health.by_preference
        for partition, replicas in enumerate(world.topology.replica_ids):
            if (primary := machine.process.node.peer_health.primary_of(replicas)) != by_preference(replicas)[0]:
                return f"{machine.name} takes {primary} for the primary of partition {partition}, of {replicas}"
    return ""
