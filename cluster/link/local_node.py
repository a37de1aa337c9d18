"""The interface through which the peer link calls the node that it runs in."""

from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random

from kvstore.cluster.link.frames import RequestFrame
from kvstore.cluster.link.handshake import HandshakeRejected, NodeIdentity
from kvstore.cluster.link.span_recorder import WaitRecorder
from kvstore.cluster.link.tls import TlsProvider
from kvstore.cluster.membership.founding import ClusterClaim
from kvstore.cluster.membership.topology import Member, Topology, decode_topology, encode_topology
from kvstore.cluster.protocol.messages.replication import (
    PeerRequest,
    Respond,
    Unhealthy,
    WrongEpoch,
    allows_previous_epoch,
    is_safe_with_bad_clock,
)
from kvstore.cluster.runtime.clock import Clock
from kvstore.cluster.runtime.tasks import call_safely
from kvstore.cluster.runtime.ticks import TickScheduler

OnRequest = Callable[[PeerRequest, int, Respond, int], None]
"""Handles a request from a peer.

The arguments are the request, its age in milliseconds, the callback that sends the reply, and a request number to pass
to that callback.
"""


def serves_epoch(topology: Topology, epoch: int, fingerprint: int, request: PeerRequest) -> bool:
    """Return True if a node with `topology` may serve a request that was sent under this epoch and fingerprint."""
    if epoch == topology.epoch:
        return fingerprint == topology.fingerprint
    return topology.serves(epoch) and allows_previous_epoch(request)


def _reject_discovery(cluster: str, candidate: Member | None) -> HandshakeRejected:
    return HandshakeRejected("Discovery is not supported by this node")


@dataclass(kw_only=True, slots=True)
class LocalNode:
    """The settings and callbacks that all peer connections need from the node that they belong to."""

    identity: Callable[[], NodeIdentity]
    secrets: tuple[bytes, ...]
    """The cluster secret, followed by the second secret if there is one. An empty secret stands for none."""
    tls: TlsProvider | None = None
    http_scheme: str = "http"
    clock: Clock
    random: Random
    topology: Callable[[], Topology]
    check_peer: Callable[[str, str], str | None]
    """Takes the name and zone of an authenticated peer, and returns the reason to reject the peer, or None."""
    on_request: OnRequest
    """Handles requests from peers, and the requests that this node sends to itself."""
    rejection_reason: Callable[[str], str | None]
    """Takes a peer's name, and returns the reason to reject its requests, such as a wrong clock, or None to serve them.

    Requests that are safe even if the peer's clock is wrong are served in either case.
    """
    commit_position: Callable[[], tuple[int, int]]
    """Returns this node's boot id (random for each process start) and its count of disk commits, for every reply frame.
    """
    on_replies: Callable[[int, int, int], None]
    """Is called for each frame of replies from a peer, before the replies are delivered.

    The arguments are the peer's node id, its boot id (random for each process start) and its count of disk commits.
    """
    on_protocol: Callable[[int, int], None] = lambda node_id, protocol: None
    """Receives the node id and the protocol version of a peer, before a new connection carries a request to it."""
    on_identity: Callable[[int, NodeIdentity], None] = lambda node_id, identity: None
    """Receives the node id and the verified identity of a peer after each handshake."""
    on_topology: Callable[[Topology], None] = lambda topology: None
    """Receives a peer's topology, which may be newer than this node's."""
    on_discovery: Callable[[str, Member | None], HandshakeRejected | None] = _reject_discovery
    """Decides whether an authenticated node may fetch the topology: returns None if so, and a rejection if not.

    The arguments are the id or name of the cluster that the caller is looking for, and the caller as a candidate member
    if it asks to be admitted.
    """
    claim: Callable[[], ClusterClaim | None] = lambda: None
    """Returns what this node tells authenticated nodes about its cluster."""
    on_claim: Callable[[str, ClusterClaim], str | None] = lambda name, claim: None
    """Takes the name and claim of an authenticated node, and returns the reason to reject that node, or None."""
    process_in_use: Callable[[str], NodeIdentity | None] = lambda name: None
    """Takes a member's name, and returns the process to which this node has a working connection, or None."""
    recorder: WaitRecorder = field(default_factory=WaitRecorder)
    ticks: TickScheduler = field(default_factory=TickScheduler)

    def receive_topology(self, topology: bytes) -> None:
        """Decode a topology that a peer has sent and pass it to the node. Most frames carry none, which is ignored."""
        if topology:
            call_safely(self.on_topology, decode_topology(topology))

    def dispatch(self, requests: RequestFrame, peer: str, age_ms: int, respond: Respond) -> None:
        """Pass each request in a frame from a peer to this node's request handler.

        If the sender used a cluster topology that this node does not accept, the request is answered with WrongEpoch.
        The first such reply carries this node's topology, so that the sender can catch up.
        """
        self.receive_topology(requests.topology)
        reason = self.rejection_reason(peer)
        has_sent_topology = False
        for number, request in requests.items:
            topology = self.topology()
            if not serves_epoch(topology, requests.epoch, requests.fingerprint, request):
                respond(number, WrongEpoch(topology.epoch, b"" if has_sent_topology else encode_topology(topology)))
                has_sent_topology = True
            elif reason is not None and not is_safe_with_bad_clock(request):
                respond(number, Unhealthy(reason))
            else:
                call_safely(self.on_request, request, age_ms, respond, number)
