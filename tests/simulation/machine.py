"""A machine: a disk that outlives what runs on it, two clocks that need not be right, and one process at a time.

The process is the real Standing, ClusterNode and GroupCommit over the engine's crashable twin. Killed at any moment, it
loses what was not committed; started again, it has what its folder has: its own, a new one, or an older copy of it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from copy import deepcopy
from random import Random
from typing import Any, TypeVar

from kvstore.cluster.link.handshake import PROTOCOL_VERSION, HandshakeRejected, NodeIdentity
from kvstore.cluster.link.local_node import LocalNode
from kvstore.cluster.membership.topology import Member, Topology
from kvstore.cluster.node import ClusterNode
from kvstore.cluster.runtime.tasks import Tasks
from kvstore.server.config.node_config import NodeConfig, load_config
from kvstore.server.node.membership_state import MembershipState
from kvstore.storage.engine import CommitFailed, OutOfDiskSpace, StorageBatch
from kvstore.storage.group_commit import GroupCommit
from tests.simulation.loop import WALL_START_MS, Life, SimulationLoop
from tests.simulation.network import ADDRESS, FIRST_PORT, Network, SimulatedTransport
from tests.simulation.options import Options
from tests.support.memory_engine import MemoryEngine, MemoryFolder

Result = TypeVar("Result")
CLUSTER_NAME = "simulation"
RESERVE_BYTES = 1 << 20
PLENTY_BYTES = 1 << 40


class Broken:
    """The connection to the node ended before an answer: nobody knows."""

    def __repr__(self) -> str:
        return "the connection broke"


class Refused:
    """Nobody listens at that address: nothing was sent."""

    def __repr__(self) -> str:
        return "the connection was refused"


BROKEN = Broken()
REFUSED = Refused()


class SimulatedClock:
    """A machine's clocks: the one that can be set, and the one that can't."""

    def __init__(self, loop: SimulationLoop, skew_ms: float, drift: float, began_s: float) -> None:
        """drift: by how much both run too fast. began_s: what the monotonic one showed at first."""
        self._loop = loop
        self.skew_ms = skew_ms
        self._rate = 1.0 + drift
        self._began_s = began_s

    def wall_ms(self) -> int:
        return WALL_START_MS + int(self._loop.time() * 1000 * self._rate + self.skew_ms)

    def monotonic_s(self) -> float:
        return self._began_s + self._loop.time() * self._rate


class Disk(MemoryEngine):
    """The engine, with the trace told of each commit."""

    machine: Machine | None = None
    """None for a copy's: what is written there is of no concern to the cluster."""

    async def _commit(self, batch: StorageBatch, previous: asyncio.Task[None] | None) -> None:
        await super()._commit(batch, previous)
        if self.machine is not None:
            self.machine.committed(batch)


class OwnTasks(Tasks):
    """The tasks of a process; those that fail are a fault of the code, unless its disk has gone."""


class Process:
    """One run of a node."""

    def __init__(self, machine: Machine, engine: Disk, random: Random, *, is_copy: bool = False) -> None:
        """is_copy: it works on a copy of the machine's folder, elsewhere: nobody reaches it at the node's address."""
        self.is_copy = is_copy
        self.machine = machine
        self.host = machine.host
        self.engine = engine
        self.life = Life(machine.name, machine.network.loop)
        self.clock = machine.clock
        self.tasks = OwnTasks()
        self.transport = SimulatedTransport(machine.network, machine.host, machine.clock, random)
        self.transport.process = self
        run = f"{engine.incarnation}.{random.getrandbits(64):x}"
        self.node_id = -1
        self.topology = machine.first
        self.identity = NodeIdentity(PROTOCOL_VERSION, self.topology.cluster_id, machine.name, run, "", "")
        self.calls: dict[int, asyncio.Future[Any]] = {}
        self.random = random
        self.is_serving = False
        self._commits = GroupCommit(engine, self._commit_failed)
        self._standing = MembershipState(machine.config(), engine, self._commits, self.tasks)
        self.node: ClusterNode

    @property
    def is_member(self) -> bool:
        """Whether it takes itself for one."""
        return self.node_id in self.topology.by_node_id

    @property
    def is_outside(self) -> bool:
        """Whether it turns applications away, for it is no member, or about to be none."""
        return not self._standing.is_serving

    async def run(self, admitted_to: Topology | None) -> None:
        """Starts the node, as kvstore/server/node/node.py does, and stops it once it is admitted. In its own life."""
        standing = self._standing
        place = f"{self.machine.place}{'-copied' if self.is_copy else ''}"
        await self.engine.open()
        try:
            await standing.load(place, self.clock.wall_ms(), admitted_to)
        except (CommitFailed, OutOfDiskSpace) as error:
            self._commit_failed(error)
            return
        if not standing.is_joining:
            self.node_id, self.topology = standing.node_id, standing.topology()
            await self._serve(place)
        await self.stop(await standing.admission)

    async def _serve(self, place: str) -> None:
        options = self.machine.options
        commits = self._commits
        self.node = ClusterNode(
            node_id=self.node_id,
            topology=lambda: self.topology,
            engine=self.engine,
            commits=commits,
            transport=self.transport,
            clock=self.clock,
            random=self.random,
            tasks=self.tasks,
            directory_identity=place,
            cache_bytes_max=options.cache_bytes_max,
            clock_offset_max_s=options.clock_offset_max_s,
            disk_reserve_bytes=RESERVE_BYTES,
            anti_entropy_interval_s=options.anti_entropy_interval_s,
            purge_after_s=options.purge_after_s,
            move_bytes_per_s=options.move_bytes_per_s,
            switch_topology=self._enter,
        )
        self.home = LocalNode(
            identity=lambda: self.identity,
            secret=b"",
            clock=self.clock,
            random=self.random,
            topology=lambda: self.topology,
            check_peer=lambda name, zone: None,
            on_request=self.node.on_request,
            rejection_reason=self._why_refuse,
            commit_position=self.node.state_loss.commit_position,
            on_replies=self.node.state_loss.peers.note_commit_sequence,
            on_topology=self.node.adopt_topology,
            on_discovery=self._on_knock,
        )
        commits.start()
        await self.node.load()
        if not self.is_copy:
            self.machine.network.processes[self.host] = self
        self.transport.start()
        await self.node.start()
        self.is_serving = True

    async def stop(self, admitted_to: Topology | None = None) -> None:
        """Ends in good order, and the next process takes its place. In its own life."""
        was_serving = self.is_serving
        self.is_serving = False
        if was_serving:
            await self.node.drain(self.machine.options.timeout_s)
            with suppress(CommitFailed):  # then it is killed
                await self._commits.wait(self._commits.ticket)
        self.machine.network.loop.call_soon(self.machine.succeed, self, admitted_to, context=self.machine.outside)

    def _enter(self, topology: Topology) -> None:
        self.transport.meet(topology)
        self.topology = topology
        self._standing.enter(topology)
        if (reason := self._standing.not_serving_reason()) is not None:
            self.node.locks.proxy.stop_waiting(reason)
        if not self.is_copy:
            self.machine.entered(self.machine, topology)

    def _on_knock(self, cluster: str, candidate: Member | None) -> HandshakeRejected | None:
        reason = self._standing.check_discovery(cluster)
        if reason is None and candidate is not None:
            self.node.admin.note_candidate(candidate)
        return reason

    def _why_refuse(self, name: str) -> str | None:
        member = self.topology.by_name.get(name)
        return None if member is None else self.node.rejection_reason(member.node_id)

    def _commit_failed(self, error: BaseException) -> None:
        # Not here: the process is killed from outside of it.
        loop = self.machine.network.loop
        loop.call_soon(self.machine.kill, f"a commit failed: {error}", context=self.machine.outside)


class Machine:
    """One machine of the cluster."""

    def __init__(self, network: Network, host: int, first: Topology, options: Options, random: Random) -> None:
        """first: the topology that the cluster began with."""
        self.network = network
        self.host = host
        self.options = options
        self.random = random
        self.name = f"n{host}"
        self.first = first
        self.joins = self.name not in first.by_name
        """Whether it is started with --join, and not with the first members."""
        self.stays_dead = False
        drift = (random.random() * 2 - 1) * options.drift
        skew_ms = (random.random() * 2 - 1) * options.skew_s * 1000
        self.clock = SimulatedClock(network.loop, skew_ms, drift, random.random() * 1e6)
        self.right_skew_ms = skew_ms
        self.folder = self.new_folder()
        self.place = 0
        """Another one with each folder that is put in the place of the one before."""
        self.process: Process | None = None
        self.commit_s = options.commit_s
        self.outside = Life("the world", network.loop).context
        self.forgot_s: list[float] = []
        """When it lost its memory, or some of it."""
        self.told: Callable[[Machine, StorageBatch], None] = lambda machine, batch: None
        self.entered: Callable[[Machine, Topology], None] = lambda machine, topology: None

    def config(self) -> NodeConfig:
        """The settings that say who it is, and whom it belongs to. Nothing is opened at their folder and addresses."""
        peers = [f"{ADDRESS}:{FIRST_PORT + host}" for host in range(self.options.hosts)]
        members = ",".join(f"{member.name}={member.peer}" for member in self.first.members)
        flags = {"name": self.name, "cluster_name": CLUSTER_NAME, "data": self.name, "peer": peers[self.host]}
        flags |= {"http": f"{ADDRESS}:{FIRST_PORT - 1}", "partitions": str(self.first.partitions)}
        return load_config(flags | ({"join": ",".join(peers)} if self.joins else {"members": members}), {})

    def new_folder(self) -> MemoryFolder:
        """An empty one."""
        return MemoryFolder(incarnation=f"{self.random.getrandbits(128):032x}")

    def start(self, admitted_to: Topology | None = None) -> None:
        """Begins to run on its folder, unless it stays dead."""
        assert self.process is None
        if self.stays_dead:
            return
        engine = Disk(self.folder, commit_delay=self._commit_delay)
        engine.machine = self
        process = self.process = Process(self, engine, Random(self.random.getrandbits(64)))
        self.network.loop.create_task(self._run(process, admitted_to), context=process.life.context)

    def succeed(self, process: Process, admitted_to: Topology | None) -> None:
        """That process has stopped."""
        if self.process is process:
            self.kill("it has stopped" if admitted_to is None else "it begins anew as a member")
            self.start(admitted_to)

    def start_copy(self) -> Process:
        """A second process works on a copy of the folder, with the node's name and all that it knows."""
        engine = Disk(self.copy_folder(), commit_delay=self._commit_delay)
        process = Process(self, engine, Random(self.random.getrandbits(64)), is_copy=True)
        self.network.loop.create_task(self._run(process), context=process.life.context)
        return process

    async def _run(self, process: Process, admitted_to: Topology | None = None) -> None:
        try:
            await process.run(admitted_to)
        except Exception as error:
            self.network.loop.caught.append(f"{self.name} can't start: {error!r}")

    async def _commit_delay(self) -> None:
        await asyncio.sleep(self.commit_s * (0.5 + self.random.random()))

    def committed(self, batch: StorageBatch) -> None:
        """A transaction of its process is on disk."""
        self.told(self, batch)

    def kill(self, why: str, *, is_told: bool = True) -> None:
        """The process ends here and now. is_told: its kernel lives, and tells its peers."""
        process = self.process
        if process is None:
            return
        self.process = None
        network = self.network
        network.processes.pop(self.host, None)
        network.trace.note(network.loop.time(), f"{self.name} killed: {why}")
        process.life.kill()
        process.engine.crash()
        for peer in network.processes.values():
            link = network.links[self.host, peer.host]
            if is_told and not link.is_cut:
                after_s = network.delay_s(link)
                network.loop.call_later(after_s, peer.transport.target_died, self.host, context=peer.life.context)
        calls = process.calls
        process.calls = {}
        for answered in calls.values():
            if not answered.done():
                answered.set_result(BROKEN)

    def copy_folder(self) -> MemoryFolder:
        """What is committed at this moment."""
        copy = deepcopy(self.folder)
        copy.in_use = False
        return copy

    def ask(
        self, work: Callable[[ClusterNode], Coroutine[Any, Any, Result]]
    ) -> asyncio.Future[Result | Broken | Refused]:
        """A client's request to the process that runs here: what it answers, or what becomes of the connection."""
        loop = self.network.loop
        process = self.process
        answered: asyncio.Future[Any] = loop.create_future()
        if process is None or not process.is_serving or process.is_outside:
            answered.set_result(REFUSED)
            return answered
        number = next(loop.numbers)
        process.calls[number] = answered
        task = loop.create_task(work(process.node), context=process.life.context.copy())

        def ended(done: asyncio.Task[Any]) -> None:
            process.calls.pop(number, None)
            if answered.done():
                return
            if done.cancelled() or done.exception() is not None:
                loop.caught.append(f"{self.name} failed a request: {done!r}")
                answered.set_result(BROKEN)
            else:
                answered.set_result(done.result())

        task.add_done_callback(ended, context=self.outside)
        return answered
