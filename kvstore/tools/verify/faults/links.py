"""A proxy in front of every node's peer address: single links are cut, slowed and disturbed, without any rights.

Nodes are started with --peer (where others dial: the proxy) and --peer-listen (where they listen: behind it). Who
dials is told by the first frame, a Hello, so each direction between two nodes can be treated by itself. A connection
from a to b carries the requests of a and, the other way, the replies of b.

What a link may do is what a network may do to TCP, with two exceptions that go further than TCP lets a network go:

    reordered     frames overtake one another. Requests are numbered and answered in any order, so that is legal
    duplicated    a frame comes twice. The second reply to a number is dropped, and messages between proposers and
                  replicas are made to be repeated, so those are doubled. A change that is handed to a primary
                  (Forward) and steps of locks are not: each is a wish of its own, and that the link never doubles
                  one is what the protocol rests on
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

import msgspec

from kvstore.api.addresses import HostPort
from kvstore.cluster.link.frames import FRAME_BYTES_MAX, LENGTH_BYTES, decode_requests, encode
from kvstore.cluster.link.handshake import Hello, decode_handshake
from kvstore.cluster.protocol.heartbeat_messages import Heartbeat
from kvstore.cluster.protocol.messages import Accept, Prepare, ReadRecord

HANDSHAKE_FRAMES = 2
"""In each direction: Hello and Proof, Welcome and Ready. They are neither doubled nor moved."""
QUEUED_MAX = 1_000
"""Frames of one direction of one connection: what doesn't fit waits in its socket, as on a slow network."""
REORDER_DELAY_S = 0.03
"""How long at most a frame is held so that others overtake it."""
DUPLICATE_DELAY_S = 0.05
"""How much later at most its double comes."""
POLL_EVERY_S = 0.01
"""How often a direction that is held up looks whether it still is."""
CLOSE_WITHIN_S = 5.0
DUPLICABLE = (ReadRecord, Prepare, Accept, Heartbeat)

Link = tuple[str, str]
"""(from, to)"""


@dataclass(frozen=True, slots=True)
class LinkConditions:
    """What happens to the frames on their way from one node to another."""

    is_held: bool = False
    """Nothing gets through for now; nothing is lost either, as with TCP while a route is away."""
    delay_s: float = 0.0
    jitter_s: float = 0.0
    """Up to so much more, each frame anew; the order stays."""
    breaks: float = 0.0
    """The chance that a frame breaks its connection."""
    stalls: float = 0.0
    """The chance that a frame, and all behind it, waits for a lost packet to be sent again."""
    stall_s: float = 0.3
    reorders: float = 0.0
    """The chance that later frames overtake this one."""
    doubles: float = 0.0
    """The chance that it comes twice."""


NORMAL = LinkConditions()


@dataclass(frozen=True, slots=True)
class ProxyAddresses:
    """Where a node is dialled by the others, and where it listens itself."""

    peer: HostPort
    listen: HostPort


def links_between(group: Sequence[str], others: Sequence[str]) -> list[Link]:
    """Every link from one group to the other, in both directions."""
    return [pair for a in group for b in others for pair in ((a, b), (b, a))]


class LinkProxies:
    """The proxies of one cluster. Everything runs on the event loop that start() was called on."""

    def __init__(self, addresses: Mapping[str, ProxyAddresses], rng: random.Random | None = None) -> None:
        self._addresses = dict(addresses)
        self.rng = rng or random.Random()
        """What chances are taken from."""
        self._cut: set[Link] = set()
        self._conditions: dict[Link, LinkConditions] = {}
        self._open: dict[Link, set[asyncio.WriteTransport]] = {}
        self._servers: list[asyncio.Server] = []
        self._tasks: set[asyncio.Task[None]] = set()
        self.counters: Counter[str] = Counter()
        """What has happened to frames and connections so far, by word: refused, broken, held, delayed, ..."""

    async def start(self) -> None:
        """Listens at every peer address. Raises OSError."""
        for name, address in self._addresses.items():
            self._servers.append(await self._listen(name, address))

    async def close(self) -> None:
        """Ends everything."""
        for server in self._servers:
            server.close()
        for task in list(self._tasks):
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=CLOSE_WITHIN_S)

    # -- what happens to links -------------------------------------------------------------------------------------

    def cut(self, sources: Iterable[str], targets: Iterable[str]) -> None:
        """From now on nobody of the one group reaches anybody of the other, in either direction."""
        self.cut_pairs(links_between(list(sources), list(targets)))

    def cut_pairs(self, pairs: Iterable[Link]) -> None:
        """From now on the first of each pair can't connect to the second. What is open breaks."""
        pairs = set(pairs)
        self._cut |= pairs
        for pair in pairs:
            for transport in self._open.get(pair, ()):
                transport.abort()
                self.counters["broken"] += 1

    def change(self, pairs: Iterable[Link], **conditions: object) -> None:
        """From now on the weather on the way from the first of each pair to the second is like this in addition."""
        for pair in pairs:
            self._conditions[pair] = replace(self._conditions.get(pair, NORMAL), **conditions)  # type: ignore[arg-type]

    def reconnect(self, pairs: Iterable[Link]) -> None:
        """Connections between these come about again; the weather stays."""
        self._cut -= set(pairs)

    def heal(self) -> None:
        """All links work again as links should."""
        self._cut.clear()
        self._conditions.clear()

    def pairs(self) -> list[Link]:
        """All there are."""
        return [(a, b) for a in self._addresses for b in self._addresses if a != b]

    # -- what passes -----------------------------------------------------------------------------------------------

    async def _listen(self, target: str, address: ProxyAddresses) -> asyncio.Server:
        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            task = asyncio.current_task()
            assert task is not None
            self._tasks.add(task)
            try:
                with contextlib.suppress(OSError, EOFError, ValueError, msgspec.MsgspecError):
                    await self._serve(target, reader, writer)
            except asyncio.CancelledError:  # close(); a handler that ends cancelled is logged as a fault
                pass
            finally:
                self._tasks.discard(task)
                writer.transport.abort()

        return await asyncio.start_server(serve, address.peer.host, address.peer.port)

    async def _serve(self, target: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        first = await _read_frame(reader)
        greeting = decode_handshake(first[LENGTH_BYTES:])
        if not isinstance(greeting, Hello):
            return
        source = greeting.identity.name
        pair = source, target
        if pair in self._cut:
            self.counters["refused"] += 1
            return
        listen = self._addresses[target].listen
        node_reader, node_writer = await asyncio.open_connection(listen.host, listen.port)
        transports = self._open.setdefault(pair, set())
        transports.add(writer.transport)
        requests = _Direction(self, pair, reader, node_writer)
        replies = _Direction(self, (target, source), node_reader, writer)
        pumps = [asyncio.ensure_future(requests.run(first)), asyncio.ensure_future(replies.run())]
        try:
            await asyncio.wait(pumps, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for pump in pumps:
                pump.cancel()
            await asyncio.gather(*pumps, return_exceptions=True)
            transports.discard(writer.transport)
            node_writer.transport.abort()

    def conditions(self, pair: Link) -> LinkConditions:
        """As it is now."""
        return self._conditions.get(pair, NORMAL)


class _Direction:
    """The frames of one direction of one connection, from where they come in to where they leave."""

    def __init__(
        self, links: LinkProxies, pair: Link, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        self._links = links
        self._pair = pair
        self._reader = reader
        self._writer = writer
        self._queue: asyncio.PriorityQueue[tuple[float, int, bytes]] = asyncio.PriorityQueue(QUEUED_MAX)
        """(when it leaves, its number, the frame)."""
        self._count = 0
        self._last_due_s = 0.0
        self._now_s = asyncio.get_running_loop().time

    async def run(self, first: bytes | None = None) -> None:
        """Until either end is gone, or the weather breaks the connection.

        first: the Hello that was read already, which makes it the direction of requests.
        """
        with contextlib.suppress(OSError, EOFError, _Broken):
            async with asyncio.TaskGroup() as group:
                sender = group.create_task(self._send_due_frames())
                try:
                    if first is not None:
                        await self._push(self._now_s(), first)
                    while True:
                        await self._receive(await _read_frame(self._reader), is_request=first is not None)
                finally:
                    sender.cancel()

    async def _receive(self, frame: bytes, is_request: bool) -> None:
        """Decides when the frame leaves, and how often."""
        conditions = self._links.conditions(self._pair)
        counters = self._links.counters
        draw = self._links.rng.random
        due_s = self._now_s()
        if conditions.delay_s or conditions.jitter_s:
            due_s += conditions.delay_s + draw() * conditions.jitter_s
            counters["delayed"] += 1
        if conditions.breaks and draw() < conditions.breaks:
            counters["broken"] += 1
            self._writer.transport.abort()
            raise _Broken
        if conditions.stalls and draw() < conditions.stalls:
            due_s += conditions.stall_s
            counters["stalled"] += 1
        due_s = max(due_s, self._last_due_s)
        is_past_handshake = self._count >= HANDSHAKE_FRAMES  # the handshake has an order
        if is_past_handshake and conditions.reorders and draw() < conditions.reorders:
            counters["reordered"] += 1
            await self._push(due_s + draw() * REORDER_DELAY_S, frame)
        else:
            self._last_due_s = due_s
            await self._push(due_s, frame)
        if is_past_handshake and conditions.doubles and draw() < conditions.doubles:
            duplicate = duplicable_part(frame) if is_request else frame
            if duplicate is not None:
                counters["doubled"] += 1
                await self._push(due_s + draw() * DUPLICATE_DELAY_S, duplicate)

    async def _push(self, due_s: float, frame: bytes) -> None:
        self._count += 1
        await self._queue.put((due_s, self._count, frame))

    async def _send_due_frames(self) -> None:
        while True:
            due_s, number, frame = await self._queue.get()
            wait_s = due_s - self._now_s()
            if self._links.conditions(self._pair).is_held:
                self._links.counters["held"] += 1
                wait_s = POLL_EVERY_S
            if wait_s > 0:  # in its place again, for others may overtake it meanwhile
                self._queue.put_nowait((due_s, number, frame))
                await asyncio.sleep(min(wait_s, POLL_EVERY_S))
                continue
            self._writer.write(frame)
            await self._writer.drain()


class _Broken(Exception):
    """The weather has broken the connection."""


async def _read_frame(reader: asyncio.StreamReader) -> bytes:
    """One frame with its length in front. Raises EOFError at the end, ValueError for what is no frame."""
    header = await reader.readexactly(LENGTH_BYTES)
    length = int.from_bytes(header, "big")
    if length > FRAME_BYTES_MAX:
        raise ValueError("no frame is that long")
    return header + await reader.readexactly(length)


def duplicable_part(frame: bytes) -> bytes | None:
    """The frame without what must not come twice; None when nothing is left of it."""
    requests = decode_requests(frame[LENGTH_BYTES:])
    items = [(number, request) for number, request in requests.items if isinstance(request, DUPLICABLE)]
    if not items:
        return None
    payload = encode(msgspec.structs.replace(requests, items=items))
    return len(payload).to_bytes(LENGTH_BYTES, "big") + payload
