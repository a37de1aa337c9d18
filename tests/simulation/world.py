"""The simulated world of one seed: a cluster, its clients and its faults.

A run has four phases:

1. Load and faults run for some tens of seconds, as the seed's options say. Every request must get a response by its
   deadline.
2. All faults are healed and the clients stop. Within LIVENESS_S, all nodes must be healthy, any membership change must
   have ended, the replicas must be equal, and no hints or displaced writes may remain.
3. Every key is read through every node with strong consistency, and every mirror must become current.
4. checks.py compares what the clients observed with the store's guarantees.

runner.py sets up a world and runs all four phases.
"""

import asyncio
import sys
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from itertools import cycle, islice
from random import Random
from typing import Any

import structlog
from msgspec import structs

from kvstore.cluster.membership.distances import FAR_S
from kvstore.cluster.membership.health import HealthFlag
from kvstore.cluster.membership.topology import Topology, initial_topology
from kvstore.cluster.model.intents import TXN_RECORD_PREFIX, TXN_RECORD_TYPE, TxnApplied, intent_of, txn_record_of
from kvstore.cluster.protocol.messages.replication import Accept, AcceptMany, PeerRequest, UnderEpoch
from kvstore.storage.ballot import NONE
from kvstore.storage.engine import StorageBatch
from kvstore.storage.keyspace import partition_of
from kvstore.storage.record import Record
from kvstore.tools.verify.history import Recorder
from tests.simulation import partitions
from tests.simulation.bounded_clients import BoundedClient
from tests.simulation.checks import LockChecker, VoteChecker
from tests.simulation.clients import SimulatedClient
from tests.simulation.command_clients import CommandClient, Expectation
from tests.simulation.epoch_history import EpochHistory
from tests.simulation.fault_injector import FaultInjector
from tests.simulation.group_clients import GroupClient
from tests.simulation.history import OperationHistory, Violation
from tests.simulation.history_clients import HistoryClient
from tests.simulation.liveness.scenario import RUN_S_MAX, LivenessScenario
from tests.simulation.lock_clients import LockClient, ReturningLockClient, VoteClient
from tests.simulation.loop import SimulationLoop, current_lifetime
from tests.simulation.machine import CLUSTER_NAME, PLENTY_BYTES, Machine
from tests.simulation.mirror_clients import MirrorClient
from tests.simulation.network import ADDRESS, FIRST_PORT, LinkConditions, SimulatedNetwork, host_of
from tests.simulation.operators import Operator
from tests.simulation.options import SimulationOptions
from tests.simulation.outbox_clients import Change, OutboxClient
from tests.simulation.quorum_clients import QuorumCall, QuorumClient
from tests.simulation.trace import Trace
from tests.simulation.transaction_checks import TransactionHistory
from tests.simulation.transaction_clients import TransactingLockClient, TransactionClient
from tests.simulation.weak_races import Race, RaceClient
from tests.support.memory_engine import MemoryDirectory

LIVENESS_S = 150.0
"""The time within which the cluster must converge after all faults are healed.

The value is generous because a recovery can wait for twice the clock offset, a silent connection is closed after ten
seconds, and anti-entropy skips a peer for up to twelve intervals if comparisons with it repair nothing.
"""
POLL_INTERVAL_S = 0.25
FINAL_READ_TIMEOUT_S = 10.0
RETRIED_RECOVERY_EVENT = "Recovery of a partition failed"
"""The start of the only log event with an exception that is not a bug: a failing disk can interrupt a recovery."""
Script = Callable[["SimulatedWorld"], Awaitable[None]]
"""A scripted scenario. The load and the random faults last until the script returns."""


@dataclass
class SimulatedWorld:
    """The machines, the network and the recorded history of one run."""

    seed: int
    options: SimulationOptions
    loop: SimulationLoop
    trace: Trace
    history: OperationHistory = field(default_factory=OperationHistory)
    value_count: int = 0
    """A counter from which clients make unique values and names."""
    reported_fences: list[tuple[str, int, float]] = field(default_factory=list)
    """The (key, fencing token, time) of each rejection that reported a higher fencing token."""
    races: list[Race] = field(default_factory=list)
    changes: list[Change] = field(default_factory=list)
    mirrors: list[MirrorClient] = field(default_factory=list)
    quorum_calls: list[QuorumCall] = field(default_factory=list)
    expectations: list[Expectation] = field(default_factory=list)
    is_rolled_back: bool = False
    """Whether a node runs on an older copy of its data directory, and has not yet recovered."""
    script: Script | None = None
    observer: Callable[[Machine, StorageBatch | Topology], None] = lambda machine, event: None
    """Called with each batch that a machine commits, and with each topology that it enters."""

    def __post_init__(self) -> None:
        options = self.options
        random = Random(f"world of {self.seed}")
        addresses = {f"n{host}": (ADDRESS, FIRST_PORT + host) for host in range(options.nodes)}
        zones = {name: options.zone_of(host) for host, name in enumerate(addresses)}
        first_topology = initial_topology(CLUSTER_NAME, addresses, zones, options.replicas, options.partitions)
        self.epochs = EpochHistory(first_topology)
        conditions = LinkConditions(
            options.delay_s,
            options.tail,
            options.tail_s,
            options.loss,
            options.disconnects,
            options.duplication,
            options.reordering,
        )
        self.network = SimulatedNetwork(
            self.loop, Random(random.getrandbits(64)), self.trace, options.hosts, conditions
        )
        for (source, target), link in self.network.links.items():
            link.is_local = options.are_at_one_site(source, target)
        self.machines = [
            Machine(self.network, host, first_topology, options, Random(random.getrandbits(64)))
            for host in range(options.hosts)
        ]
        for machine in self.machines:
            machine.on_commit = self._on_commit
            machine.on_epoch = self._on_epoch
        self.network.on_replica_request = self._on_replica_request
        self.locks = LockChecker()
        self.votes = VoteChecker()
        self.transactions = TransactionHistory()
        self.history_calls = Recorder(self.loop.time)
        """The operations of the history clients, in the format of `kvstore verify`."""
        self.bounded_calls = Recorder(self.loop.time)
        self.state_losses: list[tuple[float, int, bytes | None]] = []
        """The (time, host, key) of each state loss. The key is None if the whole data directory was affected."""
        self._random = random
        self.load_ends_s = 0.0
        self.faults_end_s = 0.0
        self.healed_s = 0.0
        if options.partition_client:
            client = partitions.CLIENTS[options.partition_client](self, "partition", random.getrandbits(64))
            self.script = lambda _: client.run()
        if options.liveness_shape:
            scenario = LivenessScenario(self)
            self.script = lambda _: scenario.run()

    @property
    def topology(self) -> Topology:
        """The newest topology that any node has entered."""
        return self.epochs.newest

    @property
    def members(self) -> list[Machine]:
        """The machines that are members in the newest topology."""
        return [self.machines[host_of(name)] for name in self.topology.by_name]

    def preference_list(self, key: bytes) -> tuple[int, ...]:
        """Return the key's replicas in the order of preference on which upgraded members settle."""
        node_ids = self.topology.replicas_of(key)
        return node_ids if 2 * self.options.delay_s >= FAR_S else self.topology.shared_order[node_ids]

    def machine_of(self, node_id: int) -> Machine:
        """Return the machine of the current or removed member with this node id."""
        return self.machines[host_of(self.topology.name_of(node_id))]

    # -- methods for the fault injector ----------------------------------------------------------------------------

    def recovering_members(self) -> list[Machine]:
        """Return the members that have lost state at some time, and are not intact at the moment."""
        return [machine for machine in self.members if machine.state_losses_s and not self._is_intact(machine)]

    def is_every_member_intact(self) -> bool:
        """Return True if all members are running, verified and free of corrupt records."""
        return all(map(self._is_intact, self.members))

    def may_lose_state(self) -> bool:
        """Return True if the cluster guarantees to survive one node losing its state now."""
        change = self.topology.change
        next_n = self.topology.n if change is None else min(change.replicas, len(change.members))
        return min(self.topology.n, next_n) > 1 and self.is_every_member_intact()

    def _is_intact(self, machine: Machine) -> bool:
        process = machine.process
        if process is None or not process.is_serving or process.lifetime.is_paused:
            return False
        if process.node_id not in self.topology.by_node_id or process.node.topology_register.has_lost_votes:
            return False
        health = process.node.health
        corrupt = process.node.replica.states.corrupt
        return not (
            health.flags & (HealthFlag.RECOVERING | HealthFlag.UNVERIFIED) or corrupt or machine.directory.corrupt_rows
        )

    def note_state_loss(self, machine: Machine, directory: MemoryDirectory, is_rolled_back: bool) -> None:
        """Replace the machine's data directory with an empty one or an older copy, and record the loss."""
        machine.directory = directory
        if self.topology.is_changed:  # A sole founder must use --join, or it would found a second cluster.
            machine.joins = machine.joins or self.options.nodes == 1 or machine.random.random() < 0.5
        machine.directory_generation += 1
        machine.state_losses_s.append(self.loop.time())
        self.state_losses.append((self.loop.time(), machine.host, None))
        self.is_rolled_back = is_rolled_back
        if is_rolled_back:
            self.loop.create_task(self._wait_for_recovery(machine))

    async def _wait_for_recovery(self, machine: Machine) -> None:
        await asyncio.sleep(1.0)
        while machine in self.recovering_members():  # noqa: ASYNC110  # Polling is free in virtual time.
            await asyncio.sleep(POLL_INTERVAL_S)
        self.is_rolled_back = False

    def note_corruption(self, machine: Machine, key: bytes) -> None:
        """Record that one row in the machine's data directory has become corrupt."""
        self.state_losses.append((self.loop.time(), machine.host, key))
        machine.state_losses_s.append(self.loop.time())

    def _on_replica_request(self, request: PeerRequest) -> None:
        """Record the values in accepts. A chosen value may never reach a disk if the next write shares its commit."""
        request = request.request if isinstance(request, UnderEpoch) else request
        for accept in request.accepts if isinstance(request, AcceptMany) else [request]:
            if isinstance(accept, Accept):
                self._note_value(self.history.values, accept.key, accept.record)

    def _on_epoch(self, machine: Machine, topology: Topology) -> None:
        change = topology.last_change
        is_new = topology.epoch > self.topology.epoch
        details = f": {change.steps}, given up {change.given_up}, {topology.replica_sets}" if is_new else ""
        self.trace.note(self.loop.time(), f"{machine.name} enters epoch {topology.epoch}, {change.phase}{details}")
        self.epochs.note_entered(machine.name, topology, self.loop.time())
        self.observer(machine, topology)

    def _on_commit(self, machine: Machine, batch: StorageBatch) -> None:
        self.observer(machine, batch)
        values = self.history.values
        self.trace.note(
            self.loop.time(), f"{machine.name} commits {len(batch.states)}+{len(batch.displaced)}+{len(batch.hints)}"
        )
        for key, state in batch.states.items():
            self._note_value(values, key, state.record)
        for (key, _), record in batch.displaced.items():
            self._note_value(values, key, record)

    def _note_value(self, values: dict[tuple[str, int], str], key: bytes, record: Record | None) -> None:
        if (intent := intent_of(record)) is not None:
            record = intent.after
        if record is None or record.value is None or key[0] == 0:
            return
        text = record.value.decode().rstrip()
        if values.setdefault((key.decode(), record.version), text) != text:
            raise Violation(f"Two different values have the version {record.version} of {key!r}")

    # -- the run -----------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Run the load and the faults, heal the cluster, wait until it converges, and read all keys."""
        options = self.options
        for machine in self.machines:
            machine.start()
        await self.wait_until(self.is_every_member_intact, 30.0, "the cluster has formed")
        if options.history_clients:
            await HistoryClient(self, "first", 0).turn_history_on()
        self.faults_end_s = self.loop.time() + options.duration_s
        self.load_ends_s = self.faults_end_s + 1.0
        self.injector = FaultInjector(self, self._random.getrandbits(64))
        plain_holder = ReturningLockClient if options.retention_s else LockClient
        holders = islice(
            cycle((plain_holder, TransactingLockClient if options.transaction_clients else plain_holder)),
            options.lock_clients,
        )
        clients: list[SimulatedClient] = [
            *(SimulatedClient(self, f"c{number}", self._random.getrandbits(64)) for number in range(options.clients)),
            *(holder(self, f"h{number}", self._random.getrandbits(64)) for number, holder in enumerate(holders)),
            *(VoteClient(self, f"v{number}", self._random.getrandbits(64)) for number in range(options.vote_clients)),
            *(Operator(self, f"o{number}", self._random.getrandbits(64)) for number in range(options.operators)),
            *(
                TransactionClient(self, f"t{number}", self._random.getrandbits(64))
                for number in range(options.transaction_clients)
            ),
            *(
                OutboxClient(self, f"w{number}", self._random.getrandbits(64))
                for number in range(options.outbox_clients)
            ),
            *(RaceClient(self, f"r{number}", self._random.getrandbits(64)) for number in range(options.race_clients)),
            *(
                HistoryClient(self, f"y{number}", self._random.getrandbits(64))
                for number in range(options.history_clients)
            ),
            *(
                MirrorClient(self, f"m{number}", self._random.getrandbits(64))
                for number in range(options.mirror_clients)
            ),
            *(
                QuorumClient(self, f"q{number}", self._random.getrandbits(64))
                for number in range(options.quorum_clients)
            ),
            *(GroupClient(self, f"g{number}", self._random.getrandbits(64)) for number in range(options.group_clients)),
            *(
                BoundedClient(self, f"b{number}", self._random.getrandbits(64))
                for number in range(options.bounded_clients)
            ),
            *(CommandClient(self, name, self._random.getrandbits(64)) for name in options.command_clients),
        ]
        await self._run_all([*(client.run() for client in clients), *self.injector.fault_loops(), self._heal_later()])
        healed_s = self.loop.time()
        await self.wait_until(lambda: not self.pending_work(), LIVENESS_S, "the cluster has converged")
        self.healed_s = self.loop.time() - healed_s
        await self._read_all_keys()
        for mirror in self.mirrors:
            await mirror.finish()

    async def _run_all(self, jobs: list[Awaitable[None]]) -> None:
        """Wait for all jobs and raise the first failure. The loop cancels the remaining jobs when it shuts down."""
        tasks = [asyncio.ensure_future(job) for job in jobs]
        waiting: set[asyncio.Future[None]] = set(tasks)
        ends_s = self.load_ends_s + LIVENESS_S + (RUN_S_MAX if self.options.liveness_shape else 0.0)
        while waiting:
            done, waiting = await asyncio.wait(
                waiting, timeout=ends_s - self.loop.time(), return_when=asyncio.FIRST_EXCEPTION
            )
            for task in tasks:
                if task in done:
                    task.result()
            if self.loop.time() >= ends_s:
                raise Violation(f"Timeout: clients are still running {LIVENESS_S:g} s after the load should have ended")

    async def _heal_later(self) -> None:
        if self.script is not None:
            await self.script(self)
            self.faults_end_s = self.loop.time()
            self.load_ends_s = self.faults_end_s
        await asyncio.sleep(self.faults_end_s - self.loop.time())
        self.trace.note(self.loop.time(), "-- all faults are healed")
        while self.loop.time() < self.load_ends_s + 0.5:  # Faults in progress may still act.
            self.heal()
            await asyncio.sleep(0.1)
        self.heal()

    def heal(self) -> None:
        """End all faults that are active at this moment."""
        self.network.heal_all()
        for machine in self.machines:
            machine.clock.skew_ms = machine.base_skew_ms
            machine.commit_s = 0.0005
            machine.repair_disk()
            machine.stays_dead = False
            machine.directory.bytes_free = PLENTY_BYTES
            if machine.process is None:
                machine.start()
            elif machine.process.lifetime.is_paused:
                machine.process.lifetime.resume()

    async def wait_until(
        self, condition: Any, within_s: float, description: str, *, poll_s: float = POLL_INTERVAL_S
    ) -> None:
        """Wait until `condition` is true. Raises Violation if that takes longer than `within_s`."""
        ends_s = self.loop.time() + within_s
        while not condition():
            self.raise_if_failed()
            if self.loop.time() > ends_s:
                raise Violation(f"Timeout after {within_s:g} s waiting until {description}. {self.pending_work()}")
            await asyncio.sleep(poll_s)

    def pending_work(self) -> str:
        """Describe why the cluster has not converged yet, or return an empty string if it has."""
        for machine in self.machines:
            process = machine.process
            if process is None:
                machine.start()  # A commit failure that was injected before the healing has killed the process.
                return f"{machine.name} is not running"
        return self.member_activity() or self._pending_rebalancing() or self._replica_difference()

    def member_activity(self) -> str:
        """Describe why a member is not healthy and idle, or return an empty string. All members must be running."""
        for machine in self.members:
            process = machine.process
            if not process.is_serving:
                return f"{machine.name} is starting"
            node = process.node
            if node.health.flags:
                return f"{machine.name}: {node.health.reasons}"
            if not all(map(node.peer_health.is_writable, process.topology.by_node_id)):
                return f"{machine.name} has not yet heard that all members are healthy"
            if len(node.displaced_writes) or len(node.hints):
                return f"{machine.name} has {len(node.displaced_writes)} displaced writes and {len(node.hints)} hints"
            if node.outbox.store.requests:
                return f"{machine.name} has {node.outbox.store.requests} waiting changes"
            if len(node.context.deadlines):
                return f"{machine.name} has {len(node.context.deadlines)} protocol runs in progress"
            if len(node.locks.proxy):
                return f"{machine.name} has {len(node.locks.proxy)} lock waiters"
            if node.replica.states.corrupt or machine.directory.corrupt_rows:
                return f"{machine.name} has corrupt records"
        return ""

    def _pending_rebalancing(self) -> str:
        topology = self.topology
        if topology.change is not None:
            return f"the change {topology.change.steps} is {topology.change.phase}"
        given_up = {removed.node_id for removed in topology.removed if removed.is_given_up}
        for machine in self.machines:
            process = machine.process
            is_member = machine in self.members
            if process.is_member != is_member or (is_member and process.topology.epoch != topology.epoch):
                return f"{machine.name} is in epoch {process.topology.epoch} of {topology.epoch}"
            if is_member and (
                process.node.topology_register.has_undecided_topology or process.node.topology_register.has_lost_votes
            ):
                return f"{machine.name} does not know whether there is a next epoch"
            stray_keys = [key for key in machine.directory.states if process.node_id not in topology.replicas_of(key)]
            if stray_keys and process.node_id not in given_up:
                return f"{machine.name} has rows of partitions that it does not hold: {stray_keys}"
        return ""

    def _replica_difference(self) -> str:
        keys = sorted({key for machine in self.machines for key in machine.directory.states})
        for key in keys:
            node_ids = self.topology.replicas_of(key)
            stored = {node_id: self.stored_record(node_id, key) for node_id in node_ids}
            watermark = max(self._gc_watermark(node_id, key) for node_id in node_ids)
            counted = {
                node_id: structs.replace(record, requests=None)  # Replicas may have inherited different requests.
                for node_id, record in stored.items()
                if not (record is None or (record.value is None and not record.fences and record.version <= watermark))
            }
            if counted and (
                len(counted) < len(node_ids) or any(record != counted[node_ids[0]] for record in counted.values())
            ):
                return f"the replicas of {key!r} differ: {stored}, GC watermark {watermark}"
            if key.startswith(TXN_RECORD_PREFIX) and any(
                record.content_type == TXN_RECORD_TYPE and txn_record_of(record).has_open_intents
                for record in counted.values()
            ):
                return f"the transaction record {key!r} still has open intents"
        return ""

    def stored_record(self, node_id: int, key: bytes) -> Record | None:
        state = self.machine_of(node_id).directory.states.get(key)
        return state.record if state is not None else None

    def _gc_watermark(self, node_id: int, key: bytes) -> int:
        process = self.machine_of(node_id).process
        if process is None or not process.is_serving:
            return NONE
        return process.node.watermarks.gc_watermarks.get(partition_of(key, self.options.partitions), NONE)

    def final_record(self, key: str) -> tuple[Record | None, int]:
        """Return the key's record after the replicas have converged, and their highest GC watermark."""
        node_ids = self.topology.replicas_of(key.encode())
        return self.stored_record(node_ids[0], key.encode()), max(
            self._gc_watermark(node_id, key.encode()) for node_id in node_ids
        )

    async def _read_all_keys(self) -> None:
        reader = SimulatedClient(self, "last", 0)
        for key in sorted(self.history.by_key()):
            for machine in self.members:
                operation = await reader.read("last", machine.host, key, timeout_s=FINAL_READ_TIMEOUT_S)
                if operation.outcome != "ok":
                    raise Violation(f"Cannot read {key} through {machine.name} after the cluster has converged")
        if self.transactions.calls:
            result = await TransactionClient(self, "last", 0).snapshot("last", FINAL_READ_TIMEOUT_S)
            if not isinstance(result, TxnApplied):
                raise Violation(f"Cannot read the accounts after the cluster has converged: {result}")
        if self.options.group_clients:
            await GroupClient(self, "last", 0).read_all_pairs(FINAL_READ_TIMEOUT_S)
        if self.expectations:
            await CommandClient(self, "last", 0).check_final_values(FINAL_READ_TIMEOUT_S)
        if self.changes:
            await OutboxClient(self, "last", 0).read_everything(FINAL_READ_TIMEOUT_S)
        if self.options.history_clients:
            await HistoryClient(self, "last", 0).read_everything(FINAL_READ_TIMEOUT_S)

    def raise_if_failed(self) -> None:
        """Raise Violation if the epochs are inconsistent, or if a callback or task has raised an exception."""
        self.epochs.check()
        if self.loop.errors:
            raise Violation(f"Internal error: {self.loop.errors[0]}")

    def on_log_event(self, _: Any, method: str, event: dict[str, Any]) -> Any:
        """Drop the nodes' log events, but record each logged exception as an internal error."""
        lifetime = current_lifetime()
        error = event.get("exc_info")
        if error and not event["event"].startswith(RETRIED_RECOVERY_EVENT) and (lifetime is None or lifetime.is_alive):
            error = sys.exception() if error is True else error
            self.loop.errors.append(f"{event['event']} at {lifetime.name if lifetime else '?'}: {event} {error!r}")
        raise structlog.DropEvent
