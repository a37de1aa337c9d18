"""Both ends of the connections between nodes.

the dialling side     requests go out, answers come back, in whatever order they are ready. A request that was never
                      sent is Lost(sent=False): it surely had no effect. One whose connection broke is
                      Lost(sent=True): nobody knows. No request waits for a connection
the listening side    requests come in, each is handed on, each reply goes back with the number it came with. A
                      connection that says something wrong is closed and the reason logged; the node stays as it was
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from typing import cast

import structlog
from msgspec import Raw

from kvstore.cluster.link.frames import (
    FRAME_BYTES_MAX,
    FramedConnection,
    LocalNode,
    Outbox,
    PeerProtocolError,
    ReplyFrame,
    RequestFrame,
    add_length_prefix,
    decode_replies,
    decode_requests,
    encode,
    estimate_size,
)
from kvstore.cluster.link.handshake import (
    ANY_NODE,
    HANDSHAKE_TIMEOUT_S,
    HTTP_METHODS,
    NONCE_BYTES,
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
    is_valid_proof,
    peer_port_response,
)
from kvstore.cluster.link.resolver import resolve
from kvstore.cluster.link.span_recorder import RecordedWait
from kvstore.cluster.link.tls import TLS_FIRST_BYTES, TlsConnectionError, TlsLayer, TlsServerLayer, connect
from kvstore.cluster.membership.topology import Member, Topology, encode_topology
from kvstore.cluster.protocol.messages import NoReply, PeerReply, PeerRequest, PeerResult, WrongEpoch, has_more
from kvstore.cluster.runtime.tasks import call_safely

IN_FLIGHT_MAX = 20_000
"""Requests of one peer that wait for an answer; more are refused unsent, for they would only wait longer."""
SILENCE_S_MAX = 10.0
"""Heartbeats are answered several times a second: after this long the connection is dead, whatever TCP believes."""
RETRY_S_MIN = 0.05
RETRY_S_MAX = 1.0
"""Time between two attempts to connect, doubled from the one to the other, with jitter."""
REJECTED_RETRY_S_MAX = 10.0
"""The same after a refusal: a copy of a node's folder may be left calling for weeks. Whom it concerns calls back."""
FOUNDER_RETRY_S_MAX = 0.1
"""The same for who may have begun the cluster alone: with a new folder and its old settings it would begin another,
unless it is called within a few times as long."""
IDENTIFY_TIMEOUT_S = HANDSHAKE_TIMEOUT_S / 2
"""For asking who answers at an address: whoever waits for that is in a handshake himself."""
UNAUTHENTICATED_MAX = 128
"""Connections that have not finished the handshake. More, and the oldest goes: a peer needs milliseconds for it."""
HALF_OPEN_S_MAX = 30.0
"""A peer sends heartbeats several times a second: a connection this silent is half open and is closed."""
LOG_LINES_MAX = 1_000
LOG_LINES_PER_S = 2
"""Lines about closed connections: a burst is told whole, a flood does not fill the disk."""
UNREAD_BYTES_MAX = 256 * 1024 * 1024
"""Replies that a peer has asked for and does not read; more, and it is cut off."""
DRIFT_PER_MILLION_MAX = 1_000
"""How much faster one machine's clock may run than another's; quartz does 50."""

OnReply = Callable[[int, PeerResult], None]
"""Called with the peer's slot and what came: see Transport."""
NOT_SENT = NoReply(sent=False)
REPLY_LOST = NoReply(sent=True)
OnDecision = Callable[[str | None], None]
"""To be called with the reason to refuse a peer, or None."""
RENEWED = "another connection has taken its place"
log = structlog.get_logger()


class PeerDialler:
    """Keeps one connection to a peer and sends requests over it."""

    def __init__(
        self,
        peer: Member,
        local: LocalNode,
        *,
        on_heard: Callable[[int], None],
        on_up: Callable[[int, NodeIdentity], str | None],
        on_down: Callable[[int], None],
    ) -> None:
        """on_up is called when the handshake is over, and may refuse the peer with a reason; on_heard is called with
        the slot for each frame that comes.
        """
        self.peer = peer
        self._local = local
        self._on_heard = on_heard
        self._on_up = on_up
        self._on_down = on_down
        self._connection: _OutgoingConnection | None = None
        self._wake = asyncio.Event()
        self._logged_reason = ""
        self.rejection = ""
        """What the peer said when it refused this node last; empty once it has let it in."""

    @property
    def is_up(self) -> bool:
        """Whether requests would leave now."""
        return self._connection is not None and self._connection.is_ready

    def send(self, request: PeerRequest, on_reply: OnReply, encoded: Raw | None = None) -> None:
        """Sends the request; on_answer(slot, answer) follows, never before this returns, and exactly once unless the
        answer says that it has more.

        encoded: the same as bytes, where somebody has them already.
        """
        connection = self._connection
        if connection is None or not connection.take(request, on_reply, encoded):
            asyncio.get_running_loop().call_soon(on_reply, self.peer.node_id, NOT_SENT)

    def flush(self) -> None:
        """Sends what is queued, under the epoch in which it was."""
        if self._connection is not None:
            self._connection.outbox.flush()

    def dial_now(self) -> None:
        """The peer was just heard: don't wait out the pause before the next attempt."""
        self._wake.set()

    def reconnect_to(self, identity: NodeIdentity) -> None:
        """This is who answers there now: a connection to whoever did before leads nowhere any more."""
        if self._connection is not None and not identity.is_same_process(self._connection.identity):
            self._connection.fail("its process has ended, and another one has taken its place")
        self.dial_now()

    async def identify_peer(self) -> NodeIdentity | str:
        """Who is at the peer's address just now, asked on a connection of its own; or why nobody is."""
        connection = _OutgoingConnection(self, only_asks=True)
        reason = await self._handshake(connection, IDENTIFY_TIMEOUT_S)
        connection.fail("this was all to be known")
        return connection.identity if reason is None and connection.identity is not None else reason or ""

    async def run(self) -> None:
        """Connects, and connects again, until cancelled."""
        pause = RETRY_S_MIN
        while True:
            began = self._local.clock.monotonic_s()
            reason = await self._connect_once()
            if self._local.clock.monotonic_s() - began > RETRY_S_MAX:
                pause = RETRY_S_MIN
            if reason != self._logged_reason:
                self._logged_reason = reason
                log.warning("no connection to peer", peer=self.peer.name, reason=reason)
            self._wake.clear()
            try:
                async with asyncio.timeout(pause * (0.5 + self._local.random.random())):
                    await self._wake.wait()
            except TimeoutError:
                pause = min(2 * pause, self._retry_s_max)

    @property
    def _retry_s_max(self) -> float:
        if self.rejection:
            return REJECTED_RETRY_S_MAX
        return FOUNDER_RETRY_S_MAX if self.peer.node_id == 0 and self._local.topology().is_changed else RETRY_S_MAX

    async def _connect_once(self) -> str:
        """Connects, serves until the connection ends, and says why it ended."""
        connection = _OutgoingConnection(self)
        reason = await self._handshake(connection, HANDSHAKE_TIMEOUT_S)
        if reason is not None:
            return reason
        self._connection = connection
        self._on_heard(self.peer.node_id)
        self._logged_reason = ""
        log.info("connected to peer", peer=self.peer.name)
        try:
            while (reason := await self._poll_for_close(connection)) is None:
                if isinstance(connection.transport, TlsLayer) and connection.transport.is_outdated:
                    connection = self._connection = await self._renew_connection(connection)
            return reason
        except asyncio.CancelledError:
            connection.fail("this node stops")
            raise
        finally:
            self._connection = None
            self._on_down(self.peer.node_id)

    async def _handshake(self, connection: _OutgoingConnection, timeout_s: float) -> str | None:
        """Connects and greets; why that failed, if it did."""
        peer = self.peer
        try:
            addresses = await resolve(peer.peer_host)  # A slow lookup must not use up the handshake's timeout.
            async with asyncio.timeout(timeout_s):
                await connect(connection, addresses, peer.peer_port, self._local.tls)
                await connection.ready
        except TimeoutError:
            connection.fail("it did not answer the handshake in time")
            return "it did not answer the handshake in time"
        except (PeerProtocolError, TlsConnectionError) as error:
            return str(error)
        except (OSError, ValueError) as error:  # ValueError: a host name that can't be one
            said = getattr(error, "strerror", None) or str(error)
            return f"{said}; is it running at {peer.peer_host}:{peer.peer_port}?"
        except asyncio.CancelledError:
            connection.fail("this node stops")
            raise
        return None

    async def _poll_for_close(self, connection: _OutgoingConnection) -> str | None:
        """Why the connection ended, if it does in a moment; ends it when nothing has come over it for too long."""
        await asyncio.wait([connection.ended], timeout=SILENCE_S_MAX / 10)
        if self._local.clock.monotonic_s() - connection.heard_s > SILENCE_S_MAX:
            connection.fail(f"nothing was heard for {SILENCE_S_MAX:.0f} s")
        return connection.ended.result() if connection.ended.done() else None

    async def _renew_connection(self, old: _OutgoingConnection) -> _OutgoingConnection:
        """A connection under the certificates of now, if one can be had. The old one still brings its answers."""
        new = _OutgoingConnection(self)
        if await self._handshake(new, HANDSHAKE_TIMEOUT_S) is not None:
            return old
        old.retire()
        log.info("connected to peer anew, for certificates have changed", peer=self.peer.name)
        return new


class _OutgoingConnection(FramedConnection):
    """One connection from its first byte to its last."""

    def __init__(self, dialler: PeerDialler, *, only_asks: bool = False) -> None:
        """only_asks: it is ready, and of no further use, once the other side has proved who it is."""
        super().__init__()
        loop = asyncio.get_running_loop()
        self._dialler = dialler
        self._local = dialler._local
        self._only_asks = only_asks
        self.identity: NodeIdentity | None = None
        """Who is at the other end, once that is proved."""
        self._next = 0
        self._in_flight: dict[int, tuple[OnReply, RecordedWait | None]] = {}
        self.outbox: Outbox[PeerRequest | Raw] = Outbox(self._send)
        self._told: Topology | None = None
        self._hello: Hello | None = None
        self.is_ready = self._is_retired = False
        self.heard_s = self._local.clock.monotonic_s()
        """When something came last, by the monotonic clock."""
        self.ready: asyncio.Future[None] = loop.create_future()
        self.ended: asyncio.Future[str] = loop.create_future()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        nonce = self._local.random.randbytes(NONCE_BYTES)
        self._hello = Hello(self._local.identity(), self._dialler.peer.name, nonce)
        self.send_frame(encode_handshake(self._hello))

    def data_received(self, data: bytes) -> None:
        if self.is_ready:  # part of a long reply is a sign of life, too: on a slow network the rest may take a while
            self.heard_s = self._local.clock.monotonic_s()
            self._dialler._on_heard(self._dialler.peer.node_id)
        super().data_received(data)

    def frame_received(self, frame: bytes | bytearray) -> None:
        if not self.is_ready:
            self._greet(frame)
            return
        node_id = self._dialler.peer.node_id
        replies = decode_replies(frame)
        self._local.on_replies(node_id, replies.boot, replies.commit_sequence)
        for number, reply in replies.items:
            if type(reply) is WrongEpoch:
                self._local.receive_topology(reply.topology)
            if number not in self._in_flight:
                continue
            on_reply, wait = self._in_flight[number]
            if not has_more(reply):
                del self._in_flight[number]
                if wait is not None:
                    self._local.recorder.end(wait, self.heard_s, replies.sent_s)
            call_safely(on_reply, node_id, reply)
        if self._is_retired and not self._in_flight:
            self.fail(RENEWED)

    def retire(self) -> None:
        """It is given nothing more, and ends when all is answered, or has had its time."""
        self._is_retired = True
        self.outbox.flush()
        asyncio.get_running_loop().call_later(SILENCE_S_MAX if self._in_flight else 0, self.fail, RENEWED)

    def _greet(self, frame: bytes | bytearray) -> None:
        greeting = decode_handshake(frame)
        hello = self._hello
        dialler = self._dialler
        assert hello is not None
        if isinstance(greeting, HandshakeRejected):
            dialler.rejection = greeting.reason
            if self.identity is not None:
                self._local.receive_topology(greeting.topology)
            raise PeerProtocolError(f"it refused: {greeting.reason}")
        if isinstance(greeting, HandshakeReady) and self.identity is not None:
            self._begin(self.identity)
            return
        if not isinstance(greeting, Welcome) or self.identity is not None:
            raise PeerProtocolError("it broke the order of the handshake")
        self.check_certificate(greeting.identity.name)
        said = (hello, greeting.identity, greeting.nonce)
        reason = check_compatible(hello.identity, greeting.identity)
        if reason is None and greeting.identity.name != dialler.peer.name:
            reason = f"{dialler.peer.name} was dialled, but {greeting.identity.name} answered"
        if reason is None and not is_valid_proof(greeting.proof, self._local.secret, "listener", *said):
            reason = WRONG_SECRET
        if reason is not None:
            raise PeerProtocolError(reason)
        self.identity = greeting.identity  # it has proved the secret: from here on its Ready counts
        if self._only_asks:
            self.ready.set_result(None)
        else:
            self.frame_bytes_max, topology = FRAME_BYTES_MAX, self._local.topology()
            own = topology.by_name.get(hello.identity.name)
            peer = None if own is None else (own.peer_host, own.peer_port)
            self.send_frame(
                encode_handshake(Proof(compute_proof(self._local.secret, "dialler", *said), topology.epoch, peer))
            )

    def _begin(self, identity: NodeIdentity) -> None:
        """The other side has let this one in."""
        dialler = self._dialler
        reason = dialler._on_up(dialler.peer.node_id, identity)
        if reason is not None:
            raise PeerProtocolError(reason)
        dialler.rejection = ""
        self.is_ready = True
        self.ready.set_result(None)
        dialler._on_heard(dialler.peer.node_id)

    def take(self, request: PeerRequest, on_reply: OnReply, encoded: Raw | None = None) -> bool:
        """Queues the request; False when it can't leave."""
        if not self.is_ready or not self.is_writable or len(self._in_flight) >= IN_FLIGHT_MAX:
            return False
        self._next += 1
        wait = self._local.recorder.begin_request(
            request, self._dialler.peer.node_id, self._next, self._local.clock.monotonic_s()
        )
        self._in_flight[self._next] = on_reply, wait
        if encoded is None:
            self.outbox.put(self._next, request, estimate_size(request))
        else:
            self.outbox.put(self._next, encoded, len(encoded))
        return True

    def _send(self, items: list[tuple[int, PeerRequest | Raw]]) -> None:
        sent_ms = int(self._local.clock.monotonic_s() * 1000)
        topology = self._local.topology()
        requests = cast("list[tuple[int, PeerRequest]]", items)  # they are, some as bytes already
        news = encode_topology(topology) if topology is not self._told and topology.is_changed else b""
        self._told = topology
        self.send_frame(encode(RequestFrame(topology.epoch, topology.fingerprint, sent_ms, requests, news)))

    def fail(self, reason: str) -> None:
        if not self.ready.done():
            self.ready.set_exception(PeerProtocolError(reason))
            self.ready.exception()  # where it never came so far that anybody waits, nothing is to be logged for it
        if not self.ended.done():
            self.ended.set_result(reason)
        if self.transport is not None:
            self.transport.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        self.is_ready = False
        self.fail(f"the connection ended{f': {exc}' if exc else ''}")
        waiting = self._in_flight
        self._in_flight = {}
        loop = asyncio.get_running_loop()
        for on_reply, wait in waiting.values():
            if wait is not None:
                self._local.recorder.end(wait, self._local.clock.monotonic_s())
            loop.call_soon(partial(on_reply, self._dialler.peer.node_id, REPLY_LOST))


class PeerListener:
    """Accepts the connections of peers."""

    def __init__(self, local: LocalNode, on_authenticated: Callable[[NodeIdentity, Proof, OnDecision], None]) -> None:
        """on_hello decides, now or later, on a peer that proved the secret."""
        self._local = local
        self._on_authenticated = on_authenticated
        self._connections: set[_IncomingConnection] = set()
        self._unauthenticated: dict[_IncomingConnection, None] = {}
        self._log_lines = float(LOG_LINES_MAX)
        self._logged_s = 0.0
        self._unlogged = 0
        self._server: asyncio.Server | None = None

    async def start(self, host: str | Sequence[str], port: int) -> None:
        """Listens. Raises OSError when the address can't be had."""
        self._server = await asyncio.get_running_loop().create_server(self._accept, host, port)

    def _accept(self) -> asyncio.Protocol:
        tls = self._local.tls
        return (
            _IncomingConnection(self)
            if tls is None
            else TlsServerLayer(tls, _IncomingConnection(self), self._reject_plaintext)
        )

    def _reject_plaintext(self, data: bytes) -> bytes:
        if data.startswith(HTTP_METHODS):
            return peer_port_response(self._local.identity(), self._local.http_scheme)
        return add_length_prefix(encode_handshake(HandshakeRejected(TLS_ONLY)))

    async def stop(self) -> None:
        """Closes the address and all connections."""
        if self._server is not None:
            self._server.close()
        for connection in list(self._connections):
            connection.close()

    def close_superseded(self, identity: NodeIdentity) -> None:
        """Closes what other processes have opened under this one's name: it has taken their place."""
        for connection in list(self._connections):
            if connection.is_of_another(identity):
                connection.fail("another process has taken its place")

    def _evict_oldest_unauthenticated(self) -> None:
        """Closes the stranger that has been here longest, if there are too many. Peers are never closed for it."""
        if len(self._unauthenticated) >= UNAUTHENTICATED_MAX:
            next(iter(self._unauthenticated)).fail(
                "too many connections have not said who they are; this was the oldest"
            )

    def log_closed(self, peer: str, address: object, reason: str) -> None:
        """Logs a connection that was closed; of a flood only the first lines, and how many were left out."""
        now_s = self._local.clock.monotonic_s()
        self._log_lines = min(LOG_LINES_MAX, self._log_lines + (now_s - self._logged_s) * LOG_LINES_PER_S)
        self._logged_s = now_s
        if self._log_lines < 1:
            self._unlogged += 1
            return
        self._log_lines -= 1
        log.warning("closed a peer connection", peer=peer, address=str(address), reason=reason, more=self._unlogged)
        self._unlogged = 0


class _IncomingConnection(FramedConnection):
    """One connection of one peer, or of somebody who pretends."""

    def __init__(self, listener: PeerListener) -> None:
        super().__init__()
        self._listener = listener
        self._local = listener._local
        self._hello: Hello | None = None
        self._mine: NodeIdentity | None = None
        self._identity: NodeIdentity | None = None
        self._nonce = b""
        self._peer = "?"
        self._is_ready = False
        self._heard_s = 0.0
        self._fastest_ms: tuple[int, int] | None = None  # the smallest difference, and when it was seen
        self._outbox: Outbox[PeerReply] = Outbox(self._send)
        self._deadline: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._listener._evict_oldest_unauthenticated()
        self._listener._connections.add(self)
        self._listener._unauthenticated[self] = None
        loop = asyncio.get_running_loop()
        self._deadline = loop.call_later(HANDSHAKE_TIMEOUT_S, self.fail, "it did not finish the handshake in time")

    def data_received(self, data: bytes) -> None:
        if self._hello is None and data.startswith(HTTP_METHODS) and self.transport is not None:
            self._listener.log_closed(self._peer, self.transport.get_extra_info("peername"), "it speaks HTTP")
            self.transport.write(peer_port_response(self._local.identity(), self._local.http_scheme))
            self.close()
        elif self._hello is None and not self._buffer and data.startswith(TLS_FIRST_BYTES):
            self.fail(TLS_UNEXPECTED)
        else:
            super().data_received(data)

    def frame_received(self, frame: bytes | bytearray) -> None:
        if not self._is_ready:
            self._greet(frame)
            return
        requests = decode_requests(frame)
        self._heard_s = self._local.clock.monotonic_s()
        if requests.items:
            self._local.recorder.frames.append((self._peer, requests.items[0][0], self._heard_s))
        self._local.dispatch(requests, self._peer, self._age_ms(requests.sent_ms), self.respond)

    def _age_ms(self, sent_ms: int) -> int:
        """How much longer this frame took than the fastest one.

        Two monotonic clocks have an unknown offset, but a steady one: the smallest difference ever seen is the
        offset and a short way. It is let rise a little, for no two clocks run at quite the same speed.
        """
        now_ms = int(self._local.clock.monotonic_s() * 1000)
        difference = now_ms - sent_ms
        fastest, seen_ms = self._fastest_ms or (difference, now_ms)
        drifted = fastest + (now_ms - seen_ms) * DRIFT_PER_MILLION_MAX // 1_000_000
        self._fastest_ms = (difference, now_ms) if difference <= drifted else self._fastest_ms or (difference, now_ms)
        return max(0, difference - drifted)

    def _greet(self, frame: bytes | bytearray) -> None:
        greeting = decode_handshake(frame)
        local = self._local
        if isinstance(greeting, Hello) and self._hello is None:
            self._peer = greeting.identity.name
            self.check_certificate(self._peer)
            mine = local.identity()
            reason = check_compatible(mine, greeting.identity)
            topology = local.topology()
            if reason is not None and not topology.epoch and len(topology.members) == 1:
                reason = "it was started with --join, and has not heard of its admission yet"
            if reason is None and greeting.dialled != mine.name:
                reason = f"it dialled {greeting.dialled}, but this is {mine.name}"
            if reason is not None and greeting.dialled != ANY_NODE:
                raise PeerProtocolError(reason)
            self._hello = greeting
            self._mine = mine
            self._nonce = local.random.randbytes(NONCE_BYTES)
            proof = compute_proof(local.secret, "listener", greeting, mine, self._nonce)
            self.send_frame(encode_handshake(Welcome(mine, self._nonce, proof)))
        elif isinstance(greeting, Proof) and self._hello is not None and self._mine is not None:
            self._check_proof(greeting, self._hello, self._mine)
        elif isinstance(greeting, HandshakeRejected) and self._hello is not None:
            raise PeerProtocolError(f"it refused: {greeting.reason!r:.500}")
        else:
            raise PeerProtocolError("it broke the order of the handshake")

    def _check_proof(self, greeting: Proof, hello: Hello, mine: NodeIdentity) -> None:
        if not is_valid_proof(greeting.proof, self._local.secret, "dialler", hello, mine, self._nonce):
            raise PeerProtocolError("wrong cluster secret; give all nodes the same --cluster-secret-file")
        self._mine = None  # until it is answered it has no more to say
        who = hello.identity
        if hello.dialled != ANY_NODE:
            self._listener._on_authenticated(who, greeting, partial(self._decided, who))
            return
        candidate = None if greeting.peer is None else Member(who.name, -1, *greeting.peer, who.zone)
        reason = self._local.on_discovery(who.cluster_id, candidate)
        topology = b"" if reason else encode_topology(self._local.topology())
        self.send_frame(encode_handshake(HandshakeRejected(reason or "it has only knocked", topology)))
        self.close()

    def _decided(self, identity: NodeIdentity, reason: str | None) -> None:
        if self.transport is None or self.transport.is_closing():
            return
        if reason is not None:
            topology = self._local.topology()  # it may have been removed, and not know
            self.fail(reason, encode_topology(topology) if topology.is_changed else b"")
            return
        self._identity = identity
        self._listener._unauthenticated.pop(self, None)
        self._heard_s = self._local.clock.monotonic_s()
        self._watch_silence()
        self._is_ready = True
        self.frame_bytes_max = FRAME_BYTES_MAX
        self.send_frame(encode_handshake(HandshakeReady()))

    def is_of_another(self, identity: NodeIdentity) -> bool:
        """Whether another process of the same name is at the other end."""
        return (
            self._identity is not None
            and self._identity.name == identity.name
            and not identity.is_same_process(self._identity)
        )

    def _watch_silence(self) -> None:
        """Closes the connection when nothing came for too long; looks again when that could be so."""
        if self._deadline is not None:
            self._deadline.cancel()
        left_s = self._heard_s + HALF_OPEN_S_MAX - self._local.clock.monotonic_s()
        if left_s > 0:
            self._deadline = asyncio.get_running_loop().call_later(left_s, self._watch_silence)
        else:
            self.fail(f"nothing was heard for {HALF_OPEN_S_MAX:.0f} s")

    def respond(self, number: int, reply: PeerReply) -> None:
        """Queues the reply to the request of that number."""
        self._outbox.put(number, reply, estimate_size(reply))

    def _send(self, items: list[tuple[int, PeerReply]]) -> None:
        local = self._local
        boot, commit_sequence = local.commit_position()
        self.send_frame(
            encode(ReplyFrame(local.topology().epoch, items, boot, commit_sequence, local.clock.monotonic_s()))
        )
        if self.transport is not None and self.transport.get_write_buffer_size() > UNREAD_BYTES_MAX:
            self.fail("it does not read its replies")
            self.transport.abort()  # not close(): that would keep the unread replies until it reads them

    def fail(self, reason: str, topology: bytes = b"") -> None:
        address = self.transport.get_extra_info("peername") if self.transport else None
        self._listener.log_closed(self._peer, address, reason)
        self._listener._unauthenticated.pop(self, None)
        if not self._is_ready:
            self.send_frame(encode_handshake(HandshakeRejected(reason, topology)))
        self.close()

    def close(self) -> None:
        """Closes the connection after what is written."""
        if self.transport is not None:
            self.transport.close()

    def connection_lost(self, exc: Exception | None) -> None:
        self._listener._connections.discard(self)
        self._listener._unauthenticated.pop(self, None)
        if self._deadline is not None:
            self._deadline.cancel()
