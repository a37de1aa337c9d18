"""A simulated machine: a disk that outlives processes, clocks that may be wrong, and one node process at a time.

The process runs the product's MembershipState, ClusterNode and GroupCommit on an in-memory storage engine that can
crash. A killed process loses everything that was not committed. The next process starts from the machine's data
directory, which may be intact, empty or an older copy.
"""

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from copy import deepcopy
from math import inf
from random import Random
from typing import Any, NamedTuple

from kvstore.cluster.identity.membership_state import MembershipState
from kvstore.cluster.link.handshake import PROTOCOL_VERSION, HandshakeRejected, NodeIdentity
from kvstore.cluster.link.local_node import LocalNode
from kvstore.cluster.membership.topology import Member, Topology
from kvstore.cluster.node import ClusterNode
from kvstore.cluster.protocol.versions import LATEST_PROTOCOL
from kvstore.cluster.runtime.ballot_clock import LEAD_MS_MAX
from kvstore.cluster.runtime.tasks import Tasks
from kvstore.server.config.node_config import NodeConfig, load_config
from kvstore.server.member.identity_settings import identity_settings
from kvstore.storage.ballot import unix_ms_of
from kvstore.storage.engine import CommitFailed, OutOfDiskSpace, StorageBatch
from kvstore.storage.group_commit import GroupCommit
from tests.simulation.loop import WALL_START_MS, Lifetime, SimulationLoop
from tests.simulation.network import ADDRESS, FIRST_PORT, SimulatedNetwork, SimulatedTransport
from tests.simulation.options import SimulationOptions
from tests.support.memory_engine import MemoryDirectory, MemoryEngine

CLUSTER_NAME = "simulation"
RESERVE_BYTES = 1 << 20
PLENTY_BYTES = 1 << 40
ROUNDING_MS = 10


class ConnectionBroken:
    """The result of a client request whose connection closed before the response. The outcome is unknown."""

    def __repr__(self) -> str:
        return "the connection broke"


class ConnectionRefused:
    """The result of a client request whose connection was refused. Nothing was sent."""

    def __repr__(self) -> str:
        return "the connection was refused"


CONNECTION_BROKEN = ConnectionBroken()
CONNECTION_REFUSED = ConnectionRefused()


class SimulatedClock:
    """A machine's wall clock, which can jump, and its monotonic clock, which cannot."""

    def __init__(self, loop: SimulationLoop, skew_ms: float, drift: float, began_s: float) -> None:
        """Set up the clocks. Both run too fast by the fraction `drift`, and the monotonic one starts at `began_s`."""
        self._loop = loop
        self.skew_ms = skew_ms
        self._rate = 1.0 + drift
        self._began_s = began_s

    def wall_ms(self) -> int:
        return WALL_START_MS + int(self._loop.time() * 1000 * self._rate + self.skew_ms)

    def monotonic_s(self) -> float:
        return self._began_s + self._loop.time() * self._rate

    def boot_time_s(self) -> float:
        return self.monotonic_s()


class DiskFault(NamedTuple):
    """A delay of every commit, and possibly of every read. It is infinite if the disk hangs."""

    delay_s: float
    includes_reads: bool
    ended: asyncio.Future[None]

    async def wait(self) -> None:
        await asyncio.wait([self.ended], timeout=None if self.delay_s == inf else self.delay_s)


def _delayed_by_faults(read: Callable[..., Any]) -> Callable[..., Any]:
    async def delayed(disk: SimulatedDisk, *arguments: Any, **keywords: Any) -> Any:
        result = await read(disk, *arguments, **keywords)
        if (fault := disk.read_fault) is not None:
            await fault.wait()
        return result

    return delayed


class SimulatedDisk(MemoryEngine):
    """An in-memory storage engine that reports each commit to its machine, and suffers from its disk's fault."""

    machine: Machine | None = None
    """None for the disk of a clone, whose writes do not concern the cluster."""

    load = _delayed_by_faults(MemoryEngine.load)
    describe = _delayed_by_faults(MemoryEngine.describe)
    scan = _delayed_by_faults(MemoryEngine.scan)
    read_range = _delayed_by_faults(MemoryEngine.read_range)
    displaced_writes = _delayed_by_faults(MemoryEngine.displaced_writes)
    keys = _delayed_by_faults(MemoryEngine.keys)
    large_keys = _delayed_by_faults(MemoryEngine.large_keys)
    rows = _delayed_by_faults(MemoryEngine.rows)
    estimate_size = _delayed_by_faults(MemoryEngine.estimate_size)
    hints = _delayed_by_faults(MemoryEngine.hints)
    scrub = _delayed_by_faults(MemoryEngine.scrub)

    @property
    def read_fault(self) -> DiskFault | None:
        fault = self.machine.disk_fault if self.machine is not None else None
        return fault if fault is not None and fault.includes_reads else None

    def try_load(self, keys: Sequence[bytes]) -> Any:
        return super().try_load(keys) if self.read_fault is None else None

    async def _commit(self, batch: StorageBatch, previous: asyncio.Task[None] | None) -> None:
        await super()._commit(batch, previous)
        if self.machine is not None:
            self.machine.note_commit(batch)


class NodeProcess:
    """One run of a node, from its start until it stops or is killed."""

    def __init__(self, machine: Machine, engine: SimulatedDisk, random: Random, *, is_clone: bool = False) -> None:
        """Create the process. A clone runs elsewhere on a copy of the data directory, so no peer can dial it."""
        self.is_clone = is_clone
        self.machine = machine
        self.host = machine.host
        self.engine = engine
        self.lifetime = Lifetime(machine.name, machine.network.loop)
        self.clock = machine.clock
        self.tasks = Tasks()
        self.transport = SimulatedTransport(machine.network, machine.host, machine.clock, random)
        self.transport.process = self
        run_id = f"{engine.incarnation}.{random.getrandbits(64):x}"
        self.node_id = -1
        self.topology = machine.first_topology
        self.identity = NodeIdentity(PROTOCOL_VERSION, self.topology.cluster_id, machine.name, run_id, "", "")
        self.pending_calls: dict[int, asyncio.Future[Any]] = {}
        self.random = random
        self.is_serving = False
        self._commits = GroupCommit(engine, self._on_commit_failed)
        self._membership = MembershipState(identity_settings(machine.config()), engine, self._commits, self.tasks)
        self.node: ClusterNode

    @property
    def is_member(self) -> bool:
        """Whether the node believes that it is a member of the cluster."""
        return self.node_id in self.topology.by_node_id

    @property
    def rejects_clients(self) -> bool:
        """Whether the node rejects client requests, because it is not a member or is about to be removed."""
        return not self._membership.is_serving

    async def run(self, admitted_to: Topology | None) -> None:
        """Start the node as kvstore/server/node/node.py does, and restart it when it is admitted to the cluster.

        This coroutine must run in the context of the process.
        """
        membership = self._membership
        directory_identity = f"{self.machine.directory_generation}{'-copied' if self.is_clone else ''}"
        await self.engine.open()
        try:
            await membership.load(directory_identity, self.clock.wall_ms(), admitted_to)
        except (CommitFailed, OutOfDiskSpace) as error:
            self._on_commit_failed(error)
            return
        if not membership.is_joining:
            self.node_id, self.topology = membership.node_id, membership.topology()
            await self._serve(directory_identity)
        await self.stop(await membership.admission)

    async def _serve(self, directory_identity: str) -> None:
        options = self.machine.options
        commits = self._commits
        self.node = ClusterNode(
            node_id=self.node_id,
            protocol=self.machine.protocol,
            topology=lambda: self.topology,
            engine=self.engine,
            commits=commits,
            direct_transport=self.transport,
            clock=self.clock,
            random=self.random,
            tasks=self.tasks,
            directory_identity=directory_identity,
            cache_bytes_max=options.cache_bytes_max,
            clock_offset_max_s=options.clock_offset_max_s,
            disk_reserve_bytes=RESERVE_BYTES,
            anti_entropy_interval_s=options.anti_entropy_interval_s,
            purge_after_s=options.purge_after_s,
            move_bytes_per_s=options.move_bytes_per_s,
            switch_topology=self._enter_topology,
        )
        self.node.anti_entropy.catches_up = options.catches_up
        self.local_node = LocalNode(
            identity=lambda: self.identity,
            secrets=(b"",),
            clock=self.clock,
            random=self.random,
            topology=lambda: self.topology,
            check_peer=lambda name, zone: None,
            on_request=self.node.on_request,
            rejection_reason=self._rejection_reason,
            commit_position=self.node.state_loss.commit_position,
            on_replies=self.node.state_loss.peers.note_commit_sequence,
            on_topology=self.node.adopt_topology,
            on_discovery=self._on_discovery,
        )
        commits.start()
        await self.node.load()
        if not self.is_clone:
            self.machine.network.processes[self.host] = self
        self.transport.start()
        await self.node.start()
        self.is_serving = True

    async def stop(self, admitted_to: Topology | None = None) -> None:
        """Shut down gracefully, and let the machine start the next process. Must run in this process's context."""
        was_serving = self.is_serving
        self.is_serving = False
        if was_serving:
            await self.node.drain(self.machine.options.timeout_s)
            with suppress(CommitFailed):  # A failed commit kills the process.
                await self._commits.wait(self._commits.ticket)
        self.machine.network.loop.call_soon(
            self.machine.restart_after_stop, self, admitted_to, context=self.machine.external_context
        )

    def _enter_topology(self, topology: Topology) -> None:
        self.transport.update_peers(topology)
        self.topology = topology
        self._membership.enter(topology)
        if (reason := self._membership.not_serving_reason()) is not None:
            self.node.locks.proxy.stop_waiting(reason)
        if not self.is_clone:
            self.machine.on_epoch(self.machine, topology)

    def _on_discovery(self, cluster: str, candidate: Member | None) -> HandshakeRejected | None:
        reason = self._membership.check_discovery(cluster)
        if reason is None and candidate is not None:
            self.node.admin.note_candidate(candidate)
        return reason

    def _rejection_reason(self, name: str) -> str | None:
        member = self.topology.by_name.get(name)
        return None if member is None else self.node.rejection_reason(member.node_id)

    def _on_commit_failed(self, error: BaseException) -> None:
        # The kill is deferred, because it must run outside the process's own context.
        loop = self.machine.network.loop
        loop.call_soon(self.machine.kill, f"a commit failed: {error}", context=self.machine.external_context)


class Machine:
    """A host of the cluster, with its clocks, its data directory and its current process."""

    def __init__(
        self, network: SimulatedNetwork, host: int, first_topology: Topology, options: SimulationOptions, random: Random
    ) -> None:
        """Create the machine. `first_topology` is the topology with which the cluster was founded."""
        self.network = network
        self.host = host
        self.options = options
        self.random = random
        self.name = f"n{host}"
        self.first_topology = first_topology
        self.joins = self.name not in first_topology.by_name
        """Whether the node is started with --join instead of the list of founding members."""
        self.stays_dead = False
        self.protocol = LATEST_PROTOCOL
        """The protocol that the node announces from its next start on. Lower it to imitate a rollback."""
        drift = (random.random() * 2 - 1) * options.drift
        skew_ms = (random.random() * 2 - 1) * options.skew_s * 1000
        self.clock = SimulatedClock(network.loop, skew_ms, drift, random.random() * 1e6)
        self.base_skew_ms = skew_ms
        self.highest_skew_ms = 1000 * options.skew_s
        """How far any clock has been ahead. A script that moves only one clock must raise this on all machines."""
        self.directory = self.new_directory()
        self.directory_generation = 0
        """Increases whenever the data directory is replaced."""
        self.process: NodeProcess | None = None
        self.commit_s = options.commit_s
        self.disk_fault: DiskFault | None = None
        self.external_context = Lifetime("the world", network.loop).context
        self.state_losses_s: list[float] = []
        """The times at which the node lost some or all of its stored state."""
        self.on_commit: Callable[[Machine, StorageBatch], None] = lambda machine, batch: None
        self.on_epoch: Callable[[Machine, Topology], None] = lambda machine, topology: None

    def config(self) -> NodeConfig:
        """Return the node's identity and membership settings. Their path and addresses are never really opened."""
        peers = [f"{ADDRESS}:{FIRST_PORT + host}" for host in range(self.options.hosts)]
        members = ",".join(f"{each.name}={each.peer}@{each.zone}".rstrip("@") for each in self.first_topology.members)
        flags = {"name": self.name, "cluster_name": CLUSTER_NAME, "data": self.name, "peer": peers[self.host]}
        flags |= {"http": f"{ADDRESS}:{FIRST_PORT - 1}", "partitions": str(self.first_topology.partitions)}
        flags["replicas"] = str(self.options.replicas)
        if self.options.named_sites:
            flags["zone"] = self.options.zone_of(self.host)
        return load_config(flags | ({"join": ",".join(peers)} if self.joins else {"members": members}), {})

    def new_directory(self) -> MemoryDirectory:
        """Return an empty data directory."""
        return MemoryDirectory(incarnation=f"{self.random.getrandbits(128):032x}")

    def start(self, admitted_to: Topology | None = None) -> None:
        """Start a process on the data directory, unless `stays_dead` is set."""
        assert self.process is None
        if self.stays_dead:
            return
        engine = SimulatedDisk(self.directory, commit_delay=self._commit_delay)
        engine.machine = self
        engine.loads_inline = int(engine.incarnation, 16) % 2 == 0
        process = self.process = NodeProcess(self, engine, Random(self.random.getrandbits(64)))
        self.network.loop.create_task(self._run(process, admitted_to), context=process.lifetime.context)

    def restart_after_stop(self, process: NodeProcess, admitted_to: Topology | None) -> None:
        """Replace a process that has shut down gracefully with a new one."""
        if self.process is process:
            self.kill("shut down" if admitted_to is None else "restarting as a member")
            self.start(admitted_to)

    def start_clone(self) -> NodeProcess:
        """Start a second process with the same node name on a copy of the data directory."""
        engine = SimulatedDisk(self.copy_directory(), commit_delay=self._commit_delay)
        process = NodeProcess(self, engine, Random(self.random.getrandbits(64)), is_clone=True)
        self.network.loop.create_task(self._run(process), context=process.lifetime.context)
        return process

    async def _run(self, process: NodeProcess, admitted_to: Topology | None = None) -> None:
        try:
            await process.run(admitted_to)
        except Exception as error:
            self.network.loop.errors.append(f"{self.name} failed to start: {error!r}")

    async def _commit_delay(self) -> None:
        await asyncio.sleep(self.commit_s * (0.5 + self.random.random()))
        if self.disk_fault is not None:
            await self.disk_fault.wait()

    def slow_down_disk(self, delay_s: float, *, includes_reads: bool) -> None:
        """Delay the disk's operations until repair_disk() is called. This replaces any earlier delay."""
        self.repair_disk()
        self.disk_fault = DiskFault(delay_s, includes_reads, self.network.loop.create_future())

    def repair_disk(self) -> None:
        """End the disk's delay, and let the operations that are waiting finish."""
        if self.disk_fault is not None:
            self.disk_fault.ended.set_result(None)
            self.disk_fault = None

    def note_commit(self, batch: StorageBatch) -> None:
        """Report that a storage transaction of the current process is durable."""
        self._check_ballot_lead()
        self.on_commit(self, batch)

    def _check_ballot_lead(self) -> None:
        """Check that no ballot is ahead of the fastest clock by more than a put needs, unless clocks jump."""
        options, process = self.options, self.process
        if options.jumps_rate or process is None or not process.is_serving:
            return
        self.highest_skew_ms = max(self.highest_skew_ms, self.clock.skew_ms)  # A script can move all clocks.
        fastest_ms = WALL_START_MS + 1000 * self.network.loop.time() * (1 + options.drift) + self.highest_skew_ms
        if (lead_ms := unix_ms_of(process.node.ballots.highest) - fastest_ms) > LEAD_MS_MAX + ROUNDING_MS:
            self.network.loop.errors.append(f"The ballots of {self.name} are {lead_ms:.0f} ms ahead of every clock")

    def kill(self, reason: str, *, notifies_peers: bool = True) -> None:
        """Kill the process at once. `notifies_peers` is False for a power cut, which closes no connections."""
        process = self.process
        if process is None:
            return
        self.process = None
        network = self.network
        network.processes.pop(self.host, None)
        network.trace.note(network.loop.time(), f"{self.name} killed: {reason}")
        process.lifetime.kill()
        process.engine.crash()
        for peer in network.processes.values():
            link = network.links[self.host, peer.host]
            if notifies_peers and not link.is_cut:
                after_s = network.delay_s(link)
                network.loop.call_later(after_s, peer.transport.on_peer_died, self.host, context=peer.lifetime.context)
        pending_calls = process.pending_calls
        process.pending_calls = {}
        for response in pending_calls.values():
            if not response.done():
                response.set_result(CONNECTION_BROKEN)

    def copy_directory(self) -> MemoryDirectory:
        """Return a copy of the data directory with everything that is committed at this moment."""
        copy = deepcopy(self.directory)
        copy.in_use = False
        return copy

    def call[Result](
        self, work: Callable[[ClusterNode], Coroutine[Any, Any, Result]]
    ) -> asyncio.Future[Result | ConnectionBroken | ConnectionRefused]:
        """Run a client's request in the machine's process. The future holds the result or the connection failure."""
        loop = self.network.loop
        process = self.process
        response: asyncio.Future[Any] = loop.create_future()
        if process is None or not process.is_serving or process.rejects_clients:
            response.set_result(CONNECTION_REFUSED)
            return response
        number = next(loop.ids)
        process.pending_calls[number] = response
        task = loop.create_task(work(process.node), context=process.lifetime.context.copy())

        def on_done(done: asyncio.Task[Any]) -> None:
            process.pending_calls.pop(number, None)
            if response.done():
                return
            if done.cancelled() or done.exception() is not None:
                loop.errors.append(f"{self.name} failed a request: {done!r}")
                response.set_result(CONNECTION_BROKEN)
            else:
                response.set_result(done.result())

        task.add_done_callback(on_done, context=self.external_context)
        return response
