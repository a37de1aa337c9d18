"""The interface for sending requests to the nodes of the cluster, and its implementation over TCP."""

import asyncio
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from typing import Protocol

from kvstore.cluster.link.discovery import fetch_process_in_use, fetch_topology
from kvstore.cluster.link.handshake import (
    CHANGED_MEMBERSHIP_VERSION,
    RELEASE_TOO_OLD,
    NodeIdentity,
    Proof,
    check_caller_identity,
    is_vouched_for,
)
from kvstore.cluster.link.incoming import OnDecision, PeerListener
from kvstore.cluster.link.local_node import LocalNode
from kvstore.cluster.link.outgoing import NOT_SENT, LearnedAddress, OnReply, PeerDialler
from kvstore.cluster.link.resolver import is_ip_address
from kvstore.cluster.membership.failure_detector import HEARTBEAT_INTERVAL_S, FailureDetector, half_rate_peers
from kvstore.cluster.membership.topology import Topology
from kvstore.cluster.protocol.messages.replication import NoReply, PeerRequest, PeerResult
from kvstore.cluster.runtime.clock import sleep_to_tick
from kvstore.cluster.runtime.tasks import Tasks

TIMED_OUT = NoReply(sent=True)
"""The result of a request whose sender stopped waiting. Only `is` tells it from that of a lost connection."""


class Transport(Protocol):
    """Sends requests to the nodes of the cluster, including the local node.

    The only guarantee is that on_reply(node_id, result) is called exactly once, with a reply or with NoReply. It is
    called again only if a reply says that more follow (messages.has_more). A message may be delayed or reordered, and a
    request may have been applied even though its result is NoReply(sent=True). A reply from the local node may arrive
    before send() returns.
    """

    def send(self, node_id: int, request: PeerRequest, on_reply: OnReply) -> None:
        """Send a request to a node, and call `on_reply` with the result."""

    def is_alive(self, node_id: int) -> bool:
        """Return True if the node appears to be reachable. This guides routing, and safety never depends on it."""

    def is_quiet(self, node_id: int) -> bool:
        """Return True if the peer has missed a heartbeat, even if it still counts as alive."""


class DirectTransport(Transport, Protocol):
    """A Transport that has one connection to each peer."""

    def disconnect(self, node_id: int, reason: str) -> None:
        """Close the connection to a peer, which ends its requests with NoReply, and connect again."""


class Route(Protocol):
    """A way to reach one peer through another member, while the direct link is broken (see relay.py)."""

    via: int

    def send(self, request: PeerRequest, on_reply: OnReply) -> None:
        """Send a request to the route's peer, with the guarantees of Transport.send."""


class RoutedTransport:
    """A Transport that uses the direct link to each peer, unless that link is down and the peer has a route."""

    def __init__(self, direct: Transport, routes: Mapping[int, Route]) -> None:
        """Wrap the direct transport. The caller keeps `routes` up to date, by the node id of their peers."""
        self._direct = direct
        self._routes = routes

    def send(self, node_id: int, request: PeerRequest, on_reply: OnReply) -> None:
        if node_id in self._routes and not self._direct.is_alive(node_id):
            self._routes[node_id].send(request, on_reply)
        else:
            self._direct.send(node_id, request, on_reply)

    def is_alive(self, node_id: int) -> bool:
        return self._direct.is_alive(node_id) or node_id in self._routes

    def is_quiet(self, node_id: int) -> bool:
        is_routed = node_id in self._routes and not self._direct.is_alive(node_id)
        return self._direct.is_quiet(self._routes[node_id].via if is_routed else node_id)


async def send_request(
    transport: Transport,
    node_id: int,
    request: PeerRequest,
    timeout_s: float,
    on_late_reply: Callable[[PeerResult], None] | None = None,
) -> PeerResult:
    """Send one request to a node and return its reply, or TIMED_OUT if none arrives within the timeout."""
    reply: asyncio.Future[PeerResult] = asyncio.get_running_loop().create_future()

    def on_reply(_: int, result: PeerResult) -> None:
        if not reply.done():
            reply.set_result(result)
        elif on_late_reply is not None:
            on_late_reply(result)

    transport.send(node_id, request, on_reply)
    try:
        async with asyncio.timeout(timeout_s):
            return await reply
    except TimeoutError:
        return TIMED_OUT


async def broadcast(
    transport: Transport,
    requests: Mapping[int, PeerRequest],
    timeout_s: float,
    *,
    is_enough: Callable[[dict[int, PeerResult]], bool] | None = None,
    stragglers_s: float = 0.0,
) -> dict[int, PeerResult]:
    """Send requests to several nodes at once, and collect their replies.

    Args:
        transport: Carries the requests.
        requests: The request for each node, by node id.
        timeout_s: How long to wait for all replies.
        is_enough: Decides whether the replies received so far suffice, for example because they form a quorum.
        stragglers_s: How much longer to wait for the remaining nodes once `is_enough` has returned True.

    Returns:
        A result for every node, in the order of `requests`. A node that did not reply in time has TIMED_OUT.
    """
    arrivals: asyncio.Queue[tuple[int, PeerResult]] = asyncio.Queue()
    for node_id, request in requests.items():
        transport.send(node_id, request, lambda node_id, result: arrivals.put_nowait((node_id, result)))
    results: dict[int, PeerResult] = {}
    now_s = asyncio.get_running_loop().time
    deadline_s = now_s() + timeout_s
    with suppress(TimeoutError):
        while len(results) < len(requests):
            if is_enough is not None and is_enough(results):
                deadline_s = min(deadline_s, now_s() + stragglers_s)
            async with asyncio.timeout_at(deadline_s):
                node_id, result = await arrivals.get()
            results[node_id] = result
    return {node_id: results.get(node_id, TIMED_OUT) for node_id in requests}


async def ask_live_nodes(
    transport: Transport, node_ids: Collection[int], request: PeerRequest, timeout_s: float
) -> dict[int, PeerResult | None]:
    """Send a request to the nodes that seem alive. Return their results, and None for each of the other nodes."""
    requests = {node_id: request for node_id in node_ids if transport.is_alive(node_id)}
    return dict.fromkeys(node_ids) | await broadcast(transport, requests, timeout_s)


class PeerTransport:
    """Sends requests between nodes over TCP, with one listening socket and one outgoing connection to each other
    member.
    """

    def __init__(self, local: LocalNode, tasks: Tasks) -> None:
        self.local = local
        self._clock = local.clock
        self._tasks = tasks
        self._diallers: dict[int, PeerDialler] = {}
        self._dial_tasks: dict[int, asyncio.Task[None]] = {}
        self.detector = FailureDetector()
        self.identities: dict[int, NodeIdentity] = {}
        """The most recent verified identity of each peer, by node id."""
        self.node_id = -1
        self._alive: set[int] = set()
        self._have_dialled_in: set[int] = set()
        self._listener = PeerListener(local, self._on_authenticated)
        local.process_in_use = self._process_in_use

    async def start(self, host: str | Sequence[str], port: int, node_id: int) -> None:
        """Start listening and dialling the other members. Raises OSError if the address cannot be bound."""
        self.node_id = node_id
        self._alive = {node_id}
        await self._listener.start(host, port)
        self.update_peers(self.local.topology())
        self._tasks.spawn(self._refresh_liveness_forever(), "refresh peer liveness")

    def update_peers(self, topology: Topology) -> None:
        """Open and close outgoing connections to match the members of the topology that this node is about to adopt.

        A node that is not a member of that topology dials no peers. A member whose address has changed keeps its
        current connection until it restarts at the new address.
        """
        self.detector.half_rate_peers = half_rate_peers(topology, self.node_id)
        peers = topology.by_node_id if self.node_id in topology.by_node_id else {}
        for node_id, dialler in list(self._diallers.items()):
            dialler.flush()
            if node_id not in peers:
                del self._diallers[node_id]
                self._dial_tasks.pop(node_id).cancel()
                self._alive.discard(node_id)
                self._have_dialled_in.discard(node_id)
            elif dialler.peer != peers[node_id] or dialler.rejection:
                dialler.peer = peers[node_id]
                dialler.dial_now()
        for node_id in peers.keys() - self._diallers.keys() - {self.node_id}:
            dialler = PeerDialler(
                peers[node_id], self.local, on_heard=self._on_heard, on_up=self._on_up, on_down=self._on_down
            )
            self._diallers[node_id] = dialler
            self._dial_tasks[node_id] = self._tasks.spawn(dialler.run(), f"dial {dialler.peer.name}")

    async def _refresh_liveness_forever(self) -> None:
        while True:
            self.refresh_liveness()
            late_s = await sleep_to_tick(self._clock, HEARTBEAT_INTERVAL_S / 2)
            self.detector.discount_stall(late_s, self._clock.monotonic_s())

    async def stop(self) -> None:
        """Stop listening on the peer port. Outgoing connections close when the node's tasks are cancelled."""
        await self._listener.stop()

    def send(self, node_id: int, request: PeerRequest, on_reply: OnReply) -> None:
        """Send a request to a node, and call `on_reply` with the result. A request to this node skips the network."""
        if node_id == self.node_id:
            self.local.on_request(request, 0, on_reply, node_id)
        elif node_id not in self._diallers:  # The peer or this node has left the cluster.
            asyncio.get_running_loop().call_soon(on_reply, node_id, NOT_SENT)
        else:
            self._diallers[node_id].send(request, on_reply)

    def is_alive(self, node_id: int) -> bool:
        """Return True if the node appears to be reachable. The result is cached because requests need it often."""
        return node_id in self._alive

    def is_quiet(self, node_id: int) -> bool:
        return self.detector.is_quiet(node_id, self._clock.monotonic_s())

    def disconnect(self, node_id: int, reason: str) -> None:
        if node_id in self._diallers:
            self._diallers[node_id].disconnect(reason)

    def refresh_liveness(self) -> None:
        """Recompute the cached set of reachable nodes. This must run more than once per heartbeat interval."""
        now_s = self._clock.monotonic_s()
        connected = filter(self.is_connected, self._diallers)
        self._alive = {self.node_id, *(node_id for node_id in connected if self.detector.is_alive(node_id, now_s))}

    def is_connected(self, node_id: int) -> bool:
        """Return True if there is an open connection to the node, even if the node has stopped replying."""
        return node_id == self.node_id or (node_id in self._diallers and self._diallers[node_id].is_up)

    def has_connected_both_ways(self, node_id: int) -> bool:
        """Return True if this node has connected to the peer since it started, and the peer to this node."""
        dialler = self._diallers.get(node_id)
        return dialler is not None and dialler.has_connected and node_id in self._have_dialled_in

    def _dialler_of(self, name: str) -> PeerDialler | None:
        return next((dialler for dialler in self._diallers.values() if dialler.peer.name == name), None)

    def _process_in_use(self, name: str) -> NodeIdentity | None:
        dialler = self._dialler_of(name)
        return dialler.process if dialler is not None and self.is_alive(dialler.peer.node_id) else None

    def _on_heard(self, node_id: int, ends_suspicion: bool) -> bool:
        is_alive = ends_suspicion or node_id in self._alive
        if is_alive:
            self.detector.record_activity(node_id, self._clock.monotonic_s())
        if ends_suspicion:
            self.refresh_liveness()
        return is_alive

    def _on_down(self, node_id: int) -> None:
        self.detector.forget(node_id)
        self._alive.discard(node_id)

    def rejections(self) -> dict[str, list[str]]:
        """Return the names of the peers that rejected this node's last handshake, grouped by their reason."""
        by_reason: dict[str, list[str]] = {}
        for dialler in self._diallers.values():
            if dialler.rejection:
                by_reason.setdefault(dialler.rejection, []).append(dialler.peer.name)
        return by_reason

    def too_old_peers(self) -> list[str]:
        """Return the names of the peers that this node refuses, because they are older than the previous release."""
        return [dialler.peer.name for dialler in self._diallers.values() if dialler.too_old is not None]

    def _on_authenticated(self, identity: NodeIdentity, proof: Proof, source: str, on_decision: OnDecision) -> None:
        """Decide whether to accept an incoming peer that has proved the cluster secret.

        If the peer has a newer epoch, fetch its topology first, because the peer may be a member that this node does
        not know yet.
        """
        is_ahead = proof.epoch > max(self.local.topology().epoch, 1)
        if proof.peer is not None and is_ahead and self._is_trusted_for_topology(identity):
            fetching = self._fetch_topology_then_decide(identity, proof.peer, source, on_decision)
            self._tasks.spawn(fetching, f"fetch the topology from {identity.name}")
        else:
            self._decide(identity, source, on_decision)

    def _is_trusted_for_topology(self, identity: NodeIdentity) -> bool:
        """Return True if this node may take a newer topology from the caller.

        A CA may also issue certificates to parties that are not nodes. So a node that accepts callers without a
        cluster secret trusts only known members. The exception is a node that knows no other member, and so has no
        other source for the topology.
        """
        members = self.local.topology().by_name
        return self.local.tls is None or all(self.local.secrets) or identity.name in members or len(members) == 1

    async def _fetch_topology_then_decide(
        self, identity: NodeIdentity, peer: tuple[str, int], source: str, on_decision: OnDecision
    ) -> None:
        result = await fetch_topology(*peer, self.local.identity(), self.local.secrets, tls=self.local.tls)
        if isinstance(result, Topology):
            self.local.on_topology(result)
        self._decide(identity, source, on_decision)

    def _decide(self, identity: NodeIdentity, source: str, on_decision: OnDecision) -> None:
        dialler = self._dialler_of(identity.name)
        if dialler is None:
            on_decision(f"Unknown node: {identity.name} is not a member of this cluster")
        elif identity.is_same_process(dialler.too_old):
            on_decision(RELEASE_TOO_OLD)
        elif identity.is_same_process(self.identities.get(dialler.peer.node_id)):
            on_decision(self._admit(dialler, identity))
        else:
            verifying = self._verify_identity(dialler, identity, source, on_decision)
            self._tasks.spawn(verifying, f"verify the identity of {identity.name}")

    async def _verify_identity(
        self, dialler: PeerDialler, identity: NodeIdentity, source: str, on_decision: OnDecision
    ) -> None:
        peer = dialler.peer
        found = await dialler.identify_peer()
        if (
            isinstance(found, str)
            and not is_ip_address(peer.peer_host)
            and await self._is_at(source, dialler, identity)
        ):
            reason = self._admit(dialler, identity)
            if reason is None:
                dialler.learn_address(LearnedAddress(source, identity))
        else:
            reason = check_caller_identity(peer.name, peer.peer, identity, found) or self._admit(dialler, identity)
        on_decision(reason)

    async def _is_at(self, source: str, dialler: PeerDialler, identity: NodeIdentity) -> bool:
        """Return True if the other members vouch for a caller, and it answers at the address that it connects from."""
        questions = [
            fetch_process_in_use(other.host, other.peer.peer_port, process, identity.name, self.local)
            for other in self._diallers.values()
            if other is not dialler and (process := self._process_in_use(other.peer.name))
        ]
        in_use = await asyncio.gather(*questions)
        if not is_vouched_for(identity, in_use) or not identity.is_same_process(await dialler.identify_peer(source)):
            return False
        return is_vouched_for(identity, [*in_use, self._process_in_use(identity.name)])

    def _admit(self, dialler: PeerDialler, identity: NodeIdentity) -> str | None:
        reason = self._on_up(dialler.peer.node_id, identity)
        if reason is None:
            self._have_dialled_in.add(dialler.peer.node_id)
            dialler.reconnect_to(identity)
            self._listener.close_superseded(identity)
        return reason

    def _on_up(self, node_id: int, identity: NodeIdentity) -> str | None:
        # After a membership change the peer may be in a new zone, which its topology will confirm.
        has_changed_membership = identity.protocol == CHANGED_MEMBERSHIP_VERSION
        reason = None if has_changed_membership else self.local.check_peer(identity.name, identity.zone)
        if reason is not None:
            return reason
        if node_id in self._diallers and not identity.is_same_process(self.identities.get(node_id, identity)):
            self._diallers[node_id].forget_address()
        self.identities[node_id] = identity
        self.local.on_identity(node_id, identity)
        return None
