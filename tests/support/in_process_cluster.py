"""A cluster of real nodes in one process, with in-memory storage engines and a network that the test controls.

    cluster = await form_cluster()
    cluster.network.add_rule(Delivery.SILENT, Forward, target=2)  # Node 2 never replies to a Forward.
    outcome = await cluster.put(0, b"key", b"value")

The cluster runs in virtual time (see virtual_time.py). Every request must get its outcome by its deadline, and `put`,
`get` and `page` check this on each call.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping
from dataclasses import dataclass, field
from enum import Enum
from random import Random
from types import MappingProxyType

from kvstore.cluster.coordination.driver import DEADLINE_CHECK_S
from kvstore.cluster.link.frames import needs_latest_protocol
from kvstore.cluster.link.outgoing import OnReply
from kvstore.cluster.membership.health import HealthFlag
from kvstore.cluster.membership.topology import Topology, initial_topology
from kvstore.cluster.model.consistency import Level, majority
from kvstore.cluster.model.requests import (
    ALWAYS,
    Condition,
    FencedReadOutcome,
    FencingToken,
    ListOutcome,
    ListRequest,
    ReadRequest,
    WriteOutcome,
)
from kvstore.cluster.node import ClusterNode
from kvstore.cluster.protocol.messages.replication import (
    Accept,
    AcceptMany,
    DigestRead,
    Forward,
    ForwardBatches,
    ForwardMany,
    NoReply,
    PeerReply,
    PeerRequest,
    Prepare,
    PrepareMany,
    ReadRecord,
    ReplicaRequest,
    Unhealthy,
    is_safe_with_bad_clock,
)
from kvstore.cluster.protocol.versions import LATEST_PROTOCOL
from kvstore.cluster.runtime.tasks import Tasks
from kvstore.storage.ballot import NONE
from kvstore.storage.group_commit import GroupCommit
from kvstore.storage.record import Record
from tests.support import commands
from tests.support.memory_engine import MemoryDirectory, MemoryEngine
from tests.support.virtual_time import VirtualClock
from tests.support.write_requests import WriteOutcomes, WriteRequest

PARTITIONS = 8
ANTI_ENTROPY_OFF_S = 1e9
"""An anti-entropy interval that never elapses. Anti-entropy would repair the differences that other tests set up."""
DEADLINE_SLACK_S = 3 * DEADLINE_CHECK_S
"""How late an outcome may be: one deadline check on each of two nodes, plus the message between them."""
ROUND_TRIP_S = 0.01
"""A time within which every request that was sent has arrived and has been answered."""
MANY_KEYS = [b"key-%d" % number for number in range(1000)]


class BatchOutcomes(dict[int, WriteOutcome]):
    """A callback that collects the outcomes of a batch's puts by index, and checks that each is reported once."""

    last_outcome_s = 0.0
    """The time at which the latest outcome was reported."""

    def __call__(self, outcomes: WriteOutcomes) -> None:
        assert outcomes, "the callback was called without outcomes"
        self.last_outcome_s = asyncio.get_running_loop().time()
        for index, outcome in outcomes:
            assert index not in self, "an outcome was reported twice"
            self[index] = outcome


class Delivery(Enum):
    """What happens to a request on its way to another node."""

    DELIVERED = "The request is handled and the reply arrives."
    UNSENT = "The request is not sent, because the connection is known to be down."
    LOST = "The request is sent but never arrives, and the connection breaks."
    SILENT = "The request never arrives and the sender sees no error, as if the peer were paused."
    REPLY_LOST = "The request is handled, but the connection breaks before the reply arrives."


@dataclass(frozen=True)
class Rule:
    """How the network treats matching requests. None, or an empty `request_types`, matches everything."""

    delivery: Delivery
    request_types: tuple[type, ...]
    source: int | None
    target: int | None
    reply_delay_s: float
    on_match: Callable[[], None] | None = None
    """A callback that runs whenever the rule is applied to a request."""

    def matches(self, source: int, target: int, request: PeerRequest) -> bool:
        return (
            self.source in (None, source)
            and self.target in (None, target)
            and (not self.request_types or isinstance(request, self.request_types))
        )


DEFAULT_RULE = Rule(Delivery.DELIVERED, (), None, None, 0.0)


@dataclass
class Network:
    """The simulated network between the nodes. If several rules match a request, the newest rule applies."""

    nodes: list[Node] = field(default_factory=list)
    rules: list[Rule] = field(default_factory=list)
    down: set[int] = field(default_factory=set)
    """The ids of the nodes that all other nodes consider down."""

    def add_rule(
        self,
        delivery: Delivery,
        *request_types: type,
        source: int | None = None,
        target: int | None = None,
        reply_delay_s: float = 0.0,
        on_match: Callable[[], None] | None = None,
    ) -> None:
        """Apply `delivery` to all matching requests from now on.

        A rule for ReadRecord, Prepare, Accept or a forwarded write also matches the batched form of that request.
        """
        if ReadRecord in request_types:
            request_types = (*request_types, DigestRead)
        if Forward in request_types or ForwardMany in request_types:
            request_types = (*request_types, ForwardBatches)
        if Prepare in request_types:
            request_types = (*request_types, PrepareMany)
        if Accept in request_types:
            request_types = (*request_types, AcceptMany)
        self.rules.append(Rule(delivery, request_types, source, target, reply_delay_s, on_match))

    def cut_off(self, node_id: int) -> None:
        """Disconnect a node, and make the other nodes consider it down."""
        self.down.add(node_id)
        self.add_rule(Delivery.UNSENT, source=node_id)
        self.add_rule(Delivery.UNSENT, target=node_id)

    def rejoin(self, node_id: int) -> None:
        """Reconnect a node that was cut off."""
        self.down.discard(node_id)
        unsent = [
            rule for rule in self.rules if rule.delivery is Delivery.UNSENT and node_id in (rule.source, rule.target)
        ]
        self.rules = [rule for rule in self.rules if rule not in unsent]

    def heal(self) -> None:
        """Remove all rules and reconnect all nodes."""
        self.rules.clear()
        self.down.clear()

    def rule_for(self, source: int, target: int, request: PeerRequest) -> Rule:
        return next((rule for rule in reversed(self.rules) if rule.matches(source, target, request)), DEFAULT_RULE)


class FakeTransport:
    """One node's connection to the simulated network."""

    def __init__(self, network: Network, node_id: int) -> None:
        self._network = network
        self._node_id = node_id

    def is_alive(self, node_id: int) -> bool:
        return node_id == self._node_id or node_id not in self._network.down

    def is_quiet(self, node_id: int) -> bool:
        return not self.is_alive(node_id)

    def disconnect(self, node_id: int, reason: str) -> None:
        """There are no connections to close."""

    def send(self, node_id: int, request: PeerRequest, on_reply: OnReply) -> None:
        if node_id == self._node_id:
            self._network.nodes[node_id].on_request(request, 0, on_reply, node_id)
        else:
            self._send(node_id, request, on_reply)

    def _send(self, node_id: int, request: PeerRequest, on_reply: OnReply) -> None:
        node = self._network.nodes[node_id]
        loop = asyncio.get_running_loop()
        rule = self._network.rule_for(self._node_id, node_id, request)
        if rule.on_match is not None:
            rule.on_match()
        if node.protocol < LATEST_PROTOCOL and needs_latest_protocol(request):
            loop.call_soon(on_reply, node_id, NoReply(sent=False))
        elif rule.delivery in (Delivery.UNSENT, Delivery.LOST):
            loop.call_soon(on_reply, node_id, NoReply(sent=rule.delivery is Delivery.LOST))
        elif (reason := node.rejection_reason(self._node_id)) is not None and not is_safe_with_bad_clock(request):
            loop.call_soon(on_reply, node_id, Unhealthy(reason))
        elif rule.delivery is not Delivery.SILENT:

            def respond(_: int, reply: PeerReply) -> None:
                if rule.delivery is Delivery.REPLY_LOST or node not in self._network.nodes:  # It may have been killed.
                    loop.call_later(rule.reply_delay_s, on_reply, node_id, NoReply(sent=True))
                else:
                    loop.call_later(rule.reply_delay_s, deliver_reply, node.state_loss.commit_position(), reply)

            def deliver_reply(commit_position: tuple[int, int], reply: PeerReply) -> None:
                self._network.nodes[self._node_id].state_loss.peers.note_commit_sequence(node_id, *commit_position)
                on_reply(node_id, reply)

            loop.call_soon(node.on_request, request, 0, respond, 0)


class Node(ClusterNode):
    """A cluster node that exposes the parts that tests inspect or manipulate."""

    engine: MemoryEngine
    disk_ready: asyncio.Event
    """Clear this event to stall the node's disk. Every commit then waits until the event is set again."""
    clock: VirtualClock


class Cluster:
    """Nodes with the names n0, n1, ... and the ids 0, 1, ...

    In the request methods, `via` is the id of the coordinator, the node that receives the request.
    """

    def __init__(self, topology: Topology) -> None:
        self.topology = topology
        self.network = Network()
        self.nodes = self.network.nodes
        self.starts = 0
        self.protocols: dict[int, int] = {}
        """The protocol that a node announces from its next start on, by node id. The default is the latest."""
        self.anti_entropy_interval_s = ANTI_ENTROPY_OFF_S
        """The anti-entropy interval of the nodes that are added from now on."""

    async def add(self, node_id: int, *, directory: MemoryDirectory | None = None, wall_step_ms: int = 0) -> None:
        """Create a node without starting it. The node replaces any earlier node with the same id."""
        disk_ready = asyncio.Event()
        clock = VirtualClock()
        tasks = Tasks()
        disk_ready.set()
        clock.wall_step_ms = wall_step_ms

        async def commit_delay() -> None:
            await asyncio.sleep(0)
            await disk_ready.wait()

        engine = MemoryEngine(directory, commit_delay=commit_delay)
        await engine.open()
        commits = GroupCommit(engine, _commit_failed)
        commits.start()
        node = Node(
            node_id=node_id,
            protocol=self.protocols.get(node_id, LATEST_PROTOCOL),
            topology=lambda: self.topology,
            engine=engine,
            commits=commits,
            direct_transport=FakeTransport(self.network, node_id),
            clock=clock,
            random=Random(node_id + 100 * self.starts),
            tasks=tasks,
            cache_bytes_max=1 << 24,
            clock_offset_max_s=5.0,
            anti_entropy_interval_s=self.anti_entropy_interval_s,
        )
        node.disk_ready = disk_ready
        self.starts += 1
        self.nodes[node_id : node_id + 1] = [node]

    async def kill(self, node_id: int) -> MemoryDirectory:
        """Cut off and stop an idle node, and return its data directory."""
        self.network.cut_off(node_id)
        await self._shut_down(self.nodes[node_id])
        return self.nodes[node_id].engine.directory

    async def start_node(self, node_id: int, directory: MemoryDirectory | None = None, wall_step_ms: int = 0) -> Node:
        """Start a killed node on `directory`, or on an empty data directory. Do not wait until the node is healthy."""
        await self.add(node_id, directory=directory, wall_step_ms=wall_step_ms)
        node = self.nodes[node_id]
        await node.load()
        self.network.rejoin(node_id)
        await node.start()
        return node

    @staticmethod
    async def _shut_down(node: Node) -> None:
        await node.tasks.cancel_all()
        await node.commits.stop()
        await node.engine.close()

    async def restart_all(self) -> None:
        """Stop all nodes and start each again on its data directory, with a correct wall clock."""
        directories = [node.engine.directory for node in self.nodes]
        for node in self.nodes:
            await self._shut_down(node)
        self.nodes.clear()
        for node_id, directory in enumerate(directories):
            await self.add(node_id, directory=directory)
        await self.start()

    async def start(self) -> None:
        """Start all nodes, and wait until every connected node has passed its startup check and read the policies."""
        for node in self.nodes:
            await node.load()
            await node.start()
        down = self.network.down
        await until(
            lambda: (
                not any(node.health.flags & HealthFlag.UNVERIFIED for node in self.nodes if node.node_id not in down)
            )
        )
        if len(self.nodes) - len(down) >= self.topology.majority:
            await until(lambda: all(node.policies.is_current for node in self.nodes if node.node_id not in down))
        await asyncio.sleep(ROUND_TRIP_S)

    def key_with_primary(self, node_id: int) -> bytes:
        """Return a key whose primary is the given node while all nodes are healthy."""
        return next(key for key in MANY_KEYS if self.topology.replicas_of(key)[0] == node_id == self.primary_of(key))

    def primary_of(self, key: bytes) -> int:
        """Return the key's primary while all nodes are healthy. See also the fixture `stored_order`."""
        return self.nodes[0].peer_health.by_preference(self.topology.replicas_of(key))[0]

    def key_without_replica_on(self, node_id: int) -> bytes:
        """Return a key of which the given node holds no replica."""
        return next(key for key in MANY_KEYS if node_id not in self.topology.replicas_of(key))

    # -- Client requests -----------------------------------------------------------------------------------------------

    async def put(
        self,
        via: int,
        key: bytes,
        value: bytes | None,
        *,
        level: Level = Level.STRONG,
        needed: int | None = None,
        timeout_s: float = 5.0,
        condition: Condition = ALWAYS,
        ttl_ms: int = 0,
        fence: FencingToken | None = None,
        queue_ticket: int = 0,
    ) -> WriteOutcome:
        request = WriteRequest(
            key, value, "", level, self._needed(level, needed), timeout_s, condition, ttl_ms, fence, queue_ticket
        )
        return await _await_by_deadline(commands.submit(self.nodes[via], request), timeout_s)

    async def get(
        self,
        via: int,
        key: bytes,
        *,
        level: Level = Level.STRONG,
        needed: int | None = None,
        timeout_s: float = 5.0,
        fence: FencingToken | None = None,
    ) -> FencedReadOutcome:
        request = ReadRequest(key, level, self._needed(level, needed), timeout_s, fence)
        return await _await_by_deadline(self.nodes[via].router.read(request), timeout_s)

    async def page(
        self, via: int, prefix: bytes, *, level: Level = Level.STRONG, timeout_s: float = 5.0
    ) -> ListOutcome:
        request = ListRequest(prefix, None, 100, True, level, self._needed(level, None), timeout_s)
        return await _await_by_deadline(self.nodes[via].lister.page(request), timeout_s)

    def _needed(self, level: Level, needed: int | None) -> int:
        return needed or (majority(self.topology.n) if level is Level.STRONG else 1)

    # -- Direct access to replicas -------------------------------------------------------------------------------------

    async def send(self, node_id: int, request: ReplicaRequest) -> PeerReply:
        """Send one peer request directly to a node, bypassing the network rules, and return the reply."""
        replied: asyncio.Future[PeerReply] = asyncio.get_running_loop().create_future()
        self.nodes[node_id].on_request(request, 0, lambda _, reply: replied.set_result(reply), 0)
        return await replied

    async def accept_on_one_replica(self, node_id: int, key: bytes, value: bytes) -> Record:
        """Make one replica accept a strong write, as if the proposer had died after its first accept."""
        ballot = self.nodes[node_id].ballots.next_ballot(max(self._promised(node, key) for node in self.nodes))
        record = Record(ballot, ballot, False, value)
        await self.send(node_id, Accept(key, record, NONE))
        return record

    def values_on_disk(self, key: bytes) -> list[bytes | None]:
        """Return the value that each node has on disk for the key, ordered by node id."""
        states = [node.engine.directory.states.get(key) for node in self.nodes]
        return [state.record.value if state is not None and state.record is not None else None for state in states]

    @staticmethod
    def _promised(node: ClusterNode, key: bytes) -> int:
        state = node.replica.peek(key)
        return state.promised if state is not None else NONE


async def form_cluster(
    count: int = 3,
    *,
    replicas: int = 3,
    wall_steps_ms: Mapping[int, int] = MappingProxyType({}),
    down: Collection[int] = (),
    partitions: int = PARTITIONS,
    anti_entropy_interval_s: float = ANTI_ENTROPY_OFF_S,
    directories: Mapping[int, MemoryDirectory] = MappingProxyType({}),
    protocols: Mapping[int, int] = MappingProxyType({}),
) -> Cluster:
    """Start a cluster of `count` nodes.

    Args:
        wall_steps_ms: How far each node's wall clock is ahead, by node id.
        down: The ids of the nodes that are cut off from the start.
        directories: Existing data directories, by node id.
    """
    addresses = {f"n{node_id}": ("127.0.0.1", 7100 + node_id) for node_id in range(count)}
    cluster = Cluster(initial_topology("test", addresses, {}, replicas, partitions))
    cluster.protocols.update(protocols)
    cluster.anti_entropy_interval_s = anti_entropy_interval_s
    for node_id in range(count):
        await cluster.add(node_id, directory=directories.get(node_id), wall_step_ms=wall_steps_ms.get(node_id, 0))
    for node_id in down:
        cluster.network.cut_off(node_id)
    await cluster.start()
    return cluster


async def until(condition: Callable[[], object], timeout_s: float = 60.0) -> None:
    """Wait in virtual time until the condition is true."""
    async with asyncio.timeout(timeout_s):
        while not condition():  # noqa: ASYNC110  # Polling is cheap in virtual time.
            await asyncio.sleep(ROUND_TRIP_S)


async def _await_by_deadline[Result](request: Awaitable[Result], timeout_s: float) -> Result:
    return await asyncio.wait_for(request, timeout_s + DEADLINE_SLACK_S)


def _commit_failed(error: BaseException) -> None:
    raise error
