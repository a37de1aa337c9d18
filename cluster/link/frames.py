"""The wire format between two nodes. A frame is a four-byte big-endian length followed by a msgpack payload.

All messages that are queued in one event loop iteration are sent as one frame, with a single write. A request
frame carries the sender's topology epoch, and the send time on the sender's monotonic clock. From the send time, the
receiver works out how long the frame waited in a socket buffer. This matters because a process that was paused wakes up
to a queue of old requests.
"""

import asyncio
from collections.abc import Callable
from struct import Struct
from typing import Any, cast

import msgspec

from kvstore.cluster.link.handshake import HandshakeRejected, encode_handshake
from kvstore.cluster.link.tls import TlsLayer
from kvstore.cluster.protocol.messages.relays import Relay
from kvstore.cluster.protocol.messages.replication import PeerReply, PeerRequest, UnderEpoch
from kvstore.cluster.protocol.versions import FIRST_NEW_TAG
from kvstore.cluster.runtime.ticks import TickScheduler

FRAME_BYTES_MAX = 64 * 1024 * 1024
"""The largest frame that a node accepts. A larger one closes the connection.

Frames are split at FRAME_BYTES_SOFT, so only a single message can make a frame much larger: a value of at most 16 MiB,
or a page of a scan.
"""
FRAME_BYTES_SOFT = 4 * 1024 * 1024
"""Queued messages are sent as a frame as soon as their size exceeds this many bytes."""
HANDSHAKE_FRAME_BYTES_MAX = 4096
"""The largest frame accepted during the handshake. It is small so that unauthenticated connections use little memory.
"""
_LENGTH = Struct(">L")
LENGTH_BYTES = _LENGTH.size
UNSENT_BYTES_MAX = 64 * 1024 * 1024
"""The most unsent bytes that a peer connection may buffer before the peer is treated as unreachable.

With asyncio's default of 64 KiB, every large value would make the peer look unreachable for a moment. Writes would then
go to another node, which would compete with that peer for the same keys.
"""

EncodedItems = list[tuple[int, Any]]
"""The items of a frame that is being sent. Each message is already encoded, as a msgspec.Raw."""


class RequestFrame(msgspec.Struct, frozen=True, array_like=True):
    """A batch of numbered requests, sent by the node that opened the connection."""

    epoch: int
    fingerprint: int
    """A checksum of the sender's topology. Nodes with different topologies for one epoch must not vote together."""
    sent_ms: int
    items: list[tuple[int, PeerRequest]]
    topology: bytes = b""
    """The sender's encoded cluster topology, which lets a receiver that is behind catch up before it handles requests.

    Each connection sends a topology only once, in the first frame that uses it. A cluster's initial topology is never
    sent.
    """


class ReplyFrame(msgspec.Struct, frozen=True, array_like=True):
    """A batch of replies, each with the number of its request, sent by the node that accepted the connection."""

    epoch: int
    items: list[tuple[int, PeerReply]]
    boot: int = 0
    """The sender's boot id, a random number that changes whenever its process restarts (see
    membership/remembered_peers.py).
    """
    commit_sequence: int = 0
    """The sender's count of disk commits when it sent the frame. It includes every write that the replies acknowledge.
    """
    sent_s: float = 0.0
    """The send time on the sender's monotonic clock. The tracer uses it to ask the sender why a reply was slow."""


_encoder = msgspec.msgpack.Encoder()
encode = _encoder.encode
decode_requests = msgspec.msgpack.Decoder(RequestFrame).decode
decode_replies = msgspec.msgpack.Decoder(ReplyFrame).decode
decode_request: Callable[[bytes], PeerRequest] = msgspec.msgpack.Decoder(PeerRequest).decode
decode_reply: Callable[[bytes], PeerReply] = msgspec.msgpack.Decoder(PeerReply).decode


def needs_latest_protocol(request: PeerRequest) -> bool:
    """Return True if the previous release cannot decode the request, or the one that it wraps.

    Only the tags of requests are checked. A new type inside the field of an old request is not detected.
    """
    if type(request) is Relay and request.request:
        return needs_latest_protocol(decode_request(request.request))
    if type(request) is UnderEpoch:
        return needs_latest_protocol(request.request)
    return cast(int, request.__struct_config__.tag) >= FIRST_NEW_TAG


class FramedConnection(asyncio.Protocol):
    """Base class for peer connections, which splits the incoming byte stream into frames.

    Subclasses implement frame_received() and fail(). A protocol error or a decoding error in frame_received() closes
    the connection.
    """

    def __init__(self) -> None:
        self._buffer = bytearray()
        self.transport: asyncio.Transport | None = None
        self.frame_bytes_max = HANDSHAKE_FRAME_BYTES_MAX
        self.is_writable = True
        """False while the send buffer is full because the peer reads too slowly."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Store the transport of the new connection and raise its send buffer limit."""
        self.transport = cast(asyncio.Transport, transport)
        self.transport.set_write_buffer_limits(UNSENT_BYTES_MAX)

    def pause_writing(self) -> None:
        """Record that the socket's send buffer is full."""
        self.is_writable = False

    def resume_writing(self) -> None:
        """Record that the socket's send buffer has drained."""
        self.is_writable = True

    def data_received(self, data: bytes) -> None:
        """Pass each complete frame to frame_received(), and buffer an incomplete frame at the end, if there is one."""
        try:
            if self._buffer:
                self._buffer += data
                del self._buffer[: self._consume_frames(self._buffer)]
            elif (consumed := self._consume_frames(data)) < len(data):
                self._buffer += data[consumed:]
        except (PeerProtocolError, msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            self.fail(str(error))

    def _consume_frames(self, data: bytes | bytearray) -> int:
        """Process the complete frames at the start of `data`, and return the number of bytes consumed."""
        position = 0
        size = len(data)
        while (start := position + LENGTH_BYTES) <= size:
            (length,) = _LENGTH.unpack_from(data, position)
            if length > self.frame_bytes_max:
                raise PeerProtocolError(
                    f"Frame too large: a frame of {length} bytes was announced, and the limit is {self.frame_bytes_max}"
                )
            if size < start + length:
                break
            position = start + length
            self.frame_received(data[start:position])
            if position == size or self.transport is None or self.transport.is_closing():
                return size
        return position

    def frame_received(self, frame: bytes | bytearray) -> None:
        """Handle the payload of one complete frame. Frames arrive in the order in which they were sent."""
        raise NotImplementedError

    def fail(self, reason: str) -> None:
        raise NotImplementedError

    def send_frame(self, payload: bytes) -> None:
        """Send one frame, unless the connection is closed or closing."""
        if self.transport is not None and not self.transport.is_closing():
            self.transport.write(add_length_prefix(payload))

    def check_certificate(self, name: str) -> None:
        """If the connection uses TLS, check that the other side's certificate belongs to the node with this name.

        If it does not, send the reason to the other side, close the connection and raise PeerProtocolError.
        """
        if isinstance(self.transport, TlsLayer) and (reason := self.transport.check_node_certificate(name)):
            self.send_frame(encode_handshake(HandshakeRejected(reason)))
            self.transport.close()
            raise PeerProtocolError(reason)


def add_length_prefix(payload: bytes) -> bytes:
    """Return the payload as a frame, with its four-byte length in front."""
    return _LENGTH.pack(len(payload)) + payload


class PeerProtocolError(Exception):
    """The other end of a peer connection violated the protocol or failed the handshake."""


class SendBuffer:
    """Collects the numbered messages of one event loop iteration, so that they can be sent as one frame."""

    def __init__(self, ticks: TickScheduler, send: Callable[[EncodedItems], None]) -> None:
        self._ticks = ticks
        self._send = send
        self._items: EncodedItems = []
        self._bytes = 0

    def put(self, number: int, message: PeerRequest | PeerReply) -> None:
        """Queue a message for the next frame. It is encoded at once, which is cheaper than estimating its size."""
        encoded = encode(message)
        if not self._items:
            self._ticks.add_frame(self.flush)
        self._items.append((number, msgspec.Raw(encoded)))
        self._bytes += len(encoded)
        if self._bytes > FRAME_BYTES_SOFT:
            self.flush()

    def flush(self) -> None:
        if self._items:
            items = self._items
            self._items = []
            self._bytes = 0
            self._send(items)
