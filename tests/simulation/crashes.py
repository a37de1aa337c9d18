"""Kills each participant of a membership change at each step of the change, under load.

The cases are enumerated, not random. If the killed node restarts, the change must end as intended without help. If the
node stays dead, the change must end without it or be aborted. The run is then checked like any other. `python -m
tests.simulation.crashes` runs all cases. With the name of a case, it runs that case and prints every event.
"""

import argparse
import asyncio
import sys
from dataclasses import dataclass, replace
from multiprocessing import get_context
from zlib import crc32

from kvstore.cluster.membership.directory_state import TOPOLOGY
from kvstore.cluster.membership.epochs import begin_change
from kvstore.cluster.membership.steps import Join, Leave, MembershipStep, Replace
from kvstore.cluster.membership.topology import ChangePhase, Member, Topology, decode_topology
from kvstore.cluster.rebalancing.stream import STREAMED
from kvstore.cluster.rebalancing.topology_register import VOTES, _decode_votes, _value_of
from kvstore.cluster.runtime.tasks import poll_until
from kvstore.storage.engine import StorageBatch
from tests.simulation.campaign import VIOLATION_EXIT_CODE
from tests.simulation.history import Violation
from tests.simulation.machine import Machine
from tests.simulation.network import ADDRESS, FIRST_PORT, host_of
from tests.simulation.operators import Operator
from tests.simulation.options import SimulationOptions
from tests.simulation.runner import run_seed
from tests.simulation.world import SimulatedWorld

LOAD = SimulationOptions(
    clients=2, keys=12, think_s=0.2, timeout_s=1.0, eventual_writes=2.0, duration_s=90.0, move_bytes_per_s=200
)
DOWN_S = 0.5
"""How long a killed node stays down before it restarts."""
DEAD_NODE_WAIT_S = 4.0
"""How long a change may wait for a dead node before the operator aborts it."""
CHANGE_TIMEOUT_S = 30.0
"""The time within which a change must reach the crash point, and then its end."""
ROLES = ("driver", "gainer", "loser", "stayer", "all")
"""Who is killed: the node that drives the change, one that gains partitions, loses some, or is unaffected, or all."""
STAGES = ("proposed", "chosen", "entered")
"""The stages of an epoch: one vote is on disk; only the proposer knows that it won; the victim has stored it."""


@dataclass(frozen=True)
class ChangeScenario:
    """A membership change, and the size of the cluster in which it starts."""

    nodes: int
    steps: tuple[MembershipStep, ...]
    is_aborted: bool = False
    """Whether the change is aborted in the middle of streaming."""
    dead: str = ""
    """The name of a node that is dead during the whole change."""
    roles: tuple[str, ...] = ROLES

    @property
    def phases(self) -> tuple[ChangePhase, ...]:
        """The phases in which this scenario kills a node."""
        rollback_phases = (ChangePhase.RETURNING, ChangePhase.ABORTED)
        return (
            rollback_phases
            if self.is_aborted
            else tuple(phase for phase in ChangePhase if phase not in rollback_phases)
        )

    @property
    def crash_points(self) -> list[str]:
        """The points of the change at which a node is killed."""
        epoch_points = [f"{phase}-{stage}" for phase in self.phases for stage in STAGES]
        return [*epoch_points, "mid-stream", *(["mid-drop"] if "loser" in self.roles else [])]


CHANGES = {
    "join": ChangeScenario(3, (Join("n3"),)),
    "leave": ChangeScenario(4, (Leave("n3"),)),
    "replace": ChangeScenario(3, (Replace("n2", "n3"),)),
    "abort": ChangeScenario(3, (Replace("n2", "n3"),), is_aborted=True),
    "replace-the-driver": ChangeScenario(3, (Replace("n0", "n3"),), roles=ROLES[1:]),
    "replace-the-dead": ChangeScenario(
        3, (Replace("n2", "n3"),), dead="n2", roles=("driver", "gainer", "stayer", "all")
    ),
    "grow-from-one": ChangeScenario(1, (Join("n1"), Join("n2")), roles=("driver", "gainer", "all")),
}
CASES = [
    f"{name}/{role}/{crash_point}/{fate}"
    for name, change in CHANGES.items()
    for role in change.roles
    for fate in ("restarts", "stays-dead")
    if fate == "restarts" or role == "gainer" or (role != "all" and change.nodes > 1 and not change.dead)
    for crash_point in change.crash_points
] + [
    f"{name}/majority/{crash_point}/stays-dead"
    for name in ("join", "leave", "replace", "abort")
    for crash_point in CHANGES[name].crash_points
]
"""The names of all cases. The majority cases use `recover`, and have no load so that the survivors hold all writes."""


class CrashScript:
    """The script that runs one case."""

    def __init__(self, world: SimulatedWorld, case: str) -> None:
        name, role, self._crash_point, fate = case.split("/")
        self._world = world
        self._change = CHANGES[name]
        self._stays_dead = fate == "stays-dead"
        self._operator = Operator(world, "operator", 0)
        self._victims = {"all": world.machines, "majority": world.machines[:2]}.get(role) or [self._machine_of(role)]
        self._loses_majority = role == "majority"
        self._seen: set[str] = set()

    def _machine_of(self, role: str) -> Machine:
        machines = self._world.machines
        waiting = [Member(machine.name, -1, ADDRESS, FIRST_PORT + machine.host) for machine in machines]
        topology = begin_change(self._world.topology, self._change.steps, waiting, ())
        pairs = [(set(old), set(new)) for old, new in zip(topology.owners, topology.change.placement, strict=True)]
        node_ids = {
            "driver": topology.voters[0],
            "gainer": max(node_id for old, new in pairs for node_id in new - old),
            "loser": max((node_id for old, new in pairs for node_id in old - new), default=None),
        }
        node_ids["stayer"] = max(topology.by_node_id.keys() - node_ids.values())
        return machines[host_of(topology.name_of(node_ids[role]))]

    async def run(self) -> None:
        """Run the change and the crash. Raises Violation if the change does not end as intended."""
        world = self._world
        change = self._change
        operator = self._operator
        for key in range(world.options.keys):
            await operator.write(operator.name, 0, f"k{key}", f"first{key}")
        if change.dead:
            world.machines[host_of(change.dead)].stays_dead = True
            world.machines[host_of(change.dead)].kill("permanently")
        world.observer = self._observe
        while not (world.topology.is_changed or self._is_majority_lost):
            if not await operator.commit(self._serving_host(), change.steps):
                await asyncio.sleep(DOWN_S)
        if change.is_aborted:
            await poll_until(lambda: "mid-stream" in self._seen, CHANGE_TIMEOUT_S, 0.005)
            await self._abort()
        await world.wait_until(
            lambda: self._crash_point in self._seen, CHANGE_TIMEOUT_S, f"the change reaches {self._crash_point}"
        )
        if self._is_majority_lost:
            await self._recover()
        elif self._stays_dead:
            await poll_until(lambda: world.topology.change is None, DEAD_NODE_WAIT_S, 0.1)
            await self._abort()
        await world.wait_until(lambda: world.topology.change is None, CHANGE_TIMEOUT_S, "the change ends")
        if not self._stays_dead and world.topology.last_change.phase is not change.phases[-1]:
            raise Violation(f"The change ended in the wrong phase: {world.topology.last_change.phase}")

    @property
    def _is_majority_lost(self) -> bool:
        return self._loses_majority and self._crash_point in self._seen

    async def _recover(self) -> None:
        await asyncio.sleep(DEAD_NODE_WAIT_S)
        if not await self._operator.recover(self._serving_host()):
            raise Violation("The cluster did not recover from the loss of its majority")

    async def _abort(self) -> None:
        while self._world.topology.last_change.may_abort and not self._is_majority_lost:
            await self._operator.abort(self._serving_host())
            await asyncio.sleep(0.01)

    def _serving_host(self) -> int:
        return next(
            (
                machine.host
                for machine in self._world.members
                if machine.process and not machine.process.rejects_clients
            ),
            0,
        )

    def _observe(self, machine: Machine, event: StorageBatch | Topology) -> None:
        crash_points = (
            self._crash_points_in(machine, event)
            if isinstance(event, StorageBatch)
            else {f"{event.last_change.phase}-chosen"}
        )
        if self._crash_point in crash_points - self._seen:  # Kill before any peer hears of it.
            self._world.loop.call_soon(self._kill, context=machine.external_context)
        self._seen |= crash_points

    def _crash_points_in(self, machine: Machine, batch: StorageBatch) -> set[str]:
        metadata = batch.metadata
        crash_points = set()
        if VOTES in metadata and (following := _value_of(_decode_votes(metadata[VOTES])[1].record).following):
            crash_points.add(f"{following.last_change.phase}-proposed")
        if TOPOLOGY in metadata and machine in self._victims:
            crash_points.add(f"{decode_topology(metadata[TOPOLOGY]).last_change.phase}-entered")
        if STREAMED in metadata:
            crash_points.add("mid-stream")
        if batch.drop:
            crash_points.add("mid-drop")
        return crash_points

    def _kill(self) -> None:
        for machine in self._victims:
            machine.stays_dead |= self._stays_dead
            machine.kill(f"at {self._crash_point}")
        self._world.loop.call_later(DOWN_S, self._start)

    def _start(self) -> None:
        for machine in self._victims:
            if machine.process is None:
                machine.start()


def run_case(case: str, *, verbose: bool = False) -> None:
    """Run one case. Raises Violation, with the command that replays the case."""
    change = CHANGES[case.partition("/")[0]]
    options = replace(LOAD, nodes=change.nodes, spares=sum(isinstance(step, Join | Replace) for step in change.steps))
    if "/majority/" in case:
        options = replace(options, clients=0)
    try:
        run_seed(crc32(case.encode()), options, verbose=verbose, script=lambda world: CrashScript(world, case).run())
    except Violation as violation:
        raise Violation(f"{violation}\nto replay: python -m tests.simulation.crashes {case}") from None


def _failure_of(case: str) -> str:
    try:
        run_case(case)
    except Violation as violation:
        return str(violation)
    return ""


def main() -> int:
    """Run the cases, and return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m tests.simulation.crashes", description=__doc__)
    parser.add_argument("case", nargs="?", choices=CASES, metavar="CASE", help=f"such as {CASES[0]}")
    parser.add_argument("--jobs", type=int, default=1, help="number of parallel processes (default: 1)")
    arguments = parser.parse_args()
    violated = 0
    if arguments.case:
        run_case(arguments.case, verbose=True)
        return 0
    with get_context("spawn").Pool(arguments.jobs, maxtasksperchild=200) as pool:
        for failure in filter(None, pool.imap(_failure_of, CASES)):
            violated += 1
            print(failure, flush=True)
    print(f"{len(CASES)} crashes during membership changes, {violated} violated")
    return VIOLATION_EXIT_CODE if violated else 0


if __name__ == "__main__":
    sys.exit(main())
