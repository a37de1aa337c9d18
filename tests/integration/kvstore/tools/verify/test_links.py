"""Tests the proxy with which `kvstore verify` cuts, holds, delays, duplicates and reorders frames between nodes."""

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator

import pytest

from kvstore.api.parsers.addresses import HostPort
from kvstore.cluster.link.frames import RequestFrame, decode_requests, encode
from kvstore.cluster.link.handshake import Hello, NodeIdentity, encode_handshake
from kvstore.cluster.model.changes import ReadBack
from kvstore.cluster.protocol.messages.replication import Forward, Prepare, ReadRecord
from kvstore.tools.local.links import LinkProxies, ProxyAddresses, duplicable_part
from tests.support.ports import PortBlock

WAIT_S = 5.0
SILENCE_S = 0.2


def framed(payload: bytes) -> bytes:
    """Return the payload with its length prefix."""
    return len(payload).to_bytes(4, "big") + payload


def hello(name: str) -> bytes:
    """Return the first frame of a node's handshake."""
    return framed(encode_handshake(Hello(NodeIdentity(1, "c", name, "i", "", "h:1"), "b", b"nonce")))


async def read_frame(reader: asyncio.StreamReader) -> bytes:
    """Read the next frame, and return it without its length prefix."""
    header = await asyncio.wait_for(reader.readexactly(4), WAIT_S)
    return await asyncio.wait_for(reader.readexactly(int.from_bytes(header, "big")), WAIT_S)


class ProxiedLink:
    """A link from node a to node b through the proxy. The test plays both nodes."""

    def __init__(self) -> None:
        self.ports = PortBlock()
        base = self.ports.base
        self.addresses = {
            name: ProxyAddresses(HostPort("127.0.0.1", base + index), HostPort("127.0.0.1", base + 10 + index))
            for index, name in enumerate(("a", "b"))
        }
        self.proxies = LinkProxies(self.addresses, random.Random(3))
        self._writers: list[asyncio.StreamWriter] = []
        self.accepted: asyncio.Queue[tuple[asyncio.StreamReader, asyncio.StreamWriter]] = asyncio.Queue()

    async def start(self) -> None:
        await self.proxies.start()
        listen = self.addresses["b"].listen

        async def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            self._writers.append(writer)
            await self.accepted.put((reader, writer))

        self.server = await asyncio.start_server(accept, listen.host, listen.port)

    async def connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Connect to node b as node a, and send the Hello frame."""
        peer = self.addresses["b"].peer
        reader, writer = await asyncio.open_connection(peer.host, peer.port)
        writer.write(hello("a"))
        self._writers.append(writer)  # A writer closes its connection when it is garbage collected.
        return reader, writer

    async def connect_with_handshake(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter, asyncio.StreamReader]:
        """Connect and send the handshake frames. Return node a's reader and writer, and node b's reader."""
        reader, writer = await self.connect()
        b_reader, _ = await asyncio.wait_for(self.accepted.get(), WAIT_S)
        writer.write(framed(b"proof"))
        await read_frame(b_reader)
        assert await read_frame(b_reader) == b"proof"
        return reader, writer, b_reader

    async def close(self) -> None:
        self.server.close()
        await self.proxies.close()
        self.ports.release()


@pytest.fixture
async def link() -> AsyncIterator[ProxiedLink]:
    link = ProxiedLink()
    await link.start()
    yield link
    await link.close()


async def test_frames_pass_in_both_directions(link: ProxiedLink) -> None:
    reader, writer = await link.connect()
    b_reader, b_writer = await asyncio.wait_for(link.accepted.get(), WAIT_S)
    assert framed(await read_frame(b_reader)) == hello("a")
    writer.write(framed(b"one") + framed(b"two"))
    b_writer.write(framed(b"three"))
    assert [await read_frame(b_reader), await read_frame(b_reader), await read_frame(reader)] == [
        b"one",
        b"two",
        b"three",
    ]


async def test_cut_closes_open_connections_and_refuses_new_ones(link: ProxiedLink) -> None:
    reader, _, b_reader = await link.connect_with_handshake()
    link.proxies.cut(["a"], ["b"])
    with pytest.raises((asyncio.IncompleteReadError, ConnectionError)):
        await read_frame(b_reader)
    with pytest.raises((asyncio.IncompleteReadError, ConnectionError)):
        await read_frame(reader)
    reader, _ = await link.connect()
    with pytest.raises((asyncio.IncompleteReadError, ConnectionError)):
        await read_frame(reader)
    assert link.proxies.counters["refused"] == 1
    link.proxies.reconnect([("a", "b"), ("b", "a")])
    await link.connect_with_handshake()


async def test_held_frames_arrive_later_and_do_not_block_the_other_direction(link: ProxiedLink) -> None:
    reader, writer = await link.connect()
    b_reader, b_writer = await asyncio.wait_for(link.accepted.get(), WAIT_S)
    await read_frame(b_reader)
    link.proxies.change([("a", "b")], is_held=True)
    writer.write(framed(b"late"))
    b_writer.write(framed(b"reply"))
    assert await read_frame(reader) == b"reply"
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(b_reader.read(1), SILENCE_S)
    link.proxies.change([("a", "b")], is_held=False)
    assert await read_frame(b_reader) == b"late"


async def test_delayed_frames_keep_their_order(link: ProxiedLink) -> None:
    _, writer, b_reader = await link.connect_with_handshake()
    link.proxies.change(link.proxies.pairs(), delay_s=0.05, jitter_s=0.1)
    start_s = asyncio.get_running_loop().time()
    sent = [f"{number}".encode() for number in range(20)]
    writer.write(b"".join(framed(payload) for payload in sent))
    assert [await read_frame(b_reader) for _ in sent] == sent
    assert asyncio.get_running_loop().time() - start_s > 0.05
    assert link.proxies.counters["delayed"] == len(sent)


async def test_reordered_frames_all_arrive_in_a_different_order(link: ProxiedLink) -> None:
    _, writer, b_reader = await link.connect_with_handshake()
    link.proxies.change(link.proxies.pairs(), reorders=0.5)
    sent = [f"{number:02}".encode() for number in range(50)]
    writer.write(b"".join(framed(payload) for payload in sent))
    received = [await read_frame(b_reader) for _ in sent]
    assert sorted(received) == sent
    assert received != sent


async def test_handshake_is_neither_duplicated_nor_reordered(link: ProxiedLink) -> None:
    link.proxies.change(link.proxies.pairs(), reorders=1.0, doubles=1.0)
    _, writer = await link.connect()
    b_reader, _ = await asyncio.wait_for(link.accepted.get(), WAIT_S)
    writer.write(framed(b"proof"))
    assert framed(await read_frame(b_reader)) == hello("a")
    assert await read_frame(b_reader) == b"proof"


async def test_lossy_link_breaks_its_connection(link: ProxiedLink) -> None:
    _, writer, b_reader = await link.connect_with_handshake()
    link.proxies.change(link.proxies.pairs(), breaks=1.0)
    writer.write(framed(b"x"))
    with pytest.raises((asyncio.IncompleteReadError, ConnectionError)):
        await read_frame(b_reader)
    assert link.proxies.counters["broken"] == 1


async def test_replies_are_duplicated_as_whole_frames(link: ProxiedLink) -> None:
    reader, _ = await link.connect()
    _, b_writer = await asyncio.wait_for(link.accepted.get(), WAIT_S)
    b_writer.write(framed(b"welcome") + framed(b"ready"))
    assert [await read_frame(reader), await read_frame(reader)] == [b"welcome", b"ready"]
    link.proxies.change(link.proxies.pairs(), doubles=1.0)
    b_writer.write(framed(b"reply"))
    assert [await read_frame(reader), await read_frame(reader)] == [b"reply", b"reply"]


async def test_connection_that_sends_garbage_is_closed_and_the_proxy_keeps_working(link: ProxiedLink) -> None:
    peer = link.addresses["b"].peer
    for garbage in (framed(b"noise"), b"\xff\xff\xff\xff", b"GET / HTTP/1.1\r\n\r\n"):
        reader, writer = await asyncio.open_connection(peer.host, peer.port)
        writer.write(garbage)
        if len(garbage) > 4:
            writer.write_eof()
        with contextlib.suppress(ConnectionError):
            assert await asyncio.wait_for(reader.read(), WAIT_S) == b""
    await link.connect_with_handshake()


def test_forwarded_request_is_never_duplicated() -> None:
    forward = Forward(b"k", ReadBack(), 2, 1000)
    mixed = RequestFrame(4, 5, 6, [(1, forward), (2, Prepare(b"k", 7)), (3, ReadRecord(b"k", True))])
    duplicate = duplicable_part(framed(encode(mixed)))
    assert duplicate is not None
    requests = decode_requests(duplicate[4:])
    assert (requests.epoch, requests.fingerprint, requests.sent_ms) == (4, 5, 6)
    assert [number for number, _ in requests.items] == [2, 3]
    assert duplicable_part(framed(encode(RequestFrame(4, 5, 6, [(1, forward)])))) is None
