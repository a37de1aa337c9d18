"""The dialling side of the connections between nodes, on which a node sends requests and receives their replies.

Replies arrive in any order and are matched to requests by number. No request waits for a connection. A request that
could not be sent gets NoReply(sent=False) and was certainly not applied. A request whose connection broke gets
NoReply(sent=True), and its outcome is unknown.
"""

import asyncio
from collections.abc import Callable
from typing import NamedTuple

import structlog

from kvstore.cluster.link.dialler_handshake import DiallingConnection
from kvstore.cluster.link.frames import (
    EncodedItems,
    PeerProtocolError,
    ReplyFrame,
    RequestFrame,
    SendBuffer,
    decode_replies,
    encode,
    needs_latest_protocol,
)
from kvstore.cluster.link.handshake import (
    HANDSHAKE_TIMED_OUT,
    HANDSHAKE_TIMEOUT_S,
    NONCE_BYTES,
    HandshakeRejected,
    Hello,
    NodeIdentity,
    Welcome,
)
from kvstore.cluster.link.local_node import LocalNode
from kvstore.cluster.link.resolver import resolve
from kvstore.cluster.link.span_recorder import RecordedWait
from kvstore.cluster.link.tls import TlsConnectionError, TlsLayer, connect
from kvstore.cluster.membership.founding import ClusterClaim
from kvstore.cluster.membership.topology import Member, Topology, encode_topology
from kvstore.cluster.protocol.messages.heartbeats import HeartbeatReply
from kvstore.cluster.protocol.messages.replication import (
    STREAMED_REPLIES,
    Accepted,
    AcceptedMany,
    ForwardManyReply,
    NoReply,
    PeerRequest,
    PeerResult,
    WrongEpoch,
    has_more,
)
from kvstore.cluster.protocol.versions import LATEST_PROTOCOL
from kvstore.cluster.runtime.backoff import BackoffSchedule
from kvstore.cluster.runtime.tasks import call_safely

IN_FLIGHT_MAX = 20_000
"""The most requests that may await a reply from one peer. Further requests are not sent, as they would only queue."""
SILENCE_S_MAX = 10.0
"""An outgoing connection is closed after this long without data. A live peer answers several heartbeats a second."""
STALLED_AFTER_S = 2.0
"""After this long without data, a node tries a new connection. TCP doubles its pause after each lost packet, so the old
one can stay silent for seconds after the network has returned.
"""
RETRY_S_MIN = 0.05
"""The first delay before reconnecting to a peer. The delay doubles after each attempt, and has jitter."""
RETRY_S_MAX = 1.0
"""The longest delay before reconnecting to a peer, so that a peer that has come back is found quickly."""
REJECTED_RETRY_S_MAX = 10.0
"""The longest delay before reconnecting to a peer that has rejected this node.

A node that was started on a copy of another node's data directory may be rejected for weeks, so the delay is long. A
real member is not held up, because it reconnects at once when the peer connects to it.
"""
FOUNDER_RETRY_S_MAX = 0.1
"""The longest delay before reconnecting to the cluster's first node (node id 0) once the membership has changed.

That node may have founded the cluster alone. If it restarts with an empty data directory and its old settings, it
recovers by itself only if a member contacts it before it serves. On loopback, it waits a few such delays.
"""
IDENTIFY_TIMEOUT_S = HANDSHAKE_TIMEOUT_S / 2
"""The timeout for finding out which process listens at a peer's address. The check runs inside another handshake."""

OnReply = Callable[[int, PeerResult], None]
"""A callback that receives a peer's node id and its reply to a request, or NoReply. See Transport for the guarantees.
"""
NOT_SENT = NoReply(sent=False)
REPLY_LOST = NoReply(sent=True)
_REPLACED = "Connection replaced by a new one"
_STOPPING = "This node is shutting down"
log = structlog.get_logger()


def shows_that_requests_arrive(replies: ReplyFrame) -> bool:
    """Return True if the frame has a kind of reply that a peer sends promptly.

    The reply to a forwarded write or a lock request can leave a peer seconds after requests have stopped reaching it.
    """
    return any(isinstance(reply, HeartbeatReply | WrongEpoch | Accepted | AcceptedMany) for _, reply in replies.items)


class LearnedAddress(NamedTuple):
    """The IP address of a peer's process, to which the peer's host name does not resolve yet."""

    host: str
    process: NodeIdentity
    """The only process that is accepted at this address."""


class PeerDialler:
    """Keeps one outgoing connection to a peer open, and sends requests over it."""

    def __init__(
        self,
        peer: Member,
        local: LocalNode,
        *,
        on_heard: Callable[[int, bool], bool],
        on_up: Callable[[int, NodeIdentity], str | None],
        on_down: Callable[[int], None],
    ) -> None:
        self.peer = peer
        self._local = local
        self._on_heard = on_heard
        """Is called when data arrives, and returns True if the peer counts as alive.

        Its arguments are the peer's node id, and whether the data may mark a suspected peer as alive again.
        """
        self._on_up = on_up
        """Is called at the end of the handshake, and returns the reason to reject the peer, or None."""
        self._on_down = on_down
        """Is called when an established connection has ended."""
        self._connection: _OutgoingConnection | None = None
        self._wake = asyncio.Event()
        self._logged_reason = ""
        self.rejection = ""
        """The reason that the peer gave when it last rejected this node. Empty after a successful handshake."""
        self.too_old: NodeIdentity | None = None
        """The process that last answered at the peer's address, if it is older than the previous release."""
        self.has_connected = False
        self._learned: LearnedAddress | None = None
        self._dials_host_name = False
        """True if the next attempt ignores the learned address. The two take turns while neither works."""

    @property
    def process(self) -> NodeIdentity | None:
        """Return the identity of the process that the connection leads to, or None if there is no connection."""
        return self._connection.identity if self._connection is not None and self._connection.is_ready else None

    @property
    def host(self) -> str:
        """Return the host name or the learned IP address at which this node looks for the peer."""
        return self.peer.peer_host if self._learned is None or self._dials_host_name else self._learned.host

    def learn_address(self, learned: LearnedAddress) -> None:
        """Dial this address besides the peer's host name, until another process runs as the peer."""
        self._learned, self._dials_host_name = learned, False
        log.info("the peer's host name does not lead to it yet", peer=self.peer.name, address=learned.host)

    def forget_address(self) -> None:
        self._learned = None

    @property
    def is_up(self) -> bool:
        """Return True if the connection to the peer is ready to carry requests."""
        return self._connection is not None and self._connection.is_ready

    def send(self, request: PeerRequest, on_reply: OnReply) -> None:
        """Send a request to the peer.

        `on_reply` is never called before this method returns. It is called exactly once, unless the reply says that
        more replies follow.
        """
        connection = self._connection
        if connection is None or not connection.enqueue(request, on_reply):
            asyncio.get_running_loop().call_soon(on_reply, self.peer.node_id, NOT_SENT)

    def flush(self) -> None:
        """Send the queued requests now, so that they carry the topology epoch under which they were queued."""
        if self._connection is not None:
            self._connection.send_buffer.flush()

    def dial_now(self) -> None:
        """Skip the rest of the delay before the next attempt to connect."""
        self._wake.set()

    def disconnect(self, reason: str) -> None:
        if self._connection is not None:
            self._connection.fail(reason)

    def reconnect_to(self, identity: NodeIdentity) -> None:
        """Connect to the process that now runs at the peer's address, and drop a connection to any earlier process."""
        if self._connection is not None and not identity.is_same_process(self._connection.identity):
            self._connection.fail("Peer restarted: a new process has replaced the one that this connection led to")
        self.dial_now()

    async def identify_peer(self, host: str = "") -> NodeIdentity | str:
        """Return the identity of the process at the peer's address, or an error message. Uses a separate connection.

        `host` replaces the host in that address.
        """
        connection = _OutgoingConnection(self, only_identifies=True)
        reason = await self._handshake_at(host or self.peer.peer_host, connection, IDENTIFY_TIMEOUT_S)
        connection.fail("The identity check has finished")
        return connection.identity if reason is None and connection.identity is not None else reason or ""

    async def run(self) -> None:
        """Connect to the peer, and reconnect with exponential back-off, until cancelled."""
        delay_s = RETRY_S_MIN
        while True:
            start_s = self._local.clock.monotonic_s()
            reason = await self._connect_once()
            if self._local.clock.monotonic_s() - start_s > RETRY_S_MAX:
                delay_s = RETRY_S_MIN
            # The errors of the host name and of a learned address would alternate forever, so log only the former.
            if reason != self._logged_reason and not (self._logged_reason and self._dials_host_name):
                self._logged_reason = reason
                log.warning("no connection to peer", peer=self.peer.name, reason=reason)
            self._wake.clear()
            try:
                async with asyncio.timeout(self._backoff.with_jitter(delay_s, self._local.random.uniform)):
                    await self._wake.wait()
            except TimeoutError:
                delay_s = self._backoff.next_delay_s(delay_s)

    @property
    def _backoff(self) -> BackoffSchedule:
        max_s = FOUNDER_RETRY_S_MAX if self.peer.node_id == 0 and self._local.topology().is_changed else RETRY_S_MAX
        return BackoffSchedule(RETRY_S_MIN, REJECTED_RETRY_S_MAX if self.rejection else max_s, jitter=(0.5, 1.5))

    async def _connect_once(self) -> str:
        """Connect to the peer, use the connection until it ends, and return the reason why it ended."""
        connection = _OutgoingConnection(self)
        reason = await self._handshake(connection, HANDSHAKE_TIMEOUT_S)
        if reason is not None:
            return reason
        self._connection = connection
        self.has_connected = True
        self._on_heard(self.peer.node_id, True)
        self._logged_reason = ""
        log.info("connected to peer", peer=self.peer.name)
        try:
            while (reason := await self._poll_for_close(connection)) is None:
                if isinstance(connection.transport, TlsLayer) and connection.transport.is_outdated:
                    connection = await self._renew_connection(connection)
                elif self._local.clock.monotonic_s() - connection.heard_s > STALLED_AFTER_S:
                    connection = await self._replace_stalled(connection)
                self._connection = connection
            return reason
        except asyncio.CancelledError:
            connection.fail(_STOPPING)
            raise
        finally:
            self._connection = None
            self._on_down(self.peer.node_id)

    async def _handshake(self, connection: _OutgoingConnection, timeout_s: float) -> str | None:
        """Open the connection and run the handshake. Return an error message, or None on success."""
        learned = None if self._dials_host_name else self._learned
        connection.is_to_learned_address = learned is not None
        reason = await self._handshake_at(self.host, connection, timeout_s)
        if reason is not None:
            self._dials_host_name = learned is not None and learned is self._learned
        return reason

    async def _handshake_at(self, host: str, connection: _OutgoingConnection, timeout_s: float) -> str | None:
        peer = self.peer
        try:
            addresses = await resolve(host)  # A slow lookup must not use up the handshake's timeout.
            async with asyncio.timeout(timeout_s):
                await connect(connection, addresses, peer.peer_port, self._local.tls)
                await connection.ready
        except TimeoutError:
            connection.fail(HANDSHAKE_TIMED_OUT)
            return HANDSHAKE_TIMED_OUT
        except (PeerProtocolError, TlsConnectionError) as error:
            return str(error)
        except (OSError, ValueError) as error:  # An invalid host name raises ValueError.
            cause = getattr(error, "strerror", None) or str(error)
            return f"Cannot connect to {host}:{peer.peer_port}: {cause}. Check that the node is running there"
        except asyncio.CancelledError:
            connection.fail(_STOPPING)
            raise
        return None

    async def _poll_for_close(self, connection: _OutgoingConnection) -> str | None:
        """Wait briefly for the connection to end, and close it if the peer has been silent for too long.

        Return the reason why the connection ended, or None if it is still open.
        """
        stalls_in_s = connection.heard_s + STALLED_AFTER_S - self._local.clock.monotonic_s()
        await asyncio.wait([connection.ended], timeout=min(max(stalls_in_s, 2 * RETRY_S_MIN), SILENCE_S_MAX / 10))
        if self._local.clock.monotonic_s() - connection.heard_s > SILENCE_S_MAX:
            connection.fail(f"Timeout: nothing was received from the peer for {SILENCE_S_MAX:.0f} s")
        return connection.ended.result() if connection.ended.done() else None

    async def _replace_stalled(self, old: _OutgoingConnection) -> _OutgoingConnection:
        """Return a new connection if the peer replies on it while `old` stays silent, and otherwise `old`."""
        heard_s = old.heard_s
        new = _OutgoingConnection(self)
        remaining_s = heard_s + SILENCE_S_MAX - self._local.clock.monotonic_s()
        if await self._handshake(new, min(HANDSHAKE_TIMEOUT_S, remaining_s)) is not None:
            return old
        kept, closed = (old, new) if old.is_ready and old.heard_s > heard_s else (new, old)
        closed.fail(_REPLACED)
        return kept

    async def _renew_connection(self, old: _OutgoingConnection) -> _OutgoingConnection:
        """Return a new connection that uses the current TLS certificates, or `old` if the handshake fails.

        The old connection stays open for the replies that are still outstanding.
        """
        new = _OutgoingConnection(self)
        if await self._handshake(new, HANDSHAKE_TIMEOUT_S) is not None:
            return old
        old.retire()
        log.info("reconnected to peer because TLS certificates have changed", peer=self.peer.name)
        return new


class _OutgoingConnection(DiallingConnection):
    """One TCP connection to a peer. It runs the handshake, sends requests and matches the replies to them."""

    def __init__(self, dialler: PeerDialler, *, only_identifies: bool = False) -> None:
        """Create a connection. With `only_identifies`, the handshake stops once the peer has proved its identity."""
        super().__init__(dialler._local.secrets)
        loop = asyncio.get_running_loop()
        self._dialler = dialler
        self._node_id = dialler.peer.node_id
        self._local = dialler._local
        self._only_identifies = only_identifies
        self.is_to_learned_address = False
        self._last_number = 0
        self._is_suspected = False
        self._in_flight: dict[int, tuple[OnReply, RecordedWait | None]] = {}
        self.send_buffer = SendBuffer(self._local.ticks, self._send)
        self._sent_topology: Topology | None = None
        self.is_ready = False
        self._is_retired = False
        self._is_previous_release = False
        self.heard_s = self._local.clock.monotonic_s()
        """The monotonic time at which data last arrived from the peer."""
        self.ready: asyncio.Future[None] = loop.create_future()
        self.ended: asyncio.Future[str] = loop.create_future()

    def make_hello(self) -> Hello:
        nonce = self._local.random.randbytes(NONCE_BYTES)
        return Hello(self._local.identity(), self._dialler.peer.name, nonce)

    def on_authenticated(self, welcome: Welcome) -> None:
        if not welcome.identity.is_same_process(self._dialler.too_old):
            self._dialler.too_old = None
        if self._only_identifies:
            self.ready.set_result(None)
            return
        topology = self._local.topology()
        own = topology.by_name.get(self._hello.identity.name)
        address = None if own is None else (own.peer_host, own.peer_port)
        self.send_proof(welcome, topology.epoch, address, self._local.claim())

    def on_rejected(self, rejection: HandshakeRejected) -> None:
        self._dialler.rejection = rejection.reason
        if self.identity is not None:
            self._local.receive_topology(rejection.topology)
        raise PeerProtocolError(f"Rejected by the peer: {rejection.reason}")

    def on_too_old(self) -> None:
        self._dialler.too_old = self.claimed_identity
        super().on_too_old()

    def on_ready(self, identity: NodeIdentity, claim: ClusterClaim, protocol: int) -> None:
        dialler = self._dialler
        learned = dialler._learned
        if self.is_to_learned_address and not (learned and identity.is_same_process(learned.process)):
            raise PeerProtocolError("Wrong process: the peer no longer runs at the address that it connected from")
        reason = self._local.on_claim(identity.name, claim)
        reason = reason or dialler._on_up(dialler.peer.node_id, identity)
        if reason is not None:
            raise PeerProtocolError(reason)
        self._is_previous_release = protocol < LATEST_PROTOCOL
        self._local.on_protocol(self._node_id, protocol)
        dialler.rejection = ""
        self.is_ready = True
        self.ready.set_result(None)
        self._end_suspicion()

    def _end_suspicion(self) -> None:
        self._is_suspected = False
        self._dialler._on_heard(self._node_id, True)

    def data_received(self, data: bytes) -> None:
        if self.is_ready:
            self.heard_s = self._local.clock.monotonic_s()
            self._is_suspected = not self._dialler._on_heard(self._node_id, False)
        super().data_received(data)
        if self._is_suspected and self._buffer:  # On a slow network, the rest of a frame may take a while.
            self._end_suspicion()

    def frame_received(self, frame: bytes | bytearray) -> None:
        if not self.is_ready:
            self.handle_handshake(frame)
            return
        node_id = self._node_id
        replies = decode_replies(frame)
        self._local.on_replies(node_id, replies.boot, replies.commit_sequence)
        if self._is_suspected and shows_that_requests_arrive(replies):
            self._end_suspicion()
        for number, reply in replies.items:
            if type(reply) is WrongEpoch:
                self._local.receive_topology(reply.topology)
            if number not in self._in_flight:
                continue
            on_reply, wait = self._in_flight[number]
            if not (type(reply) in STREAMED_REPLIES and has_more(reply)):
                del self._in_flight[number]
                if wait is not None:
                    self._local.recorder.end(wait, self.heard_s, replies.sent_s)
            elif wait is not None and type(reply) is ForwardManyReply:
                self._local.recorder.end_part(wait, dict(reply.outcomes), self.heard_s, replies.sent_s)
            call_safely(on_reply, node_id, reply)
        if self._is_retired and not self._in_flight:
            self.fail(_REPLACED)

    def retire(self) -> None:
        """Close this connection once all outstanding replies have arrived, or after SILENCE_S_MAX at the latest."""
        self._is_retired = True
        self.send_buffer.flush()
        asyncio.get_running_loop().call_later(SILENCE_S_MAX if self._in_flight else 0, self.fail, _REPLACED)

    def enqueue(self, request: PeerRequest, on_reply: OnReply) -> bool:
        """Queue a request for the next frame. Return False if the connection or the peer cannot take it."""
        if not self.is_ready or not self.is_writable or len(self._in_flight) >= IN_FLIGHT_MAX:
            return False
        if self._is_previous_release and needs_latest_protocol(request):
            return False
        self._last_number = number = self._last_number + 1
        local = self._local
        wait = local.recorder.begin_request(request, self._node_id, number, local.clock.monotonic_s())
        self._in_flight[number] = on_reply, wait
        self.send_buffer.put(number, request)
        return True

    def _send(self, items: EncodedItems) -> None:
        sent_ms = int(self._local.clock.monotonic_s() * 1000)
        topology = self._local.topology()
        update = encode_topology(topology) if topology is not self._sent_topology and topology.is_changed else b""
        self._sent_topology = topology
        self.send_frame(encode(RequestFrame(topology.epoch, topology.fingerprint, sent_ms, items, update)))

    def fail(self, reason: str) -> None:
        if not self.ready.done():
            self.ready.set_exception(PeerProtocolError(reason))
            self.ready.exception()  # Retrieve the exception, or asyncio logs it if the future is never awaited.
        if not self.ended.done():
            self.ended.set_result(reason)
        if self.transport is not None:
            self.transport.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        self.is_ready = False
        self.fail(f"Connection closed{f': {exc}' if exc else ''}")
        unanswered, self._in_flight = self._in_flight, {}
        loop = asyncio.get_running_loop()
        for on_reply, wait in unanswered.values():
            if wait is not None:
                self._local.recorder.end(wait, self._local.clock.monotonic_s())
            loop.call_soon(on_reply, self._node_id, REPLY_LOST)
