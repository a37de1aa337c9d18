"""A world: a cluster, its load and its trouble, made of one seed; and what must be true of it in the end.

    load and trouble    for some ten seconds, all of it as the seed's options say
    healing             all is well again, and nobody asks; every request must be answered by its deadline, and within
                        LIVENESS_S the nodes take part again, a change of members has ended, replicas are equal, and
                        nothing is kept for anybody else
    last reads          a strong read of every key through every node
    judgement           checks.py: what was told, against what was promised

`run_seed` does it all and raises Violation.
"""

from __future__ import annotations

import asyncio
import gc
import sys
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from dataclasses import dataclass, field
from itertools import cycle, islice
from random import Random
from time import process_time
from typing import Any
from unittest.mock import patch

import structlog
from msgspec import structs

from kvstore.cluster.membership.health import HealthFlag
from kvstore.cluster.membership.topology import Topology, initial_topology
from kvstore.cluster.model.intents import TXN_RECORD_TYPE, TxnApplied, intent_of, txn_record_of
from kvstore.cluster.protocol.messages import Accept, AcceptMany, PeerRequest, UnderEpoch
from kvstore.cluster.transactions import priority_lock
from kvstore.storage.ballot import NONE
from kvstore.storage.engine import StorageBatch
from kvstore.storage.keyspace import partition_of
from kvstore.storage.record import Record
from tests.simulation.checks import Locks, Votes, judge
from tests.simulation.clients import Client, Holder, Voter
from tests.simulation.epoch_history import Epochs
from tests.simulation.fault_injector import Trouble
from tests.simulation.history import Journal, Violation
from tests.simulation.loop import SimulationLoop, own_life
from tests.simulation.machine import CLUSTER_NAME, PLENTY_BYTES, Machine
from tests.simulation.network import ADDRESS, FIRST_PORT, Network, Weather, host_of
from tests.simulation.operators import Operator
from tests.simulation.options import Options, draw
from tests.simulation.trace import Trace
from tests.simulation.transaction_checks import Ledger
from tests.simulation.transaction_clients import TransactingHolder, Transactor
from tests.simulation.weak_races import Race, Racer
from tests.support.memory_engine import MemoryFolder

LIVENESS_S = 150.0
"""After all is well: recovering what was lost waits for the allowed clock offset, a silent connection for ten seconds,
a peer with which nothing could be brought together for twelve turns."""
LOOK_S = 0.25
LAST_READ_S = 10.0
FAILURES = ("a callback failed", "a background task failed", "Tombstone GC pass failed; the next pass will retry")
"""What the code logs when it has met a fault of its own."""
Script = Callable[["World"], Awaitable[None]]
"""Trouble that is planned, and not drawn: load and trouble last until it returns."""


@dataclass
class Report:
    """What a run was."""

    seed: int
    options: Options
    digest: str
    simulated_s: float
    core_s: float
    """Time of a processor, whoever else used it meanwhile."""
    operations: int
    frames: int
    events: int
    happened: dict[str, int]
    outcomes: dict[str, int]
    healed_s: float
    """How long after the trouble all was well."""


@dataclass
class World:
    """One run."""

    seed: int
    options: Options
    loop: SimulationLoop
    trace: Trace
    journal: Journal = field(default_factory=Journal)
    values: int = 0
    fences_reported: list[tuple[str, int, float]] = field(default_factory=list)
    """(key, fence, when) of each refusal for a fence."""
    races: list[Race] = field(default_factory=list)
    is_rolled_back: bool = False
    """Whether a node has an older copy of its folder, and has not noticed yet."""
    script: Script | None = None
    watch: Callable[[Machine, StorageBatch | Topology], None] = lambda machine, what: None
    """Is told of what a machine has committed, and of each epoch that it enters."""

    def __post_init__(self) -> None:
        options = self.options
        random = Random(f"world of {self.seed}")
        addresses = {f"n{host}": (ADDRESS, FIRST_PORT + host) for host in range(options.nodes)}
        first = initial_topology(CLUSTER_NAME, addresses, {}, 3, options.partitions)
        self.epochs = Epochs(first)
        weather = Weather(
            options.delay_s,
            options.tail,
            options.tail_s,
            options.lost,
            options.broken,
            options.doubled,
            options.overtaking,
        )
        self.network = Network(self.loop, Random(random.getrandbits(64)), self.trace, options.hosts, weather)
        self.machines = [
            Machine(self.network, host, first, options, Random(random.getrandbits(64))) for host in range(options.hosts)
        ]
        for machine in self.machines:
            machine.told = self._committed
            machine.entered = self._entered
        self.network.asked = self._asked
        self.locks, self.votes, self.ledger = Locks(), Votes(), Ledger()
        self.forgotten: list[tuple[float, int, bytes | None]] = []
        """When which node lost its memory: of one key, or of all."""
        self._random = random
        self.load_ends_s = self.trouble_ends_s = 0.0
        self.healed_s = 0.0

    @property
    def topology(self) -> Topology:
        """The newest that any node has entered."""
        return self.epochs.newest

    @property
    def members(self) -> list[Machine]:
        """Those of that topology."""
        return [self.machines[host_of(name)] for name in self.topology.by_name]

    def machine_in(self, node_id: int) -> Machine:
        """That of who is, or was, in the slot."""
        return self.machines[host_of(self.topology.name_of(node_id))]

    # -- what trouble asks -------------------------------------------------------------------------------------

    def amnesiacs(self) -> list[Machine]:
        """Those that have lost their memory and have not got it back."""
        return [machine for machine in self.members if machine.forgot_s and not self._is_whole(machine)]

    def is_everybody_whole(self) -> bool:
        """Whether all run, and are sure of what they remember."""
        return all(map(self._is_whole, self.members))

    def may_forget(self) -> bool:
        """Whether the cluster promises to bear it if one node loses its memory now."""
        return self.topology.n > 1 and self.is_everybody_whole()

    def _is_whole(self, machine: Machine) -> bool:
        process = machine.process
        if process is None or not process.is_serving or process.life.is_paused:
            return False
        if process.node_id not in self.topology.by_node_id or process.node.topology_register.has_lost_votes:
            return False
        fitness = process.node.health
        damaged = process.node.replica.states.corrupt
        return not (
            fitness.flags & (HealthFlag.RECOVERING | HealthFlag.UNVERIFIED) or damaged or machine.folder.damaged
        )

    def has_forgotten(self, machine: Machine, folder: MemoryFolder, is_rolled_back: bool) -> None:
        """Its folder is gone; this one is there."""
        machine.folder = folder
        if self.topology.is_changed:  # who began alone would begin a cluster of its own once more
            machine.joins = machine.joins or self.options.nodes == 1 or machine.random.random() < 0.5
        machine.place += 1
        machine.forgot_s.append(self.loop.time())
        self.forgotten.append((self.loop.time(), machine.host, None))
        self.is_rolled_back = is_rolled_back
        if is_rolled_back:
            self.loop.create_task(self._until_noticed(machine))

    async def _until_noticed(self, machine: Machine) -> None:
        await asyncio.sleep(1.0)
        while machine in self.amnesiacs():  # noqa: ASYNC110  # virtual time: looking costs nothing
            await asyncio.sleep(LOOK_S)
        self.is_rolled_back = False

    def has_forgotten_key(self, machine: Machine, key: bytes) -> None:
        """One row of its folder has rotted."""
        self.forgotten.append((self.loop.time(), machine.host, key))
        machine.forgot_s.append(self.loop.time())

    def _asked(self, request: PeerRequest) -> None:
        """What a majority takes may be on no disk as such: the next write of the key may go with the same commit."""
        request = request.request if isinstance(request, UnderEpoch) else request
        for accept in request.accepts if isinstance(request, AcceptMany) else [request]:
            if isinstance(accept, Accept):
                self._note_value(self.journal.values, accept.key, accept.record)

    def _entered(self, machine: Machine, topology: Topology) -> None:
        move = topology.last_change
        is_news = topology.epoch > self.topology.epoch
        more = f": {move.steps}, given up {move.given_up}, {topology.replica_sets}" if is_news else ""
        self.trace.note(self.loop.time(), f"{machine.name} enters epoch {topology.epoch}, {move.phase}{more}")
        self.epochs.entered(machine.name, topology, self.loop.time())
        self.watch(machine, topology)

    def _committed(self, machine: Machine, batch: StorageBatch) -> None:
        self.watch(machine, batch)
        note = self.journal.values
        self.trace.note(
            self.loop.time(), f"{machine.name} commits {len(batch.states)}+{len(batch.displaced)}+{len(batch.hints)}"
        )
        for key, state in batch.states.items():
            self._note_value(note, key, state.record)
        for (key, _), record in batch.displaced.items():
            self._note_value(note, key, record)

    def _note_value(self, values: dict[tuple[str, int], str], key: bytes, record: Record | None) -> None:
        if (intent := intent_of(record)) is not None:
            record = intent.after
        if record is None or record.value is None or key[0] == 0:
            return
        text = record.value.decode().rstrip()
        if values.setdefault((key.decode(), record.version), text) != text:
            raise Violation(f"two values under the origin {record.version} of {key!r}")

    # -- the run -----------------------------------------------------------------------------------------------

    async def live(self) -> None:
        """All of it but the judgement."""
        options = self.options
        for machine in self.machines:
            machine.start()
        await self.until(self.is_everybody_whole, 30.0, "the nodes are formed")
        self.load_ends_s = self.trouble_ends_s = self.loop.time() + options.duration_s
        self.load_ends_s += 1.0
        trouble = self.trouble = Trouble(self, self._random.getrandbits(64))
        holders = islice(cycle((Holder, TransactingHolder if options.transactors else Holder)), options.lockers)
        some: list[Client] = [
            *(Client(self, f"c{number}", self._random.getrandbits(64)) for number in range(options.clients)),
            *(holder(self, f"h{number}", self._random.getrandbits(64)) for number, holder in enumerate(holders)),
            *(Voter(self, f"v{number}", self._random.getrandbits(64)) for number in range(options.voters)),
            *(Operator(self, f"o{number}", self._random.getrandbits(64)) for number in range(options.operators)),
            *(Transactor(self, f"t{number}", self._random.getrandbits(64)) for number in range(options.transactors)),
            *(Racer(self, f"r{number}", self._random.getrandbits(64)) for number in range(options.racers)),
        ]
        await self._all_of([*(client.run() for client in some), *trouble.works(), self._heal_later()])
        healed_s = self.loop.time()
        await self.until(lambda: not self.what_is_open(), LIVENESS_S, "all is well again")
        self.healed_s = self.loop.time() - healed_s
        await self._read_all()

    async def _all_of(self, works: list[Awaitable[None]]) -> None:
        """The first failure counts; the rest is taken down by the loop."""
        tasks = [asyncio.ensure_future(work) for work in works]
        waiting: set[asyncio.Future[None]] = set(tasks)
        ends_s = self.load_ends_s + LIVENESS_S
        while waiting:
            done, waiting = await asyncio.wait(
                waiting, timeout=ends_s - self.loop.time(), return_when=asyncio.FIRST_EXCEPTION
            )
            for task in tasks:
                if task in done:
                    task.result()
            if self.loop.time() >= ends_s:
                raise Violation("the clients are still at work though all has long been well")

    async def _heal_later(self) -> None:
        if self.script is not None:
            await self.script(self)
            self.load_ends_s = self.trouble_ends_s = self.loop.time()
        await asyncio.sleep(self.trouble_ends_s - self.loop.time())
        self.trace.note(self.loop.time(), "-- all is well from now on")
        while self.loop.time() < self.load_ends_s + 0.5:  # what trouble had begun may still end
            self.heal()
            await asyncio.sleep(0.1)
        self.heal()

    def heal(self) -> None:
        """Ends all trouble that is there now."""
        self.network.heal_all()
        for machine in self.machines:
            machine.clock.skew_ms = machine.right_skew_ms
            machine.commit_s = 0.0005
            machine.stays_dead = False
            machine.folder.bytes_free = PLENTY_BYTES
            if machine.process is None:
                machine.start()
            elif machine.process.life.is_paused:
                machine.process.life.resume()

    async def until(self, is_true: Any, within_s: float, what: str) -> None:
        """Raises Violation unless it comes true in time."""
        ends_s = self.loop.time() + within_s
        while not is_true():
            self.fail_if_caught()
            if self.loop.time() > ends_s:
                raise Violation(f"not within {within_s:g} s: {what}. {self.what_is_open()}")
            await asyncio.sleep(LOOK_S)

    def what_is_open(self) -> str:
        """What is still to be done before all is well; empty when nothing is."""
        for machine in self.machines:
            process = machine.process
            if process is None:
                machine.start()  # a commit that had been doomed while all was not well
                return f"{machine.name} does not run"
        return self.what_members_do() or self._what_moves() or self._what_differs()

    def what_members_do(self) -> str:
        """Of members that all run; empty when they are fit and idle."""
        for machine in self.members:
            process = machine.process
            if not process.is_serving:
                return f"{machine.name} is starting"
            node = process.node
            if node.health.flags:
                return f"{machine.name}: {node.health.reasons}"
            if not all(map(node.peer_health.is_writable, process.topology.by_node_id)):
                return f"{machine.name} has not heard that all members are fit"
            if len(node.displaced_writes) or len(node.hints):
                return f"{machine.name} keeps {len(node.displaced_writes)} aside and {len(node.hints)} hints"
            if len(node.context.deadlines):
                return f"{machine.name} has {len(node.context.deadlines)} conversations under way"
            if len(node.locks.proxy):
                return f"{len(node.locks.proxy)} wait for locks at {machine.name}"
            if node.replica.states.corrupt or machine.folder.damaged:
                return f"{machine.name} has damaged records"
        return ""

    def _what_moves(self) -> str:
        topology = self.topology
        if topology.change is not None:
            return f"the change {topology.change.steps} is {topology.change.phase}"
        given_up = {former.node_id for former in topology.removed if former.is_given_up}
        for machine in self.machines:
            process = machine.process
            is_member = machine in self.members
            if process.is_member != is_member or (is_member and process.topology.epoch != topology.epoch):
                return f"{machine.name} is in epoch {process.topology.epoch} of {topology.epoch}"
            if is_member and (
                process.node.topology_register.has_undecided_topology or process.node.topology_register.has_lost_votes
            ):
                return f"{machine.name} does not know whether there is a next epoch"
            strays = [key for key in machine.folder.states if process.node_id not in topology.replicas_of(key)]
            if strays and process.node_id not in given_up:
                return f"{machine.name} has rows of partitions that it does not hold: {strays}"
        return ""

    def _what_differs(self) -> str:
        keys = sorted({key for machine in self.machines for key in machine.folder.states})
        for key in keys:
            node_ids = self.topology.replicas_of(key)
            held = {node_id: self._held(node_id, key) for node_id in node_ids}
            floor = max(self._floor(node_id, key) for node_id in node_ids)
            counted = {
                node_id: structs.replace(record, requests=None)  # Replicas may have inherited different requests.
                for node_id, record in held.items()
                if not (record is None or (record.value is None and not record.fences and record.version <= floor))
            }
            if counted and (
                len(counted) < len(node_ids) or any(one != counted[node_ids[0]] for one in counted.values())
            ):
                return f"the replicas of {key!r} differ: {held}, floor {floor}"
            if any(
                one.content_type == TXN_RECORD_TYPE and txn_record_of(one).has_open_intents for one in counted.values()
            ):
                return f"the decision {key!r} is not closed"
        return ""

    def _held(self, node_id: int, key: bytes) -> Record | None:
        state = self.machine_in(node_id).folder.states.get(key)
        return state.record if state is not None else None

    def _floor(self, node_id: int, key: bytes) -> int:
        process = self.machine_in(node_id).process
        if process is None or not process.is_serving:
            return NONE
        return process.node.watermarks.gc_watermarks.get(partition_of(key, self.options.partitions), NONE)

    def final(self, key: str) -> tuple[Record | None, int]:
        """What all replicas hold in the end, and the highest floor."""
        node_ids = self.topology.replicas_of(key.encode())
        return self._held(node_ids[0], key.encode()), max(self._floor(node_id, key.encode()) for node_id in node_ids)

    async def _read_all(self) -> None:
        reader = Client(self, "last", 0)
        for key in sorted(self.journal.by_key()):
            for machine in self.members:
                operation = await reader.read("last", machine.host, key, timeout_s=LAST_READ_S)
                if operation.outcome != "ok":
                    raise Violation(f"{key} can't be read through {machine.name} though all is well")
        if self.ledger.deals:
            told = await Transactor(self, "last", 0).snapshot("last", LAST_READ_S)
            if not isinstance(told, TxnApplied):
                raise Violation(f"the accounts can't be read though all is well: {told}")

    def fail_if_caught(self) -> None:
        """Whatever a callback or a task raised is a fault of the code."""
        self.epochs.judge()
        if self.loop.caught:
            raise Violation(f"the code failed: {self.loop.caught[0]}")

    def logged(self, _: Any, method: str, event: dict[str, Any]) -> Any:
        """Takes what the nodes log: most of it is dropped, faults are kept."""
        life = own_life()
        if event["event"] in FAILURES and (life is None or life.is_alive):
            error = event.get("exc_info")
            error = sys.exception() if error is True else error
            self.loop.caught.append(f"{event['event']} at {life.name if life else '?'}: {event} {error!r}")
        raise structlog.DropEvent


def run_seed(seed: int, options: Options | None = None, *, tells: bool = False, script: Script | None = None) -> Report:
    """Raises Violation, which says what was broken; the seed says how to see it again."""
    began_s = process_time()
    options = options or draw(seed)
    loop = SimulationLoop()
    trace = Trace(tells=tells)
    world = World(seed, options, loop, trace, script=script)
    with ExitStack() as stack:
        stack.callback(structlog.reset_defaults)
        structlog.configure(processors=[world.logged], cache_logger_on_first_use=False)
        stack.enter_context(patch("kvstore.server.node.joining.fetch_topology", world.network.knock))
        stack.enter_context(patch("kvstore.server.node.joining._peer_addresses_over_http", _nobody_speaks_http))
        stack.enter_context(
            patch("kvstore.cluster.rebalancing.throttle.STEP_ROWS", 2)
        )  # so that few keys are many steps
        stack.enter_context(patch("kvstore.cluster.rebalancing.stream.LISTED_PER_STEP", 1))
        stack.enter_context(patch("kvstore.cluster.transactions.service.SWEEP_EVERY_S", options.sweep_every_s))
        stack.enter_context(patch.object(priority_lock, "IN_ORDER_KEYS_MAX", options.in_order_keys_max))
        if options.hasty_floors:
            stack.enter_context(patch("kvstore.cluster.repair.tombstone_gc.collector.PASS_INTERVAL_S", 1.0))
            stack.enter_context(patch("kvstore.cluster.repair.tombstone_gc.collector.FULL_PASS_EVERY", 3))
            stack.enter_context(
                patch("kvstore.cluster.repair.tombstone_gc.collector.shortest_purge_after_s", lambda _: 0.0)
            )
        was_collecting = gc.isenabled()
        gc.disable()  # it would end forgotten coroutines at moments of its own
        try:
            try:
                loop.run(world.live())
                world.fail_if_caught()
                judge(world)
            finally:
                digest = trace.digest
        except Violation as violation:
            violation.add_note(said_of(seed, options, trace))
            raise
        finally:
            if was_collecting:
                gc.enable()
            gc.collect()
    outcomes: dict[str, int] = {}
    for operation in world.journal.operations:
        outcomes[operation.outcome] = outcomes.get(operation.outcome, 0) + 1
    return Report(
        seed,
        options,
        digest,
        loop.time(),
        process_time() - began_s,
        len(world.journal.operations),
        world.network.frames,
        trace.events,
        world.trouble.happened | world.epochs.happened,
        outcomes,
        world.healed_s,
    )


async def _nobody_speaks_http(*_: object) -> list[Any]:
    return []


def said_of(seed: int, options: Options, trace: Trace) -> str:
    """What helps to find out more."""
    again = f"again, with all that happens: python -m tests.simulation {seed}"
    return f"seed {seed}: {options.shown()}\n{again}\ntrace {trace.digest}"
