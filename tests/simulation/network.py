"""The network of a simulation: connections that are as the real ones (cluster/link), over links that are not.

A connection leads from one process to one of another node and carries frames of requests one way, of replies the other
(the real structs, really encoded). It keeps what Transport promises: on_answer exactly once, Lost(sent=False) only
for what never left. What a TCP connection does when packets are lost is a delay, or its end; so here

    cut          frames wait for the link to heal, as in the sender's kernel; after SILENCE_S_MAX without a word the
                 connection is given up, and what was under way is Lost(sent=True)
    lost         a frame vanishes, and what it carried is Lost(sent=True) some time later
    broken       the connection ends at this frame, which may have arrived or not
    doubled      requests to a replica arrive a second time, later: no real connection does that, but the protocol
                 must bear it. Not those to a primary or a keeper: a write has one proposer (docs/design/protocol.md)
    overtaking   frames have each a delay of its own, in place of their order

Links lead between hosts: the machines by their numbers, which their names and ports tell. Slots come and go.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random
from typing import Any, Protocol

from kvstore.cluster.link import handshake
from kvstore.cluster.link.discovery import DISCOVERY_TIMEOUT_S, DiscoveryFailure
from kvstore.cluster.link.frames import ReplyFrame, RequestFrame, decode_replies, decode_requests, encode
from kvstore.cluster.link.handshake import NodeIdentity
from kvstore.cluster.link.local_node import LocalNode
from kvstore.cluster.link.outgoing import NOT_SENT, REPLY_LOST, RETRY_S_MAX, RETRY_S_MIN, SILENCE_S_MAX, OnReply
from kvstore.cluster.membership.failure_detector import HEARTBEAT_INTERVAL_S, FailureDetector
from kvstore.cluster.membership.topology import Member, Topology, encode_topology
from kvstore.cluster.node import ClusterNode
from kvstore.cluster.protocol.heartbeat_messages import Heartbeat
from kvstore.cluster.protocol.messages import (
    Accept,
    AcceptMany,
    DigestRead,
    PeerReply,
    PeerRequest,
    Prepare,
    PrepareMany,
    ReadRecord,
    TopologyRequest,
    UnderEpoch,
    WrongEpoch,
    has_more,
)
from kvstore.cluster.runtime.clock import Clock
from kvstore.cluster.runtime.tasks import call_safely
from tests.simulation.loop import Life, SimulationLoop
from tests.simulation.trace import Trace

LOSS_S_MAX = 4.0
DOUBLED_S_MAX = 3.0
_MAY_COME_TWICE = (ReadRecord, DigestRead, Prepare, PrepareMany, Accept, AcceptMany, UnderEpoch, TopologyRequest)
ADDRESS = "127.0.0.1"
FIRST_PORT = 7100


def host_of(name: str) -> int:
    """The number of the machine that the node of this name runs on."""
    return int(name[1:])


@dataclass
class Weather:
    """How the links are just now."""

    delay_s: float = 0.0005
    """Of the fastest frame; half of it again is drawn on top, and now and then far more (see `tail`)."""
    tail: float = 0.0
    """Chance that a frame takes a delay out of tail_s."""
    tail_s: float = 0.3
    lost: float = 0.0
    broken: float = 0.0
    doubled: float = 0.0
    overtaking: bool = False


class Process(Protocol):
    """What the network needs of a running node."""

    host: int
    node_id: int
    topology: Topology
    home: LocalNode
    life: Life
    clock: Clock
    node: ClusterNode
    transport: SimulatedTransport
    identity: NodeIdentity
    is_copy: bool


@dataclass
class Link:
    """One direction between two nodes."""

    is_cut: bool = False
    slow_s: float = 0.0
    """On top of every delay, for a while."""
    last_arrival_s: float = 0.0
    waiting: list[tuple[Callable[..., None], tuple[Any, ...], Life]] = field(default_factory=list)


class Network:
    """All links, and who runs where."""

    def __init__(self, loop: SimulationLoop, random: Random, trace: Trace, hosts: int, weather: Weather) -> None:
        self.loop = loop
        self.random = random
        self.trace = trace
        self.weather = weather
        self.links = {(one, other): Link() for one in range(hosts) for other in range(hosts) if one != other}
        self.processes: dict[int, Process] = {}
        """Those that run, by host."""
        self.asked: Callable[[PeerRequest], None] = lambda request: None
        """Told of whatever a node asks of a replica, its own or another's."""
        self.frames = 0

    def is_open(self, one: int, other: int) -> bool:
        """Whether both directions work."""
        return not (self.links[one, other].is_cut or self.links[other, one].is_cut)

    def cut(self, source: int, target: int) -> None:
        """From now on nothing gets from the one to the other."""
        self.links[source, target].is_cut = True

    def isolate(self, host: int) -> list[tuple[int, int]]:
        """Cuts all its links; which they are."""
        pairs = [pair for pair in self.links if host in pair]
        for pair in pairs:
            self.cut(*pair)
        return pairs

    def heal(self, source: int, target: int) -> None:
        """It does again, also what was sent meanwhile, unless its connection was given up."""
        link = self.links[source, target]
        link.is_cut = False
        waiting = link.waiting
        link.waiting = []
        for deliver, arguments, life in waiting:
            if deliver.__self__.is_up:  # type: ignore[attr-defined]  # what a connection had not sent ends with it
                self._send(link, deliver, arguments, life)

    def heal_all(self) -> None:
        """All links are as good as ever."""
        self.weather = Weather()
        for (source, target), link in self.links.items():
            link.slow_s = 0.0
            self.heal(source, target)

    def carry(self, link: Link, deliver: Callable[..., None], arguments: tuple[Any, ...], life: Life) -> None:
        """Calls deliver(*arguments) in the life of the other side, some time later."""
        self.frames += 1
        if link.is_cut:
            link.waiting.append((deliver, arguments, life))
        else:
            self._send(link, deliver, arguments, life)

    def _send(self, link: Link, deliver: Callable[..., None], arguments: tuple[Any, ...], life: Life) -> None:
        arrival_s = self.loop.time() + self.delay_s(link)
        if not self.weather.overtaking:
            arrival_s = link.last_arrival_s = max(arrival_s, link.last_arrival_s)
        self.loop.call_at(arrival_s, deliver, *arguments, context=life.context)

    async def knock(
        self,
        address: str,
        port: int,
        identity: NodeIdentity,
        secret: bytes,
        waits_at: tuple[str, int] | None,
        tls: None,
    ) -> Topology | DiscoveryFailure:
        """In place of that of cluster/link/discovery.py."""
        source = host_of(identity.name)
        host = port - FIRST_PORT
        target = self.processes.get(host)
        if target is None:
            return DiscoveryFailure("nobody listens there")
        if target.life.is_paused or not self.is_open(source, host):
            await asyncio.sleep(DISCOVERY_TIMEOUT_S)
            return DiscoveryFailure("it does not answer in time")
        candidate = waits_at and Member(identity.name, -1, *waits_at)
        rejection = target.home.on_discovery(identity.cluster_id, candidate)
        told = target.topology if rejection is None else DiscoveryFailure(rejection.reason, rejection.is_other_cluster)
        await asyncio.sleep(min(4 * self.delay_s(self.links[host, source]), DISCOVERY_TIMEOUT_S))
        return told

    def delay_s(self, link: Link) -> float:
        """How long the next frame takes."""
        weather = self.weather
        random = self.random.random
        delay_s = weather.delay_s * (1.0 + random() / 2) + link.slow_s
        if weather.tail and random() < weather.tail:
            delay_s += random() * weather.tail_s
        return delay_s


class Connection:
    """From a process to another one. Its ends are in two lives; nothing but frames passes between them."""

    def __init__(self, network: Network, source: SimulatedTransport, target: Process, node_id: int) -> None:
        """slot: in which the source takes the target to be."""
        self._network = network
        self._source = source
        self._target = target
        self._node_id = node_id
        self._out = network.links[source.host, target.host]
        self._back = network.links[target.host, source.host]
        self._numbers = 0
        self._in_flight: dict[int, OnReply] = {}
        self._requests: list[tuple[int, PeerRequest]] = []
        self._replies: list[tuple[int, PeerReply]] = []
        self._fastest_ms: int | None = None
        self.is_up = True
        self.heard_s = network.loop.time()

    # -- in the life of the source -----------------------------------------------------------------------------

    def send(self, request: PeerRequest, on_answer: OnReply) -> None:
        """Queues the request; all that is queued in one turn leaves together."""
        self._numbers += 1
        self._in_flight[self._numbers] = on_answer
        if not self._requests:
            self._network.loop.call_soon(self.flush)
        self._requests.append((self._numbers, request))

    def flush(self) -> None:
        """Sends what is queued, under the epoch in which it was."""
        items = self._requests
        self._requests = []
        network = self._network
        topology = self._source.process.topology
        if not self.is_up or not items:
            return
        sent_ms = int(self._source.clock.monotonic_s() * 1000)
        target = self._target.life
        if not target.is_alive:
            if self._target.host in network.processes and network.is_open(self._source.host, self._target.host):
                self._network.loop.call_later(network.delay_s(self._out) * 2, self.end)  # nobody knows this connection
            return
        # A real connection tells it once, for its frames neither vanish nor overtake one another.
        news = encode_topology(topology) if topology.epoch > self._target.topology.epoch else b""
        frame = encode(RequestFrame(topology.epoch, topology.fingerprint, sent_ms, items, news))
        weather = network.weather
        random = network.random
        if weather.lost and random.random() < weather.lost:
            self._lose([number for number, _ in items])
            return
        if weather.broken and random.random() < weather.broken:
            network.loop.call_later(random.random() * 0.05, self.end)
            if random.random() < 0.5:
                return
        network.carry(self._out, self._requests_arrive, (frame,), target)
        if weather.doubled and random.random() < weather.doubled:
            again = [item for item in items if isinstance(item[1], _MAY_COME_TWICE)]
            if again:
                frame = encode(RequestFrame(topology.epoch, topology.fingerprint, sent_ms, again, news))
                after_s = random.random() ** 3 * DOUBLED_S_MAX
                network.loop.call_later(after_s, self._requests_arrive, frame, context=target.context)

    def _lose(self, numbers: list[int]) -> None:
        """They are lost, and that is noticed some time later."""
        random = self._network.random
        self._network.loop.call_later(random.random() ** 2 * LOSS_S_MAX, self._lost, numbers)

    def _lost(self, numbers: list[int]) -> None:
        for number in numbers:
            on_answer = self._in_flight.pop(number, None)
            if on_answer is not None:
                call_safely(on_answer, self._node_id, REPLY_LOST)

    def end(self) -> None:
        """It breaks."""
        if not self.is_up:
            return
        self.is_up = False
        waiting = self._in_flight
        self._in_flight = {}
        loop = self._network.loop
        node_id = self._node_id
        for on_answer in waiting.values():
            loop.call_soon(on_answer, node_id, REPLY_LOST)
        self._source.ended(node_id, self)

    def _replies_arrive(self, frame: bytes) -> None:
        if not self.is_up:
            return
        network = self._network
        node_id = self._node_id
        network.trace.frame(network.loop.time(), self._target.host, self._source.host, frame)
        self.heard_s = network.loop.time()
        self._source.heard(node_id)
        replies = decode_replies(frame)
        self._source.process.node.state_loss.peers.note_commit_sequence(node_id, replies.boot, replies.commit_sequence)
        for number, reply in replies.items:
            if type(reply) is WrongEpoch:
                self._source.process.home.receive_topology(reply.topology)
            on_answer = self._in_flight.get(number) if has_more(reply) else self._in_flight.pop(number, None)
            if on_answer is not None:
                call_safely(on_answer, node_id, reply)

    # -- in the life of the target -----------------------------------------------------------------------------

    def _requests_arrive(self, frame: bytes) -> None:
        network = self._network
        source = self._source.process
        network.trace.frame(network.loop.time(), source.host, self._target.host, frame)
        requests = decode_requests(frame)
        if self._target.transport.has_parted_from(source):  # all else may come however late: the protocol must bear it
            requests.items[:] = [item for item in requests.items if type(item[1]) is not Heartbeat]
        self._target.home.dispatch(requests, source.identity.name, self._age_ms(requests.sent_ms), self._respond)

    def _age_ms(self, sent_ms: int) -> int:
        """How much longer this frame took than the fastest one, as cluster/link/incoming.py has it."""
        difference = int(self._target.clock.monotonic_s() * 1000) - sent_ms
        if self._fastest_ms is None or difference < self._fastest_ms:
            self._fastest_ms = difference
        return difference - self._fastest_ms

    def _respond(self, number: int, reply: PeerReply) -> None:
        if not self._replies:
            self._network.loop.call_soon(self._flush_replies)
        self._replies.append((number, reply))

    def _flush_replies(self) -> None:
        items = self._replies
        self._replies = []
        network = self._network
        source = self._source.process.life
        if not source.is_alive or not self.is_up:
            return
        frame = encode(ReplyFrame(self._target.topology.epoch, items, *self._target.node.state_loss.commit_position()))
        weather = network.weather
        random = network.random
        if weather.lost and random.random() < weather.lost:
            after_s = random.random() ** 2 * LOSS_S_MAX
            network.loop.call_later(after_s, self._lost, [number for number, _ in items], context=source.context)
            return
        network.carry(self._back, self._replies_arrive, (frame,), source)


class SimulatedTransport:
    """One process's end of the network. Implements Transport."""

    process: Process
    """Set before the process begins."""

    def __init__(self, network: Network, host: int, clock: Clock, random: Random) -> None:
        self._network = network
        self.host = host
        self.clock = clock
        self._random = random
        self.node_id = -1
        self._peers: dict[int, int] = {}
        """The hosts that it dials, by slot."""
        self._connections: dict[int, Connection] = {}
        self._dials: dict[int, Any] = {}
        self._pause_s: dict[int, float] = {}
        self._detector = FailureDetector()
        self._alive: set[int] = set()
        self._let_in: dict[int, NodeIdentity] = {}

    def start(self) -> None:
        """Begins to dial and to look who is alive. In the life of the process."""
        self.node_id = self.process.node_id
        self.meet(self.process.topology)
        self._look_around_for_ever()

    def meet(self, topology: Topology) -> None:
        """Dials the members of the topology that is about to be this node's, as PeerTransport does."""
        members = topology.members if self.node_id in topology.by_node_id else ()
        before = self._peers
        self._peers = {one.node_id: host_of(one.name) for one in members if one.node_id != self.node_id}
        for node_id, connection in list(self._connections.items()):
            connection.flush()
            if node_id not in self._peers:
                connection.end()
        for node_id in sorted(self._peers.keys() - before.keys()):
            self._pause_s[node_id] = RETRY_S_MIN
            self._dial(node_id)

    # -- Transport ---------------------------------------------------------------------------------------------

    def is_alive(self, node_id: int) -> bool:
        return node_id in self._alive

    def send(self, node_id: int, request: PeerRequest, on_answer: OnReply) -> None:
        if not self.process.is_copy:
            self._network.asked(request)
        if node_id == self.node_id:
            self.process.node.on_request(request, 0, on_answer, node_id)
        elif (connection := self._connections.get(node_id)) is not None:
            connection.send(request, on_answer)
        else:
            self._network.loop.call_soon(on_answer, node_id, NOT_SENT)

    # -- dialling ----------------------------------------------------------------------------------------------

    def _dial(self, node_id: int) -> None:
        network = self._network
        if node_id in self._connections or node_id not in self._peers:
            return
        target = network.processes.get(self._peers[node_id])
        if target is not None and not target.life.is_paused and network.is_open(self.host, target.host):
            link = network.links[self.host, target.host]
            network.loop.call_later(4 * network.delay_s(link), self._connected, node_id, target)
            return
        self._dial_later(node_id)

    def _dial_later(self, node_id: int) -> None:
        pause_s = self._pause_s[node_id]
        self._pause_s[node_id] = min(2 * pause_s, RETRY_S_MAX)
        self._dials[node_id] = self._network.loop.call_later(
            pause_s * (0.5 + self._random.random()), self._dial, node_id
        )

    def _slot_at(self, host: int) -> int | None:
        return next((node_id for node_id, there in self._peers.items() if there == host), None)

    def dial_now(self, host: int) -> None:
        """That peer has just connected."""
        node_id = self._slot_at(host)
        if node_id not in self._connections and node_id in self._dials:
            self._dials.pop(node_id).cancel()
            self._dial(node_id)

    def _connected(self, node_id: int, target: Process) -> None:
        network = self._network
        if node_id in self._connections or node_id not in self._peers:
            return
        is_open = target.life.is_alive and not target.life.is_paused and network.is_open(self.host, target.host)
        if not is_open or not target.life.context.run(target.transport.lets_in, self.process):
            if is_open:
                self.process.home.on_topology(target.topology)
            self._dial_later(node_id)
            return
        self._dials.pop(node_id, None)
        self._connections[node_id] = Connection(network, self, target, node_id)
        self._pause_s[node_id] = RETRY_S_MIN
        self.heard(node_id)
        network.loop.call_soon(target.transport.dial_now, self.host, context=target.life.context)

    def lets_in(self, caller: Process) -> bool:
        """Whether it is the member that it says it is, as PeerTransport has it."""
        network = self._network
        there = network.processes.get(caller.host)
        is_behind = there is caller and caller.topology.epoch > self.process.topology.epoch
        if is_behind and network.random.random() >= network.weather.lost:  # it knocks there
            self.process.home.on_topology(caller.topology)
        if self._slot_at(caller.host) is None:
            return False
        if self._let_in.get(caller.host) == caller.identity:
            return True
        found = there.identity if there is not None and not there.life.is_paused else "nobody"
        if handshake.check_caller_identity(caller.identity.name, "its address", caller.identity, found) is not None:
            return False
        self._let_in[caller.host] = caller.identity
        return True

    def has_parted_from(self, caller: Process) -> bool:
        """Whether the next process of that node was let in: a real listener closes this one's connections then."""
        return not caller.life.is_alive and self._let_in.get(caller.host) != caller.identity

    def target_died(self, host: int) -> None:
        """The kernel of the other machine says so."""
        connection = self._connections.get(self._slot_at(host))
        if connection is not None:
            connection.end()

    def ended(self, node_id: int, connection: Connection) -> None:
        """A connection broke."""
        if self._connections.get(node_id) is connection:
            del self._connections[node_id]
            self._detector.forget(node_id)
            self._alive.discard(node_id)
            self._dial_later(node_id)

    # -- who is alive ------------------------------------------------------------------------------------------

    def heard(self, node_id: int) -> None:
        """A sign of life."""
        self._detector.record_activity(node_id, self.clock.monotonic_s())
        if node_id not in self._alive:
            self._look_around()

    def _look_around_for_ever(self) -> None:
        now_s = self._network.loop.time()
        for connection in list(self._connections.values()):
            if now_s - connection.heard_s > SILENCE_S_MAX:
                connection.end()
        self._look_around()
        self._network.loop.call_later(HEARTBEAT_INTERVAL_S / 2, self._look_around_for_ever)

    def _look_around(self) -> None:
        now_s = self.clock.monotonic_s()
        is_alive = self._detector.is_alive
        self._alive = {node_id for node_id in self._connections if is_alive(node_id, now_s)} | {self.node_id}
