"""Each party of a change of members is killed at each of its steps, under load: enumerated, and not drawn.

Started again, it lets the change end by itself as it was meant. Where it stays dead, the change ends without it, or
goes back by an abort. Then the run is judged as any other. `python -m tests.simulation.crashes` runs all cases; with
the name of one behind it, that one, with all that happens in it.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
from dataclasses import dataclass, replace
from multiprocessing import get_context
from zlib import crc32

from kvstore.cluster.membership.epochs import begin_change
from kvstore.cluster.membership.steps import Join, Leave, MembershipStep, Replace
from kvstore.cluster.membership.topology import ChangePhase, Member, Topology, decode_topology
from kvstore.cluster.rebalancing.epoch_metadata import TOPOLOGY
from kvstore.cluster.rebalancing.stream import STREAMED
from kvstore.cluster.rebalancing.topology_register import VOTES, _decode_votes, _value_of
from kvstore.cluster.runtime.tasks import poll_until
from kvstore.storage.engine import StorageBatch
from tests.simulation.campaign import VIOLATED
from tests.simulation.history import Violation
from tests.simulation.machine import Machine
from tests.simulation.network import ADDRESS, FIRST_PORT, host_of
from tests.simulation.operators import Operator
from tests.simulation.options import Options
from tests.simulation.world import World, run_seed

LOAD = Options(
    clients=2, keys=12, think_s=0.2, timeout_s=1.0, eventual_writes=2.0, duration_s=90.0, move_bytes_per_s=200
)
DOWN_S = 0.5
PATIENCE_S = 4.0
END_S = 30.0
"""Until who was killed is started again; until a change that waits for the dead is aborted; until it has to end."""
PARTIES = ("driver", "gainer", "loser", "stayer", "all")
STAGES = ("proposed", "chosen", "entered")
"""Of an epoch: one vote for it is on a disk; its proposer alone knows that it has won; the party has it on its disk."""


@dataclass(frozen=True)
class Change:
    """What is to be done to a cluster of so many nodes."""

    nodes: int
    steps: tuple[MembershipStep, ...]
    is_aborted: bool = False
    """In the middle of its stream."""
    dead: str = ""
    """Who is, all along."""
    parties: tuple[str, ...] = PARTIES

    @property
    def phases(self) -> tuple[ChangePhase, ...]:
        """Those that are its own."""
        back = (ChangePhase.RETURNING, ChangePhase.ABORTED)
        return back if self.is_aborted else tuple(phase for phase in ChangePhase if phase not in back)

    @property
    def moments(self) -> list[str]:
        """At which a party is killed."""
        of_epochs = [f"{phase}-{stage}" for phase in self.phases for stage in STAGES]
        return [*of_epochs, "mid-stream", *(["mid-drop"] if "loser" in self.parties else [])]


CHANGES = {
    "join": Change(3, (Join("n3"),)),
    "leave": Change(4, (Leave("n3"),)),
    "replace": Change(3, (Replace("n2", "n3"),)),
    "abort": Change(3, (Replace("n2", "n3"),), is_aborted=True),
    "replace-the-driver": Change(3, (Replace("n0", "n3"),), parties=PARTIES[1:]),
    "replace-the-dead": Change(3, (Replace("n2", "n3"),), dead="n2", parties=("driver", "gainer", "stayer", "all")),
    "grow-from-one": Change(1, (Join("n1"), Join("n2")), parties=("driver", "gainer", "all")),
}
CASES = [
    f"{name}/{party}/{moment}/{fate}"
    for name, change in CHANGES.items()
    for party in change.parties
    for fate in ("restarts", "stays-dead")
    if fate == "restarts" or party == "gainer" or (party != "all" and change.nodes > 1 and not change.dead)
    for moment in change.moments
] + [
    f"{name}/majority/{moment}/stays-dead"
    for name in ("join", "leave", "replace", "abort")
    for moment in CHANGES[name].moments
]
"""A lost majority is given up by `recover`; without load, so that what is left has all that was written."""


class Crash:
    """The script of one case."""

    def __init__(self, world: World, case: str) -> None:
        name, party, self._moment, fate = case.split("/")
        self._world = world
        self._change = CHANGES[name]
        self._stays_dead = fate == "stays-dead"
        self._operator = Operator(world, "operator", 0)
        self._victims = {"all": world.machines, "majority": world.machines[:2]}.get(party) or [self._machine_of(party)]
        self._loses_majority = party == "majority"
        self._seen: set[str] = set()

    def _machine_of(self, party: str) -> Machine:
        machines = self._world.machines
        waiting = [Member(machine.name, -1, ADDRESS, FIRST_PORT + machine.host) for machine in machines]
        first = begin_change(self._world.topology, self._change.steps, waiting, ())
        pairs = [(set(old), set(new)) for old, new in zip(first.owners, first.change.placement, strict=True)]
        node_ids = {
            "driver": first.voters[0],
            "gainer": max(node_id for old, new in pairs for node_id in new - old),
            "loser": max((node_id for old, new in pairs for node_id in old - new), default=None),
        }
        node_ids["stayer"] = max(first.by_node_id.keys() - node_ids.values())
        return machines[host_of(first.name_of(node_ids[party]))]

    async def run(self) -> None:
        """Raises Violation."""
        world = self._world
        change = self._change
        operator = self._operator
        for key in range(world.options.keys):
            await operator.write(operator.name, 0, f"k{key}", f"first{key}")
        if change.dead:
            world.machines[host_of(change.dead)].stays_dead = True
            world.machines[host_of(change.dead)].kill("for good")
        world.watch = self._watch
        while not (world.topology.is_changed or self._is_lost):
            if not await operator.commit(self._somebody(), change.steps):
                await asyncio.sleep(DOWN_S)
        if change.is_aborted:
            await poll_until(lambda: "mid-stream" in self._seen, END_S, 0.005)
            await self._abort()
        await world.until(lambda: self._moment in self._seen, END_S, f"the change comes to {self._moment}")
        if self._is_lost:
            await self._recover()
        elif self._stays_dead:
            await poll_until(lambda: world.topology.change is None, PATIENCE_S, 0.1)
            await self._abort()
        await world.until(lambda: world.topology.change is None, END_S, "the change ends")
        if not self._stays_dead and world.topology.last_change.phase is not change.phases[-1]:
            raise Violation(f"the change is {world.topology.last_change.phase}, and was not meant to be")

    @property
    def _is_lost(self) -> bool:
        return self._loses_majority and self._moment in self._seen

    async def _recover(self) -> None:
        await asyncio.sleep(PATIENCE_S)
        if not await self._operator.recover(self._somebody()):
            raise Violation("the majority is lost, and can't be given up")

    async def _abort(self) -> None:
        while self._world.topology.last_change.may_abort and not self._is_lost:
            await self._operator.abort(self._somebody())
            await asyncio.sleep(0.01)

    def _somebody(self) -> int:
        return next((one.host for one in self._world.members if one.process and not one.process.is_outside), 0)

    def _watch(self, machine: Machine, what: StorageBatch | Topology) -> None:
        moments = (
            self._moments(machine, what) if isinstance(what, StorageBatch) else {f"{what.last_change.phase}-chosen"}
        )
        if self._moment in moments - self._seen:  # before it can tell anybody
            self._world.loop.call_soon(self._kill, context=machine.outside)
        self._seen |= moments

    def _moments(self, machine: Machine, batch: StorageBatch) -> set[str]:
        facts = batch.metadata
        moments = set()
        if VOTES in facts and (following := _value_of(_decode_votes(facts[VOTES])[1].record).following):
            moments.add(f"{following.last_change.phase}-proposed")
        if TOPOLOGY in facts and machine in self._victims:
            moments.add(f"{decode_topology(facts[TOPOLOGY]).last_change.phase}-entered")
        if STREAMED in facts:
            moments.add("mid-stream")
        if batch.drop:
            moments.add("mid-drop")
        return moments

    def _kill(self) -> None:
        for machine in self._victims:
            machine.stays_dead |= self._stays_dead
            machine.kill(f"at {self._moment}")
        self._world.loop.call_later(DOWN_S, self._start)

    def _start(self) -> None:
        for machine in self._victims:
            if machine.process is None:
                machine.start()


def run_case(case: str, *, tells: bool = False) -> None:
    """Raises Violation."""
    change = CHANGES[case.partition("/")[0]]
    options = replace(LOAD, nodes=change.nodes, spares=sum(isinstance(step, Join | Replace) for step in change.steps))
    if "/majority/" in case:
        options = replace(options, clients=0)
    try:
        run_seed(crc32(case.encode()), options, tells=tells, script=lambda world: Crash(world, case).run())
    except Violation as violation:
        raise Violation(f"{violation}\nagain: python -m tests.simulation.crashes {case}") from None


def _broken(case: str) -> str:
    try:
        run_case(case)
    except Violation as violation:
        return str(violation)
    return ""


def main() -> int:
    """The command."""
    parser = argparse.ArgumentParser(prog="python -m tests.simulation.crashes", description=__doc__)
    parser.add_argument("case", nargs="?", choices=CASES, metavar="CASE", help=f"such as {CASES[0]}")
    parser.add_argument("--jobs", type=int, default=1, help="processes at a time (1)")
    arguments = parser.parse_args()
    violated = 0
    if arguments.case:
        run_case(arguments.case, tells=True)
        return 0
    with get_context("spawn").Pool(arguments.jobs, maxtasksperchild=200) as pool:
        for broken in filter(None, pool.imap(_broken, CASES)):
            violated += 1
            print(broken, flush=True)
    print(f"{len(CASES)} crashes in changes of members, {violated} violated")
    return VIOLATED if violated else 0


if __name__ == "__main__":
    sys.exit(main())
