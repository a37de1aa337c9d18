"""The simulated network: connections that behave like those in cluster/link, over unreliable links.

A connection leads from one process to a process of another node. It carries request frames one way and reply frames the
other way, in the product's real encoding. It keeps the contract of Transport: `on_reply` is called exactly once, and
NoReply(sent=False) is reported only for a request that never left the node.

TCP turns packet loss into a delay or a closed connection, so the simulated faults are these:

- Cut link: frames wait for the link to heal, as they would in the sender's kernel. After SILENCE_S_MAX without a reply,
  the connection is closed and the requests in flight get NoReply(sent=True).
- Loss: a frame vanishes, and its requests get NoReply(sent=True) some time later.
- Disconnect: the connection closes at a frame, which may or may not have arrived.
- Duplication: requests to a replica arrive again later. No real connection does this, but the protocol must tolerate
  it. Requests to a primary or a lock manager are never duplicated, because a write has exactly one proposer
  (docs/design/protocol.md).
- Reordering: each frame has its own delay, and may overtake earlier frames.

Links connect hosts. A host is the number of a machine, which its node name and port contain. Node ids, in contrast,
change with the membership.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random
from typing import Any, Protocol

from kvstore.cluster.link import handshake
from kvstore.cluster.link.discovery import DISCOVERY_TIMEOUT_S, DiscoveryFailure
from kvstore.cluster.link.frames import (
    ReplyFrame,
    RequestFrame,
    decode_replies,
    decode_requests,
    encode,
    needs_latest_protocol,
)
from kvstore.cluster.link.handshake import NodeIdentity
from kvstore.cluster.link.local_node import LocalNode
from kvstore.cluster.link.outgoing import (
    NOT_SENT,
    REPLY_LOST,
    RETRY_S_MAX,
    RETRY_S_MIN,
    SILENCE_S_MAX,
    OnReply,
    shows_that_requests_arrive,
)
from kvstore.cluster.membership.failure_detector import HEARTBEAT_INTERVAL_S, FailureDetector
from kvstore.cluster.membership.topology import Member, Topology, encode_topology
from kvstore.cluster.node import ClusterNode
from kvstore.cluster.protocol.messages.heartbeats import Heartbeat
from kvstore.cluster.protocol.messages.replication import (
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
from kvstore.cluster.protocol.versions import LATEST_PROTOCOL
from kvstore.cluster.runtime.clock import Clock
from kvstore.cluster.runtime.tasks import call_safely
from tests.simulation.loop import Lifetime, SimulationLoop
from tests.simulation.trace import Trace

LOSS_DETECTION_S_MAX = 4.0
LOCAL_DELAY_S = 0.0002
DUPLICATE_DELAY_S_MAX = 3.0
_MAY_BE_DUPLICATED = (ReadRecord, DigestRead, Prepare, PrepareMany, Accept, AcceptMany, UnderEpoch, TopologyRequest)
ADDRESS = "127.0.0.1"
FIRST_PORT = 7100


def host_of(name: str) -> int:
    """Return the number of the machine that runs the node with this name."""
    return int(name[1:])


@dataclass
class LinkConditions:
    """The current delays and fault probabilities of all links."""

    delay_s: float = 0.0005
    """The minimum delay of a frame. Up to half as much again is added at random."""
    tail: float = 0.0
    """The probability that a frame is delayed further, by up to `tail_s`."""
    tail_s: float = 0.3
    loss: float = 0.0
    """The probability that a frame is lost."""
    disconnects: float = 0.0
    """The probability that a connection closes at a frame."""
    duplication: float = 0.0
    """The probability that a frame's requests to replicas arrive twice."""
    reordering: bool = False
    """Whether frames may overtake each other."""


class NetworkProcess(Protocol):
    """The attributes of a running node that the network uses."""

    host: int
    node_id: int
    topology: Topology
    local_node: LocalNode
    lifetime: Lifetime
    clock: Clock
    node: ClusterNode
    transport: SimulatedTransport
    identity: NodeIdentity
    is_clone: bool


@dataclass
class SimulatedLink:
    """One direction between two nodes."""

    is_cut: bool = False
    is_local: bool = False
    """True if both nodes are at the same site."""
    distance_s: float = 0.0
    """A delay that is not a fault, and therefore remains when the network is healed."""
    slow_s: float = 0.0
    """An extra delay for every frame, while the link is slow."""
    last_arrival_s: float = 0.0
    waiting: list[tuple[Callable[..., None], tuple[Any, ...], Lifetime]] = field(default_factory=list)


class SimulatedNetwork:
    """The links between all hosts, and the process that runs on each host."""

    def __init__(
        self, loop: SimulationLoop, random: Random, trace: Trace, hosts: int, conditions: LinkConditions
    ) -> None:
        self.loop = loop
        self.random = random
        self.trace = trace
        self.conditions = conditions
        self.links = {
            (source, target): SimulatedLink() for source in range(hosts) for target in range(hosts) if source != target
        }
        self.processes: dict[int, NetworkProcess] = {}
        """The running processes, by host."""
        self.on_replica_request: Callable[[PeerRequest], None] = lambda request: None
        """Called with every request that a node sends to another node or to its own replica."""
        self.frames = 0
        self.blocked_hosts: set[int] = set()
        """The hosts to which no node can connect, although they can connect to the others."""
        self.writeless_links: set[tuple[int, int]] = set()
        """The (source, target) pairs between which only heartbeats pass, as if all other requests were stuck."""

    def is_open(self, source: int, target: int) -> bool:
        """Return True if the links between two hosts work in both directions."""
        return not (self.links[source, target].is_cut or self.links[target, source].is_cut)

    def cut(self, source: int, target: int) -> None:
        """Stop delivering frames from `source` to `target`."""
        self.links[source, target].is_cut = True

    def isolate(self, host: int) -> list[tuple[int, int]]:
        """Cut all links of the host, and return them as (source, target) pairs."""
        pairs = [pair for pair in self.links if host in pair]
        for pair in pairs:
            self.cut(*pair)
        return pairs

    def block_calls_to(self, host: int) -> None:
        """Drop the connections that other nodes open to the host, as a firewall does."""
        self.blocked_hosts.add(host)

    def heal(self, source: int, target: int) -> None:
        """Restore a link, and deliver the frames that waited for it unless their connection has closed."""
        link = self.links[source, target]
        link.is_cut = False
        waiting = link.waiting
        link.waiting = []
        for deliver, arguments, lifetime in waiting:
            if deliver.__self__.is_up:  # type: ignore[attr-defined]  # A closed connection drops its unsent frames.
                self._send(link, deliver, arguments, lifetime)

    def heal_all(self) -> None:
        """Restore all links, and turn all network faults off."""
        self.conditions = LinkConditions()
        self.blocked_hosts.clear()
        self.writeless_links.clear()
        for (source, target), link in self.links.items():
            link.slow_s = 0.0
            self.heal(source, target)

    def transmit(
        self, link: SimulatedLink, deliver: Callable[..., None], arguments: tuple[Any, ...], lifetime: Lifetime
    ) -> None:
        """Call `deliver(*arguments)` in the receiving process after the link's delay."""
        self.frames += 1
        if link.is_cut:
            link.waiting.append((deliver, arguments, lifetime))
        else:
            self._send(link, deliver, arguments, lifetime)

    def _send(
        self, link: SimulatedLink, deliver: Callable[..., None], arguments: tuple[Any, ...], lifetime: Lifetime
    ) -> None:
        arrival_s = self.loop.time() + self.delay_s(link)
        if not self.conditions.reordering:
            arrival_s = link.last_arrival_s = max(arrival_s, link.last_arrival_s)
        self.loop.call_at(arrival_s, deliver, *arguments, context=lifetime.context)

    async def fetch_topology(
        self,
        address: str,
        port: int,
        identity: NodeIdentity,
        secrets: tuple[bytes, ...],
        candidate_address: tuple[str, int] | None,
        tls: None,
    ) -> Topology | DiscoveryFailure:
        """Stand in for fetch_topology() in cluster/link/discovery.py."""
        source = host_of(identity.name)
        host = port - FIRST_PORT
        target = self.processes.get(host)
        if target is None:
            return DiscoveryFailure("connection refused")
        if target.lifetime.is_paused or not self.is_open(source, host):
            await asyncio.sleep(DISCOVERY_TIMEOUT_S)
            return DiscoveryFailure("timeout")
        candidate = candidate_address and Member(identity.name, -1, *candidate_address)
        rejection = target.local_node.on_discovery(identity.cluster_id, candidate)
        result = (
            target.topology if rejection is None else DiscoveryFailure(rejection.reason, rejection.is_other_cluster)
        )
        await asyncio.sleep(min(4 * self.delay_s(self.links[host, source]), DISCOVERY_TIMEOUT_S))
        return result

    def delay_s(self, link: SimulatedLink) -> float:
        """Draw the delay of the next frame on the link."""
        conditions = self.conditions
        random = self.random.random
        least_s = (LOCAL_DELAY_S if link.is_local else conditions.delay_s) + link.distance_s
        delay_s = least_s * (1.0 + random() / 2) + link.slow_s
        if conditions.tail and random() < conditions.tail:
            delay_s += random() * conditions.tail_s
        return delay_s


class SimulatedConnection:
    """A connection between two processes. Each end runs in its own process, and only frames pass between them."""

    def __init__(
        self, network: SimulatedNetwork, source: SimulatedTransport, target: NetworkProcess, node_id: int
    ) -> None:
        """Open the connection. `node_id` is the id that the source believes the target to have."""
        self._network = network
        self._source = source
        self._target = target
        self._node_id = node_id
        self._request_link = network.links[source.host, target.host]
        self._reply_link = network.links[target.host, source.host]
        self._last_number = 0
        self._in_flight: dict[int, OnReply] = {}
        self._requests: list[tuple[int, PeerRequest]] = []
        self._replies: list[tuple[int, PeerReply]] = []
        self._fastest_ms: int | None = None
        self.is_up = True
        self.last_reply_s = network.loop.time()

    # -- methods that run in the source process --------------------------------------------------------------------

    def send(self, request: PeerRequest, on_reply: OnReply) -> None:
        """Queue the request. All requests that are queued in one event loop iteration leave in one frame."""
        if self._target.node.protocol < LATEST_PROTOCOL and needs_latest_protocol(request):
            self._network.loop.call_soon(on_reply, self._node_id, NOT_SENT)
            return
        self._last_number += 1
        self._in_flight[self._last_number] = on_reply
        if not self._requests:
            self._network.loop.call_soon(self.flush)
        self._requests.append((self._last_number, request))

    def flush(self) -> None:
        """Send the queued requests under the source's current epoch."""
        items = self._requests
        self._requests = []
        network = self._network
        topology = self._source.process.topology
        if not self.is_up or not items:
            return
        is_blocked = self._target.host in network.blocked_hosts
        if is_blocked or (self._source.host, self._target.host) in network.writeless_links:
            lost = {number for number, request in items if is_blocked or type(request) is not Heartbeat}
            network.loop.call_later(SILENCE_S_MAX, self._report_lost, sorted(lost))
            if not (items := [item for item in items if item[0] not in lost]):
                return
        sent_ms = int(self._source.clock.monotonic_s() * 1000)
        target = self._target.lifetime
        if not target.is_alive:
            if self._target.host in network.processes and network.is_open(self._source.host, self._target.host):
                # The host runs a new process, so its kernel resets the old connection.
                self._network.loop.call_later(network.delay_s(self._request_link) * 2, self.close)
            return
        # A real connection sends a newer topology only once, because its frames are never lost or reordered.
        newer_topology = encode_topology(topology) if topology.epoch > self._target.topology.epoch else b""
        frame = encode(RequestFrame(topology.epoch, topology.fingerprint, sent_ms, items, newer_topology))
        conditions = network.conditions
        random = network.random
        if conditions.loss and random.random() < conditions.loss:
            self._lose([number for number, _ in items])
            return
        if conditions.disconnects and random.random() < conditions.disconnects:
            network.loop.call_later(random.random() * 0.05, self.close)
            if random.random() < 0.5:
                return
        network.transmit(self._request_link, self._receive_requests, (frame,), target)
        if conditions.duplication and random.random() < conditions.duplication:
            duplicates = [item for item in items if isinstance(item[1], _MAY_BE_DUPLICATED)]
            if duplicates:
                frame = encode(RequestFrame(topology.epoch, topology.fingerprint, sent_ms, duplicates, newer_topology))
                after_s = random.random() ** 3 * DUPLICATE_DELAY_S_MAX
                network.loop.call_later(after_s, self._receive_requests, frame, context=target.context)

    def _lose(self, numbers: list[int]) -> None:
        """Drop the requests, and report them as lost some time later."""
        random = self._network.random
        self._network.loop.call_later(random.random() ** 2 * LOSS_DETECTION_S_MAX, self._report_lost, numbers)

    def _report_lost(self, numbers: list[int]) -> None:
        for number in numbers:
            on_reply = self._in_flight.pop(number, None)
            if on_reply is not None:
                call_safely(on_reply, self._node_id, REPLY_LOST)

    def close(self) -> None:
        """Close the connection, and report all requests in flight as lost."""
        if not self.is_up:
            return
        self.is_up = False
        waiting = self._in_flight
        self._in_flight = {}
        loop = self._network.loop
        node_id = self._node_id
        for on_reply in waiting.values():
            loop.call_soon(on_reply, node_id, REPLY_LOST)
        self._source.on_connection_closed(node_id, self)

    def _receive_replies(self, frame: bytes) -> None:
        if not self.is_up:
            return
        network = self._network
        node_id = self._node_id
        network.trace.frame(network.loop.time(), self._target.host, self._source.host, frame)
        self.last_reply_s = network.loop.time()
        replies = decode_replies(frame)
        if self._source.is_alive(node_id) or shows_that_requests_arrive(replies):
            self._source.note_activity(node_id)
        self._source.process.node.state_loss.peers.note_commit_sequence(node_id, replies.boot, replies.commit_sequence)
        for number, reply in replies.items:
            if type(reply) is WrongEpoch:
                self._source.process.local_node.receive_topology(reply.topology)
            on_reply = self._in_flight.get(number) if has_more(reply) else self._in_flight.pop(number, None)
            if on_reply is not None:
                call_safely(on_reply, node_id, reply)

    # -- methods that run in the target process --------------------------------------------------------------------

    def _receive_requests(self, frame: bytes) -> None:
        network = self._network
        source = self._source.process
        network.trace.frame(network.loop.time(), source.host, self._target.host, frame)
        requests = decode_requests(frame)
        # Only stale heartbeats are dropped. The protocol must tolerate any other request, however late it arrives.
        if self._target.transport.is_replaced_caller(source):
            requests.items[:] = [item for item in requests.items if type(item[1]) is not Heartbeat]
        self._target.local_node.dispatch(requests, source.identity.name, self._age_ms(requests.sent_ms), self._respond)

    def _age_ms(self, sent_ms: int) -> int:
        """Return how much longer this frame took than the fastest one, as cluster/link/incoming.py computes it."""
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
        source = self._source.process.lifetime
        if not source.is_alive or not self.is_up:
            return
        frame = encode(ReplyFrame(self._target.topology.epoch, items, *self._target.node.state_loss.commit_position()))
        conditions = network.conditions
        random = network.random
        if conditions.loss and random.random() < conditions.loss:
            after_s = random.random() ** 2 * LOSS_DETECTION_S_MAX
            network.loop.call_later(after_s, self._report_lost, [number for number, _ in items], context=source.context)
            return
        network.transmit(self._reply_link, self._receive_replies, (frame,), source)


class SimulatedTransport:
    """One process's end of the simulated network. Implements Transport."""

    process: NetworkProcess
    """The owning process, which sets this attribute before it starts."""

    def __init__(self, network: SimulatedNetwork, host: int, clock: Clock, random: Random) -> None:
        self._network = network
        self.host = host
        self.clock = clock
        self._random = random
        self.node_id = -1
        self._peers: dict[int, int] = {}
        """The host of each peer, by node id."""
        self._connections: dict[int, SimulatedConnection] = {}
        self._dials: dict[int, Any] = {}
        self._backoff_s: dict[int, float] = {}
        self._detector = FailureDetector()
        self._alive: set[int] = set()
        self._accepted_callers: dict[int, NodeIdentity] = {}

    def start(self) -> None:
        """Start dialling peers and detecting failures. Must run in the owning process."""
        self.node_id = self.process.node_id
        self.update_peers(self.process.topology)
        self._check_peers_periodically()

    def update_peers(self, topology: Topology) -> None:
        """Dial the members of the topology that this node is about to enter, as PeerTransport does."""
        members = topology.members if self.node_id in topology.by_node_id else ()
        before = self._peers
        self._peers = {member.node_id: host_of(member.name) for member in members if member.node_id != self.node_id}
        for node_id, connection in list(self._connections.items()):
            connection.flush()
            if node_id not in self._peers:
                connection.close()
        for node_id in sorted(self._peers.keys() - before.keys()):
            self._backoff_s[node_id] = RETRY_S_MIN
            self._dial(node_id)

    # -- Transport ---------------------------------------------------------------------------------------------

    def is_alive(self, node_id: int) -> bool:
        return node_id in self._alive

    def is_quiet(self, node_id: int) -> bool:
        return self._detector.is_quiet(node_id, self.clock.monotonic_s())

    def disconnect(self, node_id: int, reason: str) -> None:
        if (connection := self._connections.get(node_id)) is not None:
            connection.close()

    def send(self, node_id: int, request: PeerRequest, on_reply: OnReply) -> None:
        if not self.process.is_clone:
            self._network.on_replica_request(request)
        if node_id == self.node_id:
            self.process.node.on_request(request, 0, on_reply, node_id)
        elif (connection := self._connections.get(node_id)) is not None:
            connection.send(request, on_reply)
        else:
            self._network.loop.call_soon(on_reply, node_id, NOT_SENT)

    # -- dialling ----------------------------------------------------------------------------------------------

    def _dial(self, node_id: int) -> None:
        network = self._network
        if node_id in self._connections or node_id not in self._peers:
            return
        target = network.processes.get(self._peers[node_id])
        is_listening = target is not None and not target.lifetime.is_paused and target.host not in network.blocked_hosts
        if is_listening and network.is_open(self.host, target.host):
            link = network.links[self.host, target.host]
            network.loop.call_later(4 * network.delay_s(link), self._on_connected, node_id, target)
            return
        self._dial_later(node_id)

    def _dial_later(self, node_id: int) -> None:
        backoff_s = self._backoff_s[node_id]
        self._backoff_s[node_id] = min(2 * backoff_s, RETRY_S_MAX)
        self._dials[node_id] = self._network.loop.call_later(
            backoff_s * (0.5 + self._random.random()), self._dial, node_id
        )

    def _node_id_at(self, host: int) -> int | None:
        return next((node_id for node_id, peer_host in self._peers.items() if peer_host == host), None)

    def dial_now(self, host: int) -> None:
        """Dial a peer without waiting for the backoff, because that peer has just connected to this node."""
        node_id = self._node_id_at(host)
        if node_id not in self._connections and node_id in self._dials:
            self._dials.pop(node_id).cancel()
            self._dial(node_id)

    def _on_connected(self, node_id: int, target: NetworkProcess) -> None:
        network = self._network
        if node_id in self._connections or node_id not in self._peers:
            return
        is_open = target.lifetime.is_alive and not target.lifetime.is_paused and network.is_open(self.host, target.host)
        if not is_open or not target.lifetime.context.run(target.transport.accepts_caller, self.process):
            if is_open:
                self.process.local_node.on_topology(target.topology)
            self._dial_later(node_id)
            return
        self._dials.pop(node_id, None)
        self.process.node.gate.note_protocol(node_id, target.node.protocol)
        self._connections[node_id] = SimulatedConnection(network, self, target, node_id)
        self._backoff_s[node_id] = RETRY_S_MIN
        self.note_activity(node_id)
        network.loop.call_soon(target.transport.dial_now, self.host, context=target.lifetime.context)

    def accepts_caller(self, caller: NetworkProcess) -> bool:
        """Return True if the caller is the member that it claims to be, by the rules of PeerTransport."""
        network = self._network
        running = network.processes.get(caller.host)
        is_behind = running is caller and caller.topology.epoch > self.process.topology.epoch
        if is_behind and network.random.random() >= network.conditions.loss:  # Fetch the caller's topology.
            self.process.local_node.on_topology(caller.topology)
        if self._node_id_at(caller.host) is None:
            return False
        if self._accepted_callers.get(caller.host) == caller.identity:
            return True
        found = running.identity if running is not None and not running.lifetime.is_paused else "nobody"
        if handshake.check_caller_identity(caller.identity.name, "its address", caller.identity, found) is not None:
            return False
        self._accepted_callers[caller.host] = caller.identity
        return True

    def is_replaced_caller(self, caller: NetworkProcess) -> bool:
        """Return True if a newer process of the caller's node has connected. A real listener then drops the caller."""
        return not caller.lifetime.is_alive and self._accepted_callers.get(caller.host) != caller.identity

    def on_peer_died(self, host: int) -> None:
        """Close the connection to a host whose kernel has reported that the process is gone."""
        connection = self._connections.get(self._node_id_at(host))
        if connection is not None:
            connection.close()

    def on_connection_closed(self, node_id: int, connection: SimulatedConnection) -> None:
        """Mark the peer as down, and dial it again later."""
        if self._connections.get(node_id) is connection:
            del self._connections[node_id]
            self._detector.forget(node_id)
            self._alive.discard(node_id)
            self._dial_later(node_id)

    # -- failure detection -----------------------------------------------------------------------------------------

    def note_activity(self, node_id: int) -> None:
        """Record that the peer has just shown a sign of life."""
        self._detector.record_activity(node_id, self.clock.monotonic_s())
        if node_id not in self._alive:
            self._update_alive()

    def _check_peers_periodically(self) -> None:
        now_s = self._network.loop.time()
        for connection in list(self._connections.values()):
            if now_s - connection.last_reply_s > SILENCE_S_MAX:
                connection.close()
        self._update_alive()
        self._network.loop.call_later(HEARTBEAT_INTERVAL_S / 2, self._check_peers_periodically)

    def _update_alive(self) -> None:
        now_s = self.clock.monotonic_s()
        is_alive = self._detector.is_alive
        self._alive = {node_id for node_id in self._connections if is_alive(node_id, now_s)} | {self.node_id}
