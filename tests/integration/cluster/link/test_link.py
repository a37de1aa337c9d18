"""Tests the peer link over real sockets: authentication, frame limits, failing callbacks and discovery."""

import asyncio
import dataclasses
import gc
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from random import Random
from unittest.mock import Mock

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.cluster.link import frames, incoming, outgoing
from kvstore.cluster.link.discovery import DiscoveryFailure, fetch_topology
from kvstore.cluster.link.frames import (
    FRAME_BYTES_MAX,
    FRAME_BYTES_SOFT,
    HANDSHAKE_FRAME_BYTES_MAX,
    LENGTH_BYTES,
    FramedConnection,
    ReplyFrame,
    RequestFrame,
    SendBuffer,
    encode,
)
from kvstore.cluster.link.handshake import (
    OTHER_CLUSTER_CODE,
    PROTOCOL_VERSION,
    RELEASE_TOO_OLD,
    WRONG_SECRET,
    HandshakeReady,
    HandshakeRejected,
    NodeIdentity,
    Proof,
    encode_handshake,
)
from kvstore.cluster.link.incoming import OnDecision, PeerListener
from kvstore.cluster.link.local_node import LocalNode, OnRequest
from kvstore.cluster.link.outgoing import LearnedAddress, PeerDialler
from kvstore.cluster.link.transport import PeerTransport, send_request
from kvstore.cluster.membership.founding import ClusterClaim
from kvstore.cluster.membership.topology import Member, Topology, initial_topology
from kvstore.cluster.model.changes import Merge, PutChange
from kvstore.cluster.protocol.messages.heartbeats import Heartbeat
from kvstore.cluster.protocol.messages.relays import Relay
from kvstore.cluster.protocol.messages.replication import (
    Accept,
    Accepted,
    Forward,
    ForwardReply,
    NoReply,
    PeerReply,
    PeerRequest,
    PeerResult,
    Promised,
    ReadBackResult,
    ReadRecord,
    RecordReply,
    Respond,
    Unhealthy,
    WrongEpoch,
)
from kvstore.cluster.protocol.versions import FIRST_NEW_TAG, PREVIOUS_PROTOCOL
from kvstore.cluster.runtime.clock import SystemClock
from kvstore.cluster.runtime.tasks import Tasks
from kvstore.cluster.runtime.ticks import TickScheduler
from kvstore.storage.record import Record

SECRET = b"a secret that both of them know"
SECRET_SETTINGS = [(b"",), (b"old",), (b"new",), (b"old", b"new"), (b"new", b""), (b"", b"other")]
HOST = "127.0.0.1"
TIMEOUT_S = 10.0
"""A generous limit for events that normally take milliseconds."""
TOPOLOGY = initial_topology("c", {"a": (HOST, 1), "b": (HOST, 2)}, {}, 2, 4)
READ = ReadRecord(b"key", value=True)


def _identity(name: str) -> NodeIdentity:
    return NodeIdentity(PROTOCOL_VERSION, TOPOLOGY.cluster_id, name, f"incarnation of {name}", "", f"{HOST}:80")


def _accept(identity: NodeIdentity, proof: Proof, source: str, on_decision: OnDecision) -> None:
    on_decision(None)


async def until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(TIMEOUT_S):
        while not condition():  # noqa: ASYNC110  # The polled objects offer no event to wait for.
            await asyncio.sleep(0.005)


class LinkedPair:
    """The two ends of a link. Node `a` listens and node `b` dials it."""

    def __init__(self) -> None:
        self.tasks = Tasks()
        self.topology = TOPOLOGY
        self.requests: list[tuple[PeerRequest, Respond, int]] = []
        self.downs: list[int] = []
        self.is_alive = False
        self.without_claim: set[str] = set()
        self.rejections: dict[str, str] = {}
        """The reason to reject a peer's writes, by peer name."""
        self.commit_position = (7, 100)
        """The boot id and commit sequence number of node `a`."""
        self.events: list[object] = []
        """The commit position of each reply frame that arrived, and anything that the test appends in between."""
        self.on_request: OnRequest = lambda request, _, respond, token: self.requests.append((request, respond, token))
        self.listener = PeerListener(self._local_node("a", lambda: TOPOLOGY), _accept)
        self._servers: list[asyncio.Server] = []

    def _local_node(self, name: str, topology: Callable[[], Topology]) -> LocalNode:
        return LocalNode(
            identity=lambda: _identity(name),
            secrets=(SECRET,),
            clock=SystemClock(),
            random=Random(name),
            topology=topology,
            check_peer=lambda _, __: None,
            on_request=lambda *args: self.on_request(*args),  # noqa: PLW0108 - Tests replace self.on_request.
            rejection_reason=self.rejections.get,
            commit_position=lambda: self.commit_position,
            on_replies=lambda *position: self.events.append(position),
            claim=lambda: None if name in self.without_claim else ClusterClaim(TOPOLOGY.cluster_id, f"{HOST}:1"),
        )

    def _on_heard(self, _: int, ends_suspicion: bool) -> bool:
        self.is_alive |= ends_suspicion
        return self.is_alive

    async def listen(self) -> int:
        await self.listener.start(HOST, 0)
        assert self.listener._server is not None
        return int(self.listener._server.sockets[0].getsockname()[1])

    def dial(self, port: int, host: str = HOST) -> PeerDialler:
        dialler = PeerDialler(
            Member("a", 0, host, port),
            self._local_node("b", lambda: self.topology),
            on_heard=self._on_heard,
            on_up=lambda _, __: None,
            on_down=self.downs.append,
        )
        self.dialling = self.tasks.spawn(dialler.run(), "dial a")
        return dialler

    async def connect(self) -> PeerDialler:
        dialler = self.dial(await self.listen())
        await until(lambda: dialler.is_up)
        return dialler

    async def connect_transport(self) -> PeerTransport:
        """Connect node `b` through a transport, which adds the failure detector."""
        self.listener = PeerListener(self._local_node("a", lambda: topology), _accept)
        topology = initial_topology("c", {"a": (HOST, await self.listen()), "b": (HOST, 2)}, {}, 2, 4)
        transport = PeerTransport(self._local_node("b", lambda: topology), self.tasks)
        await transport.start(HOST, 0, 1)
        await transport.stop()  # This closes only the listener, which node `a` does not dial.
        await until(lambda: transport.is_connected(0))
        return transport

    async def start_fake_peer(
        self, serve: Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]
    ) -> int:
        """Start a server that stands in for node `a`, and return its port."""
        server = await asyncio.start_server(serve, HOST, 0)
        self._servers.append(server)
        return int(server.sockets[0].getsockname()[1])

    async def close(self) -> None:
        await self.tasks.cancel_all()
        await self.listener.stop()
        for server in self._servers:
            server.close()


@pytest.fixture
async def pair() -> AsyncIterator[LinkedPair]:
    pair = LinkedPair()
    yield pair
    await pair.close()


async def test_listener_that_skips_authentication_is_not_trusted(pair: LinkedPair) -> None:
    """A listener that only sends HandshakeReady must not receive records, and its replies must not count."""
    received: list[bytes] = []

    async def send_ready(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readexactly(LENGTH_BYTES)
        _write_frame(writer, encode_handshake(HandshakeReady()))
        _write_frame(writer, encode(ReplyFrame(1, [(number, Accepted(True)) for number in range(9)])))
        received.append(await reader.read())
        writer.close()

    dialler = pair.dial(await pair.start_fake_peer(send_ready))
    replies: list[PeerResult] = []
    async with asyncio.timeout(TIMEOUT_S):
        while len(received) < 2:
            assert not dialler.is_up
            dialler.send(Accept(b"key", Record(5, 5, False, b"private"), 0), lambda _, reply: replies.append(reply))
            await asyncio.sleep(0.005)
    assert all(b"private" not in data for data in received)
    assert set(replies) == {NoReply(sent=False)}


@pytest.mark.parametrize(
    ("reply", "is_alive"),
    [(ForwardReply(ReadBackResult(None, ())), False), (Accepted(True), True)],
    ids=["late", "prompt"],
)
async def test_reply_that_may_be_late_does_not_end_a_suspicion(pair: LinkedPair, reply, is_alive) -> None:
    transport = await pair.connect_transport()
    await until(lambda: not transport.is_alive(0))  # The pair sends no heartbeats.
    pair.on_request = lambda _, __, respond, token: respond(token, reply)
    assert await send_request(transport, 0, READ, TIMEOUT_S) == reply
    assert transport.is_alive(0) == is_alive


async def test_rejected_peer_can_still_read_and_send_heartbeats(pair: LinkedPair) -> None:
    """Requests that would change data are rejected at once. The rest of the frame is handled, and the link stays up."""
    dialler = await pair.connect()
    replies: list[PeerResult] = []

    def on_reply(_: int, reply: PeerResult) -> None:
        replies.append(reply)

    accept = Accept(b"key", Record(5, 5, False, b"value"), 0)
    pair.rejections["b"] = "its clock is off"
    for request in (accept, READ, Forward(b"key", PutChange(b"value", ""), 2, 1000), Heartbeat(1, 1, protocol=22)):
        dialler.send(request, on_reply)
    await until(lambda: len(replies) == 2)
    assert replies == [Unhealthy("its clock is off")] * 2
    assert [type(request) for request, _, _ in pair.requests] == [ReadRecord, Heartbeat]
    pair.rejections.clear()
    dialler.send(accept, on_reply)
    await until(lambda: len(pair.requests) == 3)
    assert dialler.is_up


def _write_frame(writer: asyncio.StreamWriter, payload: bytes) -> None:
    writer.write(len(payload).to_bytes(LENGTH_BYTES, "big") + payload)


LARGE = Record(1, 1, True, bytes(5 << 20))


@pytest.mark.parametrize(
    "message",
    [
        pytest.param(Accept(b"key", LARGE, 0), id="accept"),
        pytest.param(Forward(b"key", Merge(LARGE), 2, 1000), id="merge"),
        pytest.param(Forward(b"key", PutChange(LARGE.value, ""), 2, 1000), id="put"),
    ],
)
async def test_large_requests_of_one_tick_are_split_into_frames_within_the_limit(message: PeerRequest) -> None:
    """An oversized frame would close the connection, again after every reconnect."""
    batches: list[list[tuple[int, PeerRequest]]] = []
    send_buffer = SendBuffer(TickScheduler(), batches.append)
    for number in range(16):
        send_buffer.put(number, message)
    await asyncio.sleep(0)
    assert sum(map(len, batches)) == 16
    for items in batches:
        assert len(encode(RequestFrame(1, 1, 1, items))) < FRAME_BYTES_MAX


@pytest.mark.parametrize(
    "reply",
    [RecordReply(LARGE, False), Promised(LARGE), ForwardReply(ReadBackResult(LARGE, ()))],
    ids=["record", "promise", "read-back"],
)
async def test_large_replies_of_one_tick_are_split_into_frames_within_the_limit(reply: PeerReply) -> None:
    batches: list[list[tuple[int, PeerReply]]] = []
    send_buffer = SendBuffer(TickScheduler(), batches.append)
    for number in range(16):
        send_buffer.put(number, reply)
    await asyncio.sleep(0)
    assert max(len(items) for items in batches) * (5 << 20) <= FRAME_BYTES_SOFT + (5 << 20)


async def test_silent_unauthenticated_connections_do_not_lock_out_a_peer(
    pair: LinkedPair, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(incoming, "UNAUTHENTICATED_MAX", 8)
    port = await pair.listen()
    is_over = asyncio.Event()

    async def connect_repeatedly() -> None:
        while not is_over.is_set():
            reader, writer = await asyncio.open_connection(HOST, port)
            await reader.read()
            writer.close()

    silent_tasks = [pair.tasks.spawn(connect_repeatedly(), "silent connection") for _ in range(16)]
    dialler = pair.dial(port)
    await until(lambda: dialler.is_up)
    for _ in range(20):
        await asyncio.sleep(0.005)
        assert dialler.is_up, "an authenticated peer was disconnected"
    assert len(pair.listener._unauthenticated) <= 8
    assert len(silent_tasks) == 16
    is_over.set()


async def test_oldest_unauthenticated_connection_is_closed_at_the_limit(
    pair: LinkedPair, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A real peer is the newest connection, and finishes its handshake within milliseconds."""
    monkeypatch.setattr(incoming, "UNAUTHENTICATED_MAX", 2)
    port = await pair.listen()
    oldest, *others = [await asyncio.open_connection(HOST, port) for _ in range(3)]
    async with asyncio.timeout(TIMEOUT_S):
        assert b"this was the oldest" in await oldest[0].read()
    assert len(pair.listener._unauthenticated) == 2
    for reader, writer in others:
        assert not reader.at_eof()
        writer.close()
    oldest[1].close()


async def test_failing_reply_callback_does_not_close_the_connection(pair: LinkedPair) -> None:
    dialler = await pair.connect()
    replies: list[PeerResult] = []
    dialler.send(READ, _fail)
    dialler.send(READ, lambda _, reply: replies.append(reply))
    await until(lambda: len(pair.requests) == 2)
    for _, respond, token in pair.requests:
        respond(token, RecordReply(None, False))
    await until(lambda: bool(replies))
    assert replies == [RecordReply(None, False)]
    assert dialler.is_up
    assert pair.downs == []


def _fail(*_: object) -> None:
    raise RuntimeError("this callback fails")


async def test_failing_request_handler_does_not_close_the_connection(pair: LinkedPair) -> None:
    dialler = await pair.connect()
    seen = list[int]()
    replies = list[PeerResult]()

    def fail_once(_: PeerRequest, __: int, respond: Respond, token: int) -> None:
        seen.append(token)
        if len(seen) == 1:
            raise RuntimeError("this request fails")
        respond(token, RecordReply(None, False))

    pair.on_request = fail_once
    for _ in range(2):
        dialler.send(READ, lambda _, reply: replies.append(reply))
    await until(lambda: bool(replies))
    assert len(seen) == 2
    assert dialler.is_up


async def test_replies_are_matched_to_their_requests_in_any_order(pair: LinkedPair) -> None:
    dialler = await pair.connect()
    replies: dict[int, PeerResult] = {}
    for number in range(10):
        dialler.send(ReadRecord(b"%d" % number, value=True), partial(_store_reply, replies, number))
    await until(lambda: len(pair.requests) == 10)
    for request, respond, token in reversed(pair.requests):
        assert isinstance(request, ReadRecord)
        ballot = int(request.key) + 1
        respond(token, RecordReply(Record(ballot, ballot, False, None), False))
    await until(lambda: len(replies) == 10)
    for number, reply in replies.items():
        assert isinstance(reply, RecordReply)
        assert reply.record is not None
        assert reply.record.ballot == number + 1


async def test_peer_counts_as_alive_while_a_long_reply_is_arriving(pair: LinkedPair) -> None:
    """On a slow network, four megabytes take longer than three heartbeats."""
    dialler = await pair.connect()
    pair.is_alive = False
    assert dialler._connection is not None
    dialler._connection.data_received((1 << 22).to_bytes(LENGTH_BYTES, "big") + b"its beginning")
    assert pair.is_alive


def _store_reply(replies: dict[int, PeerResult], number: int, _: int, reply: PeerResult) -> None:
    replies[number] = reply


async def test_peer_stays_reachable_while_large_values_fill_the_socket_buffer(pair: LinkedPair) -> None:
    dialler = await pair.connect()
    replies: list[PeerResult] = []
    for number in range(1, 13):
        large = Accept(b"%d" % number, Record(number, number, False, bytes(1 << 20)), 0)
        dialler.send(large, lambda _, reply: replies.append(reply))
        await asyncio.sleep(0)  # Send each request in its own event loop iteration.
    await until(lambda: len(pair.requests) == 12)
    assert replies == []


async def test_disconnect_reports_requests_in_flight_as_sent_and_later_requests_as_unsent(pair: LinkedPair) -> None:
    """A sent request has an unknown outcome. An unsent request was certainly not applied."""
    dialler = await pair.connect()
    replies: list[PeerResult] = []
    dialler.send(READ, lambda _, reply: replies.append(reply))
    await until(lambda: bool(pair.requests))
    await pair.listener.stop()
    await until(lambda: bool(replies))
    await until(lambda: pair.downs == [0])
    dialler.send(READ, lambda _, reply: replies.append(reply))
    await until(lambda: len(replies) == 2)
    assert replies == [NoReply(sent=True), NoReply(sent=False)]


async def test_connection_that_stays_silent_is_replaced_if_the_peer_replies_on_a_new_one(pair: LinkedPair) -> None:
    dialler = await pair.connect()
    (stalled,) = pair.listener._connections
    stalled.transport.pause_reading()
    replies: list[PeerResult] = []
    dialler.send(READ, lambda _, reply: replies.append(reply))
    await until(lambda: bool(replies))
    dialler.send(READ, lambda _, reply: replies.append(reply))
    await until(lambda: bool(pair.requests))
    assert (replies, pair.downs) == ([NoReply(sent=True)], [])


async def test_request_under_a_different_topology_is_rejected(pair: LinkedPair) -> None:
    """The topology differs either in its epoch or in other content of the same epoch."""
    dialler = await pair.connect()
    replies: list[PeerResult] = []
    for other in (_other_epoch(), initial_topology("c", {"a": (HOST, 1), "b": (HOST, 2)}, {"a": "zone"}, 2, 4)):
        pair.topology = other
        dialler.send(READ, lambda _, reply: replies.append(reply))
        await until(lambda: bool(replies))
        assert isinstance(replies.pop(), WrongEpoch)
    assert pair.requests == []


def _other_epoch() -> Topology:
    return msgspec.structs.replace(TOPOLOGY, epoch=2)


async def test_connection_is_closed_and_redialled_after_a_handshake_timeout(
    pair: LinkedPair, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise each attempt would leak a socket."""
    monkeypatch.setattr(outgoing, "HANDSHAKE_TIMEOUT_S", 0.05)
    connections = disconnects = 0

    async def stay_silent(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        nonlocal connections, disconnects
        connections += 1
        try:
            while await reader.read(1000):
                pass
        except ConnectionResetError:
            pass
        disconnects += 1
        writer.close()

    pair.dial(await pair.start_fake_peer(stay_silent))
    await until(lambda: disconnects >= 3)
    assert connections - disconnects <= 1


async def test_learned_address_is_valid_only_for_the_process_that_was_found_there(pair: LinkedPair) -> None:
    accept = Mock(side_effect=_accept)
    pair.listener = PeerListener(pair._local_node("a", lambda: TOPOLOGY), accept)
    dialler = pair.dial(await pair.listen(), "127.0.0.2")
    dialler.learn_address(LearnedAddress(HOST, msgspec.structs.replace(_identity("a"), incarnation="earlier")))
    await until(lambda: accept.call_count > 1 or dialler.has_connected)
    assert not dialler.has_connected
    dialler.learn_address(LearnedAddress(HOST, _identity("a")))
    await until(lambda: dialler.is_up)


async def test_identifying_an_unreachable_peer_leaves_no_unretrieved_exception(pair: LinkedPair) -> None:
    errors: list[object] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
    assert "Check that the node is running" in str(await pair.dial(1).identify_peer())
    await asyncio.sleep(0)  # The event loop drops its reference to the future.
    gc.collect()
    assert errors == []


async def test_dialler_stops_when_cancelled_in_the_same_tick_as_a_wake_up(pair: LinkedPair) -> None:
    dialler = pair.dial(1)
    await until(lambda: bool(dialler._logged_reason))
    dialler.dial_now()
    async with asyncio.timeout(TIMEOUT_S):
        await pair.tasks.cancel_all()


async def test_invalid_host_name_does_not_stop_the_dialler(pair: LinkedPair) -> None:
    """A label of 70 characters raises UnicodeError instead of OSError."""
    dialler = pair.dial(1, host="a" * 70 + ".example")
    await until(lambda: bool(dialler._logged_reason))
    assert not pair.dialling.done()
    assert "Check that the node is running" in dialler._logged_reason


class RecordingConnection(FramedConnection):
    """A connection that records its frames, and closes after `closed_after` of them."""

    def __init__(self, closed_after: int) -> None:
        super().__init__()
        self.frames: list[bytes] = []
        self.failure = ""
        self.transport = Mock(is_closing=lambda: len(self.frames) >= closed_after)

    def frame_received(self, frame: bytes | bytearray) -> None:
        self.frames.append(bytes(frame))

    def fail(self, reason: str) -> None:
        self.failure = reason


@given(st.lists(st.binary(max_size=40), min_size=1), st.lists(st.integers(1, 60)), st.integers(1, 20))
def test_frames_are_the_same_however_the_stream_is_split(
    frames: list[bytes], cuts: list[int], closed_after: int
) -> None:
    stream = b"".join(len(frame).to_bytes(4, "big") + frame for frame in frames)
    connection = RecordingConnection(closed_after)
    for cut in (*cuts, len(stream)):
        if len(connection.frames) < closed_after:  # A closed socket delivers no more data.
            connection.data_received(stream[:cut])
        stream = stream[cut:]
    assert connection.frames == frames[:closed_after]
    if len(frames) < closed_after:
        assert not connection.failure
        connection.data_received((HANDSHAKE_FRAME_BYTES_MAX + 1).to_bytes(4, "big"))
        assert "was announced" in connection.failure


def test_frame_limit_fits_a_full_batch_plus_one_maximum_message() -> None:
    """A batch is closed only after the message that exceeds the soft limit."""
    assert frames.FRAME_BYTES_SOFT + (16 << 20) + (1 << 20) < frames.FRAME_BYTES_MAX


async def test_commit_position_of_a_frame_is_recorded_before_its_replies_are_handled(pair: LinkedPair) -> None:
    """An acknowledgement may count only when the peer is known to have committed that far."""
    dialler = await pair.connect()
    for sequence in (100, 101):
        dialler.send(READ, lambda _, reply: pair.events.append(type(reply)))
        await until(lambda: bool(pair.requests))
        _, respond, token = pair.requests.pop()
        pair.commit_position = (7, sequence)
        respond(token, RecordReply(None, False))
        await until(lambda: pair.events[-1:] == [RecordReply])
        assert pair.events == [(0, 7, sequence), RecordReply]
        pair.events.clear()


@pytest.mark.parametrize(
    ("rejection", "is_other_cluster"),
    [
        (HandshakeRejected.other_cluster("c"), True),
        (HandshakeRejected("any words", code=OTHER_CLUSTER_CODE), True),
        (HandshakeRejected("it belongs to another cluster", code="a code of a later release"), False),
        (HandshakeRejected("it is no member of a cluster itself"), False),
    ],
)
async def test_discovery_recognizes_another_cluster_by_its_code(
    pair: LinkedPair, rejection: HandshakeRejected, is_other_cluster: bool
) -> None:
    local = dataclasses.replace(pair._local_node("a", lambda: TOPOLOGY), on_discovery=lambda *_: rejection)
    pair.listener = PeerListener(local, _accept)
    failure = await fetch_topology(HOST, await pair.listen(), _identity("new"), (SECRET,))
    assert failure == DiscoveryFailure(f"Rejected by the peer: {rejection.reason}", is_other_cluster)


@pytest.mark.parametrize("listening", SECRET_SETTINGS)
@pytest.mark.parametrize("dialling", SECRET_SETTINGS)
async def test_handshake_succeeds_only_between_nodes_that_share_a_secret(
    pair: LinkedPair, listening: tuple[bytes, ...], dialling: tuple[bytes, ...]
) -> None:
    local = dataclasses.replace(
        pair._local_node("a", lambda: TOPOLOGY), secrets=listening, on_discovery=lambda *_: None
    )
    pair.listener = PeerListener(local, _accept)
    result = await fetch_topology(HOST, await pair.listen(), _identity("new"), dialling)
    assert result == (TOPOLOGY if set(listening) & set(dialling) else DiscoveryFailure(WRONG_SECRET))


class NewRequest(msgspec.Struct, array_like=True, tag=FIRST_NEW_TAG):
    """A request that the listener cannot decode."""


async def test_new_request_is_not_sent_to_the_previous_release(pair: LinkedPair, monkeypatch) -> None:
    monkeypatch.setattr("kvstore.cluster.link.incoming.LATEST_PROTOCOL", PREVIOUS_PROTOCOL)
    monkeypatch.setattr("kvstore.cluster.link.outgoing.LATEST_PROTOCOL", PREVIOUS_PROTOCOL + 1)
    monkeypatch.setattr("kvstore.cluster.link.frames.decode_request", msgspec.msgpack.Decoder(NewRequest).decode)
    dialler = await pair.connect()
    replies: list[PeerResult] = []
    for request in (NewRequest(), Relay(2, 0, 1, 0, encode(NewRequest())), READ):
        dialler.send(request, lambda _, reply: replies.append(reply))
    await until(lambda: len(replies) == 2 and bool(pair.requests))
    assert replies == [NoReply(sent=False)] * 2
    assert ([request for request, *_ in pair.requests], pair.downs) == ([READ], [])


@pytest.mark.parametrize("old", ["a", "b"])
async def test_peer_without_a_claim_is_refused_as_too_old(pair: LinkedPair, old: str) -> None:
    pair.without_claim = {old}
    dialler = pair.dial(await pair.listen())
    await until(lambda: dialler.too_old is not None if old == "a" else dialler.rejection == RELEASE_TOO_OLD)
    assert not dialler.has_connected
    pair.without_claim.clear()
    await until(lambda: dialler.is_up)
    assert dialler.rejection == ""


async def test_listener_with_an_earlier_protocol_is_refused_as_too_old(pair: LinkedPair, monkeypatch) -> None:
    monkeypatch.setattr("kvstore.cluster.link.incoming.LATEST_PROTOCOL", PREVIOUS_PROTOCOL - 1)
    dialler = pair.dial(await pair.listen())
    await until(lambda: dialler.too_old == _identity("a"))
    assert not dialler.has_connected


@pytest.mark.parametrize("protocol", [PREVIOUS_PROTOCOL - 1, PREVIOUS_PROTOCOL])
async def test_caller_is_disconnected_if_its_heartbeat_has_an_earlier_protocol(pair: LinkedPair, protocol: int) -> None:
    dialler = await pair.connect()
    dialler.send(Heartbeat(1, 2, protocol=protocol), lambda *_: None)
    await until(lambda: bool(pair.downs or pair.requests))
    assert bool(pair.requests) == (protocol == PREVIOUS_PROTOCOL)
