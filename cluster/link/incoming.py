"""The listening side of the connections between nodes, on which a node receives requests and sends replies.

Each reply carries the number of its request. A connection that violates the protocol is closed and the reason is
logged. The node itself is not affected.
"""

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from math import inf

import structlog
from msgspec import structs

from kvstore.cluster.link.frames import (
    FRAME_BYTES_MAX,
    EncodedItems,
    FramedConnection,
    PeerProtocolError,
    ReplyFrame,
    RequestFrame,
    SendBuffer,
    add_length_prefix,
    decode_requests,
    encode,
)
from kvstore.cluster.link.handshake import (
    ANY_NODE,
    DIALLER_ROLE,
    HANDSHAKE_TIMED_OUT,
    HANDSHAKE_TIMEOUT_S,
    HTTP_METHODS,
    LISTENER_ROLE,
    NONCE_BYTES,
    OUT_OF_ORDER,
    RELEASE_TOO_OLD,
    TLS_ONLY,
    TLS_UNEXPECTED,
    WRONG_SECRET,
    HandshakeReady,
    HandshakeRejected,
    Hello,
    NodeIdentity,
    Proof,
    Welcome,
    check_compatible,
    compute_proof,
    decode_handshake,
    encode_handshake,
    find_proven_secret,
    peer_port_response,
)
from kvstore.cluster.link.local_node import LocalNode
from kvstore.cluster.link.tls import TLS_FIRST_BYTES, TlsServerLayer
from kvstore.cluster.membership.topology import Member, encode_topology
from kvstore.cluster.protocol.messages.heartbeats import Heartbeat
from kvstore.cluster.protocol.versions import LATEST_PROTOCOL, PREVIOUS_PROTOCOL

UNAUTHENTICATED_MAX = 128
"""The most connections that may be in the handshake at once.

Beyond this limit the oldest one is closed. It is unlikely to be a real peer's, whose handshake takes milliseconds.
"""
HALF_OPEN_S_MAX = 30.0
"""An incoming peer connection counts as dead after this much silence. A live peer sends several heartbeats a second."""
LOG_LINES_MAX = 1_000
"""The largest burst of log lines about closed peer connections that is written in full."""
LOG_LINES_PER_S = 2
"""The sustained rate of log lines about closed peer connections. It keeps a flood from filling the disk."""
UNREAD_BYTES_MAX = 256 * 1024 * 1024
"""A peer is disconnected if it leaves more than this many bytes of replies unread, which bounds the memory for it."""
SLOWEST_CLOCK_RATE = 0.999
"""The lowest assumed speed of a peer's clock relative to this node's. Quartz clocks drift twenty times less."""

OnDecision = Callable[[str | None], None]
"""Finishes the handshake of an incoming connection. Takes the reason to reject the peer, or None to accept it."""
OnAuthenticated = Callable[[NodeIdentity, Proof, str, OnDecision], None]
"""Takes a caller's identity, its proof, the IP address that it connects from, and the callback for the decision."""
log = structlog.get_logger()


class PeerListener:
    """Listens on the peer port and accepts connections from other nodes."""

    def __init__(self, local: LocalNode, on_authenticated: OnAuthenticated) -> None:
        """Create the listener for the peer port.

        `on_authenticated` is called for each peer that has proved the cluster secret. It accepts or rejects the peer,
        either at once or later.
        """
        self._local = local
        self._on_authenticated = on_authenticated
        self._connections: set[_IncomingConnection] = set()
        self._unauthenticated: dict[_IncomingConnection, None] = {}
        self._log_budget = float(LOG_LINES_MAX)
        self._logged_s = 0.0
        self._suppressed_lines = 0
        self._server: asyncio.Server | None = None

    async def start(self, host: str | Sequence[str], port: int) -> None:
        """Start listening. Raises OSError if the address cannot be bound."""
        self._server = await asyncio.get_running_loop().create_server(self._accept, host, port)

    def _accept(self) -> asyncio.Protocol:
        tls = self._local.tls
        connection = _IncomingConnection(self)
        return connection if tls is None else TlsServerLayer(tls, connection, self._reject_plaintext)

    def _reject_plaintext(self, data: bytes) -> bytes:
        """Return the error response for a caller that sent this plaintext to a port that requires TLS."""
        if data.startswith(HTTP_METHODS):
            return peer_port_response(self._local.identity(), self._local.http_scheme)
        return add_length_prefix(encode_handshake(HandshakeRejected(TLS_ONLY)))

    async def stop(self) -> None:
        if self._server is not None:
            self._server.close()
        for connection in list(self._connections):
            connection.close()

    def close_superseded(self, identity: NodeIdentity) -> None:
        """Close the incoming connections that use the node name of `identity` but come from a different process."""
        for connection in list(self._connections):
            if connection.is_superseded_by(identity):
                connection.fail("Superseded: another process now runs as this peer")

    def _evict_oldest_unauthenticated(self) -> None:
        """Close the oldest unauthenticated connection if there are too many. An accepted peer is never evicted."""
        if len(self._unauthenticated) >= UNAUTHENTICATED_MAX:
            next(iter(self._unauthenticated)).fail("Too many unauthenticated connections, and this was the oldest")

    def log_closed(self, peer: str, address: object, reason: str) -> None:
        """Log that a connection was closed. The lines are rate-limited, and each says how many were suppressed."""
        now_s = self._local.clock.monotonic_s()
        self._log_budget = min(LOG_LINES_MAX, self._log_budget + (now_s - self._logged_s) * LOG_LINES_PER_S)
        self._logged_s = now_s
        if self._log_budget < 1:
            self._suppressed_lines += 1
            return
        self._log_budget -= 1
        log.warning(
            "closed a peer connection", peer=peer, address=str(address), reason=reason, more=self._suppressed_lines
        )
        self._suppressed_lines = 0


class _IncomingConnection(FramedConnection):
    """One accepted connection on the peer port. The caller is not trusted until the handshake has finished."""

    def __init__(self, listener: PeerListener) -> None:
        super().__init__()
        self._listener = listener
        self._local = listener._local
        self._hello: Hello | None = None
        self._own_identity: NodeIdentity | None = None
        self._peer_identity: NodeIdentity | None = None
        """The identity of the caller, or None until the handshake has finished."""
        self._is_protocol_checked = False
        self._nonce = b""
        self._peer = "?"
        self._heard_s = 0.0
        self._fastest_ms = inf
        """The smallest difference seen between a frame's arrival time and its send time."""
        self._send_buffer = SendBuffer(self._local.ticks, self._send)
        self._deadline: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._listener._evict_oldest_unauthenticated()
        self._listener._connections.add(self)
        self._listener._unauthenticated[self] = None
        self._deadline = asyncio.get_running_loop().call_later(HANDSHAKE_TIMEOUT_S, self.fail, HANDSHAKE_TIMED_OUT)

    def data_received(self, data: bytes) -> None:
        if self._hello is None and data.startswith(HTTP_METHODS) and self.transport is not None:
            address = self.transport.get_extra_info("peername")
            self._listener.log_closed(self._peer, address, "Wrong port: an HTTP request was sent to the peer port")
            self.transport.write(peer_port_response(self._local.identity(), self._local.http_scheme))
            self.close()
        elif self._hello is None and not self._buffer and data.startswith(TLS_FIRST_BYTES):
            self.fail(TLS_UNEXPECTED)
        else:
            super().data_received(data)

    def frame_received(self, frame: bytes | bytearray) -> None:
        if self._peer_identity is None:
            self._handle_handshake(frame)
            return
        requests = decode_requests(frame)
        if not self._is_protocol_checked:
            self._check_protocol(requests)
        self._heard_s = self._local.clock.monotonic_s()
        if requests.items:
            self._local.recorder.frames.append((self._peer, requests.items[0][0], self._heard_s))
        self._local.dispatch(requests, self._peer, self._age_ms(requests.sent_ms), self._send_buffer.put)

    def _check_protocol(self, requests: RequestFrame) -> None:
        """Refuse a caller whose first heartbeat shows that it is too old. Without a reply, it cannot become ready."""
        for _, request in requests.items:
            if type(request) is Heartbeat:
                if request.protocol < PREVIOUS_PROTOCOL:
                    raise PeerProtocolError(RELEASE_TOO_OLD)
                self._is_protocol_checked = True

    def _age_ms(self, sent_ms: int) -> int:
        """Return how much longer this frame was in transit than the fastest frame on this connection.

        The monotonic clocks of two nodes have an unknown but steady offset. The smallest difference between arrival
        time and send time is that offset plus a short transit time. The estimate is allowed to rise slowly, because no
        two clocks run at exactly the same speed.
        """
        difference_ms = self._heard_s * 1000 * SLOWEST_CLOCK_RATE - sent_ms
        if difference_ms <= self._fastest_ms:
            self._fastest_ms = difference_ms
            return 0
        return int(difference_ms - self._fastest_ms)

    def _handle_handshake(self, frame: bytes | bytearray) -> None:
        message = decode_handshake(frame)
        if isinstance(message, Hello) and self._hello is None:
            self._handle_hello(message)
        elif isinstance(message, Proof) and self._hello is not None and self._own_identity is not None:
            self._handle_proof(message, self._hello, self._own_identity)
        elif isinstance(message, HandshakeRejected) and self._hello is not None:
            raise PeerProtocolError(f"Rejected by the peer: {message.reason!r:.500}")
        else:
            raise PeerProtocolError(OUT_OF_ORDER)

    def _handle_hello(self, hello: Hello) -> None:
        """Check that the caller has dialled the right node of the right cluster, and reply with Welcome."""
        local = self._local
        self._peer = hello.identity.name
        self.check_certificate(self._peer)
        own = local.identity()
        reason = check_compatible(own, hello.identity)
        topology = local.topology()
        if reason is not None and not topology.epoch and len(topology.members) == 1:
            reason = f"Not a member yet: {own.name} was started with --join and has not learned of its admission"
        if reason is None and hello.dialled != own.name:
            reason = f"Wrong node: {hello.dialled} was dialled, but {own.name} answered"
        if reason is not None and hello.dialled != ANY_NODE:
            raise PeerProtocolError(reason)
        self._hello = hello
        self._own_identity = own
        self._nonce = local.random.randbytes(NONCE_BYTES)
        proof, *second = (compute_proof(secret, LISTENER_ROLE, hello, own, self._nonce) for secret in local.secrets)
        self.send_frame(encode_handshake(Welcome(own, self._nonce, proof, b"".join(second))))

    def _handle_proof(self, proof: Proof, hello: Hello, own: NodeIdentity) -> None:
        """Verify that the caller knows the cluster secret.

        Then send the topology if that is all the caller wants. Otherwise, start checking that the caller is a member.
        """
        if find_proven_secret([proof.proof], self._local.secrets, DIALLER_ROLE, hello, own, self._nonce) is None:
            raise PeerProtocolError(WRONG_SECRET)
        self._own_identity = None  # Any further message before the listener's decision is out of order.
        caller = hello.identity
        if hello.dialled != ANY_NODE:
            if proof.claim is None:
                raise PeerProtocolError(RELEASE_TOO_OLD)
            if (reason := self._local.on_claim(caller.name, proof.claim)) is not None:
                raise PeerProtocolError(reason)  # The rejection has no topology, which a second cluster would adopt.
            source = self.transport.get_extra_info("peername") if self.transport else None
            self._listener._on_authenticated(
                caller, proof, source[0] if source else "", partial(self._finish_handshake, caller)
            )
            return
        if proof.sought is None:
            raise PeerProtocolError(RELEASE_TOO_OLD)
        candidate = None if proof.peer is None else Member(caller.name, -1, *proof.peer, caller.zone)
        reply = self._local.on_discovery(caller.cluster_id, candidate)
        if reply is None:
            found = self._local.process_in_use(proof.sought)
            reply = HandshakeRejected("Discovery has finished", encode_topology(self._local.topology()), found=found)
        if proof.claim is not None:
            if proof.asked == own.name:
                self._local.on_claim(caller.name, proof.claim)
            reply = structs.replace(reply, claim=self._local.claim())
        self.send_frame(encode_handshake(reply))
        self.close()

    def _finish_handshake(self, identity: NodeIdentity, reason: str | None) -> None:
        """Accept an authenticated peer, or reject it if there is a `reason`."""
        if self.transport is None or self.transport.is_closing():
            return
        if reason is not None:
            topology = self._local.topology()  # The peer may not know yet that it was removed from the cluster.
            self.fail(reason, encode_topology(topology) if topology.is_changed else b"")
            return
        self._peer_identity = identity
        self._listener._unauthenticated.pop(self, None)
        self._heard_s = self._local.clock.monotonic_s()
        self._check_idle()
        self.frame_bytes_max = FRAME_BYTES_MAX
        self.send_frame(encode_handshake(HandshakeReady(claim=self._local.claim(), protocol=LATEST_PROTOCOL)))

    def is_superseded_by(self, identity: NodeIdentity) -> bool:
        """Return True if this connection comes from a different process with the same node name as `identity`."""
        peer = self._peer_identity
        return peer is not None and peer.name == identity.name and not identity.is_same_process(peer)

    def _check_idle(self) -> None:
        """Close the connection if it has been silent for too long, and otherwise schedule the next check."""
        if self._deadline is not None:
            self._deadline.cancel()
        left_s = self._heard_s + HALF_OPEN_S_MAX - self._local.clock.monotonic_s()
        if left_s > 0:
            self._deadline = asyncio.get_running_loop().call_later(left_s, self._check_idle)
        else:
            self.fail(f"Timeout: nothing was received from the peer for {HALF_OPEN_S_MAX:.0f} s")

    def _send(self, items: EncodedItems) -> None:
        local = self._local
        boot, commit_sequence = local.commit_position()
        self.send_frame(
            encode(ReplyFrame(local.topology().epoch, items, boot, commit_sequence, local.clock.monotonic_s()))
        )
        if self.transport is not None and self.transport.get_write_buffer_size() > UNREAD_BYTES_MAX:
            self.fail("Send buffer full: the peer does not read its replies")
            self.transport.abort()  # close() would keep the unread replies in memory until the peer reads them.

    def fail(self, reason: str, topology: bytes = b"") -> None:
        address = self.transport.get_extra_info("peername") if self.transport else None
        self._listener.log_closed(self._peer, address, reason)
        self._listener._unauthenticated.pop(self, None)
        if self._peer_identity is None:
            self.send_frame(encode_handshake(HandshakeRejected(reason, topology)))
        self.close()

    def close(self) -> None:
        """Close the connection after sending the data that has been written to it."""
        if self.transport is not None:
            self.transport.close()

    def connection_lost(self, exc: Exception | None) -> None:
        self._listener._connections.discard(self)
        self._listener._unauthenticated.pop(self, None)
        if self._deadline is not None:
            self._deadline.cancel()
