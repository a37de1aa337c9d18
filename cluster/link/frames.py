"""Frames: what travels between two nodes. A length of four bytes, big-endian, then msgpack.

Everything that is queued in one turn of the event loop leaves as one frame: one encode, one write. The frame says
the epoch its messages were sent under, and when it was sent by the sender's own monotonic clock, so that the other
side can tell how long it lay in a socket buffer (a paused process wakes up to a queue of old requests).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random
from struct import Struct
from typing import Any, Generic, TypeVar, cast

import msgspec

from kvstore.cluster.link.handshake import HandshakeRejected, NodeIdentity, encode_handshake
from kvstore.cluster.link.span_recorder import WaitRecorder
from kvstore.cluster.link.tls import TlsLayer, TlsProvider
from kvstore.cluster.membership.topology import Member, Topology, decode_topology, encode_topology
from kvstore.cluster.model.changes import Merge
from kvstore.cluster.model.intents import CommitOrAbort, WriteIntent
from kvstore.cluster.model.operations import AtomicOperation, OperationResult
from kvstore.cluster.protocol.messages import (
    Accept,
    DigestRead,
    Forward,
    ForwardMany,
    ForwardReply,
    PeerReply,
    PeerRequest,
    PrepareMany,
    Promised,
    ReadBackResult,
    RecordReply,
    Respond,
    ScanReply,
    UnderEpoch,
    Unhealthy,
    WrongEpoch,
    allows_previous_epoch,
    is_safe_with_bad_clock,
)
from kvstore.cluster.protocol.rebalancing_messages import FetchStatesReply
from kvstore.cluster.protocol.snapshot_messages import ReadSnapshotReply
from kvstore.cluster.replica.replica import SCAN_VALUE_BYTES_MAX
from kvstore.cluster.runtime.clock import Clock
from kvstore.cluster.runtime.tasks import call_safely

FRAME_BYTES_MAX = 64 * 1024 * 1024
"""A longer frame ends the connection. Frames are cut at FRAME_BYTES_SOFT, so only a message of its own is long:
a value of 16 MiB at most, or a page of a scan."""
FRAME_BYTES_SOFT = 4 * 1024 * 1024
"""About where a batch is cut in two."""
HANDSHAKE_FRAME_BYTES_MAX = 4096
"""Before the handshake is over nobody may send more: noise and strangers cost nothing."""
_LENGTH = Struct(">L")
LENGTH_BYTES = _LENGTH.size
MESSAGE_OVERHEAD_BYTES = 100
"""About what is around keys and values."""
UNSENT_BYTES_MAX = 64 * 1024 * 1024
"""What may wait for the socket. A peer that has more to read counts as one that can't be reached; at the usual limit of
64 KiB every large value made it one for a moment, and its write went to a second proposer."""

Message = TypeVar("Message")
OnRequest = Callable[[PeerRequest, int, Respond, int], None]
"""(request, its age in ms since it was sent, respond, token for respond)"""


class RequestFrame(msgspec.Struct, frozen=True, array_like=True):
    """Numbered requests, from the side that dialled."""

    epoch: int
    fingerprint: int
    """Of the topology: two of one epoch that differ must not vote together."""
    sent_ms: int
    items: list[tuple[int, PeerRequest]]
    topology: bytes = b""
    """In a connection's first frame of each epoch after the first: so nobody is asked under one unknown to him."""


class ReplyFrame(msgspec.Struct, frozen=True, array_like=True):
    """Replies by the numbers of their requests, from the side that listened."""

    epoch: int
    items: list[tuple[int, PeerReply]]
    boot: int = 0
    """The run of the sender's process (membership/peer_memory.py)."""
    commit_sequence: int = 0
    """How far the sender had committed when it sent this: what its replies acknowledge is covered."""
    sent_s: float = 0.0
    """By the sender's monotonic clock: to ask it later what took so long (cluster/tracing)."""


_encoder = msgspec.msgpack.Encoder()
encode = _encoder.encode
decode_requests = msgspec.msgpack.Decoder(RequestFrame).decode
decode_replies = msgspec.msgpack.Decoder(ReplyFrame).decode


def estimate_size(message: PeerRequest | PeerReply) -> int:
    """About how many bytes the message takes."""
    extra = _EXTRA_BYTES.get(type(message))
    return MESSAGE_OVERHEAD_BYTES if extra is None else MESSAGE_OVERHEAD_BYTES + extra(message)


def _value_bytes(message: Accept | RecordReply | Promised | ReadBackResult | Merge) -> int:
    return len(message.record.value or b"") if message.record is not None else 0


def _change_bytes(forward: Forward) -> int:
    change = forward.change
    if isinstance(change, AtomicOperation | WriteIntent | CommitOrAbort):
        return len(encode(change))
    return _value_bytes(change) if isinstance(change, Merge) else len(getattr(change, "value", None) or b"")


_EXTRA_BYTES: dict[type, Callable[[Any], int]] = {
    Accept: _value_bytes,
    DigestRead: lambda read: sum(map(len, read.keys)),
    PrepareMany: lambda batch: sum(MESSAGE_OVERHEAD_BYTES + len(prepare.key) for prepare in batch.prepares),
    Forward: _change_bytes,
    ForwardMany: lambda batch: sum(
        MESSAGE_OVERHEAD_BYTES + len(key) + len(put.value or b"") for key, put in batch.puts
    ),
    RecordReply: _value_bytes,
    Promised: _value_bytes,
    ForwardReply: lambda forwarded: estimate_size(forwarded.outcome) - MESSAGE_OVERHEAD_BYTES,
    ReadBackResult: _value_bytes,
    OperationResult: lambda edited: len(edited.returned_value.value) if edited.returned_value else 0,
    ScanReply: lambda _: SCAN_VALUE_BYTES_MAX,
    ReadSnapshotReply: lambda _: SCAN_VALUE_BYTES_MAX,
    WrongEpoch: lambda reply: len(reply.topology),
    UnderEpoch: lambda wrapper: estimate_size(wrapper.request),
    FetchStatesReply: lambda fetched: len(fetched.states),
}
"""What a message takes beyond the usual, by its type."""


@dataclass(frozen=True, kw_only=True, slots=True)
class LocalNode:
    """The node at this end of all connections: who it is, what it knows, and what it is asked and told."""

    identity: Callable[[], NodeIdentity]
    secret: bytes
    tls: TlsProvider | None = None
    http_scheme: str = "http"
    clock: Clock
    random: Random
    topology: Callable[[], Topology]
    check_peer: Callable[[str, str], str | None]
    """(name, zone) of a peer that proved the secret; gives the reason to refuse it, or None."""
    on_request: OnRequest
    """Handles what comes from peers, and what this node sends to itself."""
    rejection_reason: Callable[[str], str | None]
    """(name) of a peer; gives the reason to answer it Unfit for all that is not harmless, or None."""
    commit_position: Callable[[], tuple[int, int]]
    """This node's boot and commit sequence, which its replies bear."""
    on_replies: Callable[[int, int, int], None]
    """(slot, boot, commit sequence) of a peer, before the replies of its frame are handed on."""
    on_topology: Callable[[Topology], None] = lambda topology: None
    """Is told of a peer's topology, which may be newer."""
    on_discovery: Callable[[str, Member | None], str | None] = lambda cluster, candidate: "nobody is admitted here"
    """(id or name of the cluster that it looks for, who it is if it wants to be admitted) of a node that knocks and
    has proved the secret; gives the reason not to tell it the topology, or None."""
    recorder: WaitRecorder = field(default_factory=WaitRecorder)

    def receive_topology(self, topology: bytes) -> None:
        """What a peer has sent of its topology; mostly nothing."""
        if topology:
            call_safely(self.on_topology, decode_topology(topology))

    def dispatch(self, requests: RequestFrame, peer: str, age_ms: int, respond: Respond) -> None:
        """Has the requests of a frame handled; who is too far behind is refused, and given the newer topology."""
        self.receive_topology(requests.topology)
        reason = self.rejection_reason(peer)
        has_sent_topology = False
        for number, request in requests.items:
            topology = self.topology()
            if requests.epoch == topology.epoch:
                is_served = requests.fingerprint == topology.fingerprint
            else:
                is_served = topology.serves(requests.epoch) and allows_previous_epoch(request)
            if not is_served:
                respond(number, WrongEpoch(topology.epoch, b"" if has_sent_topology else encode_topology(topology)))
                has_sent_topology = True
            elif reason is not None and not is_safe_with_bad_clock(request):
                respond(number, Unhealthy(reason))
            else:
                call_safely(self.on_request, request, age_ms, respond, number)


class FramedConnection(asyncio.Protocol):
    """Cuts the stream into frames. Subclasses say what to do with each; whatever they raise ends the connection."""

    def __init__(self) -> None:
        self._buffer = bytearray()
        self.transport: asyncio.Transport | None = None
        self.frame_bytes_max = HANDSHAKE_FRAME_BYTES_MAX
        self.is_writable = True
        """False while the other side does not keep up."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """The socket is open; nobody is known yet."""
        self.transport = cast(asyncio.Transport, transport)
        self.transport.set_write_buffer_limits(UNSENT_BYTES_MAX)

    def pause_writing(self) -> None:
        """The socket's buffer is full."""
        self.is_writable = False

    def resume_writing(self) -> None:
        """There is room again."""
        self.is_writable = True

    def data_received(self, data: bytes) -> None:
        """Hands over each frame that is complete; mostly that is all there is, and nothing has to be kept."""
        try:
            if self._buffer:
                self._buffer += data
                del self._buffer[: self._consume_frames(self._buffer)]
            elif (consumed := self._consume_frames(data)) < len(data):
                self._buffer += data[consumed:]
        except (PeerProtocolError, msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            self.fail(str(error))

    def _consume_frames(self, data: bytes | bytearray) -> int:
        """How many of the bytes are done with."""
        position = 0
        while len(data) - position >= LENGTH_BYTES:
            (length,) = _LENGTH.unpack_from(data, position)
            if length > self.frame_bytes_max:
                raise PeerProtocolError(
                    f"a frame of {length} bytes was announced; {self.frame_bytes_max} is the limit here"
                )
            start = position + LENGTH_BYTES
            if len(data) < start + length:
                break
            position = start + length
            self.frame_received(data[start:position])
            if self.transport is None or self.transport.is_closing():
                return len(data)
        return position

    def frame_received(self, frame: bytes | bytearray) -> None:
        """One whole frame, in order."""
        raise NotImplementedError

    def fail(self, reason: str) -> None:
        """Ends the connection for this reason."""
        raise NotImplementedError

    def send_frame(self, payload: bytes) -> None:
        """Sends one frame, if the connection is still open."""
        if self.transport is not None and not self.transport.is_closing():
            self.transport.write(add_length_prefix(payload))

    def check_certificate(self, name: str) -> None:
        """Check that the other side's TLS certificate, if there is TLS, belongs to the node of this name.

        If it does not, send the reason to the other side, close the connection and raise PeerProtocolError.
        """
        if isinstance(self.transport, TlsLayer) and (reason := self.transport.check_node_certificate(name)):
            self.send_frame(encode_handshake(HandshakeRejected(reason)))
            self.transport.close()
            raise PeerProtocolError(reason)


def add_length_prefix(payload: bytes) -> bytes:
    """As it travels."""
    return _LENGTH.pack(len(payload)) + payload


class PeerProtocolError(Exception):
    """The other side broke the rules of the link."""


class Outbox(Generic[Message]):
    """Numbered messages queued in this turn of the loop; they leave together at its end."""

    def __init__(self, send: Callable[[list[tuple[int, Message]]], None]) -> None:
        self._send = send
        self._items: list[tuple[int, Message]] = []
        self._bytes = 0

    def put(self, number: int, message: Message, size: int) -> None:
        """Queues a message of about that many bytes."""
        if not self._items:
            asyncio.get_running_loop().call_soon(self.flush)
        self._items.append((number, message))
        self._bytes += size
        if self._bytes > FRAME_BYTES_SOFT:
            self.flush()

    def flush(self) -> None:
        """Sends what is queued."""
        if self._items:
            items = self._items
            self._items = []
            self._bytes = 0
            self._send(items)
