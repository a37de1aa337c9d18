"""TCP proxies in front of the nodes' peer ports, which cut, delay and disturb single links without root privileges.

Each node is started with --peer set to its proxy's address, which other nodes dial, and with --peer-listen set to the
address behind the proxy. The first frame of a connection, a Hello, names the dialing node, so each direction between
two nodes can be treated separately. A connection from a to b carries a's requests one way and b's replies the other
way.

The proxies do what a real network can do to a TCP connection, and two things that TCP would prevent:

- They reorder frames. The peer protocol allows this, because requests are numbered and may be answered in any order.
- They duplicate frames. A node drops a second reply to the same request, and messages between proposers and replicas
  are idempotent, so these are duplicated. Forwarded writes and lock requests are never duplicated: each copy
  would count as a new request, and the protocol relies on the link delivering them at most once.
"""

import asyncio
import contextlib
import random
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial

import msgspec

from kvstore.api.parsers.addresses import HostPort
from kvstore.cluster.link.frames import FRAME_BYTES_MAX, LENGTH_BYTES, decode_requests, encode
from kvstore.cluster.link.handshake import Hello, decode_handshake
from kvstore.cluster.protocol.messages.heartbeats import Heartbeat
from kvstore.cluster.protocol.messages.replication import Accept, Prepare, ReadRecord
from kvstore.cluster.runtime.tasks import Tasks
from kvstore.tools.local.cluster import HOST, PROXIED_PORT_OFFSET, Layout
from kvstore.tools.local.node_process import NodePlan

HANDSHAKE_FRAMES = 2
"""The number of handshake frames in each direction of a connection. They are never duplicated or reordered."""
QUEUED_MAX = 1_000
"""The most frames that a fault-injection proxy queues per direction of a connection.

Further frames wait in the socket, as on a slow network.
"""
REORDER_DELAY_S = 0.03
"""To simulate reordering, a proxy holds a network frame back for up to this long, so that later frames overtake it."""
DUPLICATE_DELAY_S = 0.05
"""To simulate duplication, a proxy sends a second copy of a network frame up to this long after the first."""
POLL_EVERY_S = 0.01
"""The interval at which a proxy checks whether a held or delayed frame may be sent."""
DUPLICABLE = (ReadRecord, Prepare, Accept, Heartbeat)
"""The types of peer request that are idempotent, and that a proxy may therefore deliver twice."""

Link = tuple[str, str]
"""One direction between two nodes, as (name of the sender, name of the receiver)."""


@dataclass(frozen=True, slots=True)
class LinkConditions:
    """The simulated network conditions for frames sent from one node to another."""

    is_held: bool = False
    """If True, frames are held back but not lost, as with TCP while a route is down."""
    delay_s: float = 0.0
    jitter_s: float = 0.0
    """The maximum random delay added to `delay_s` for each frame. Jitter does not reorder frames."""
    breaks: float = 0.0
    """The probability, for each forwarded frame, that the proxy breaks the connection."""
    stalls: float = 0.0
    """The probability that a frame and all frames behind it wait `stall_s` seconds, as for a TCP retransmission."""
    stall_s: float = 0.3
    reorders: float = 0.0
    """The probability that a frame is held back so that later frames overtake it."""
    doubles: float = 0.0
    """The probability that a frame is delivered twice."""


NORMAL = LinkConditions()
"""The simulated network conditions between two nodes when no fault is injected."""


@dataclass(frozen=True, slots=True)
class ProxyAddresses:
    """The two peer addresses of a node: `peer` is its proxy, which others dial, and `listen` is the node itself."""

    peer: HostPort
    listen: HostPort

    def behind_proxy(self, plan: NodePlan) -> NodePlan:
        return replace(plan, command=[*plan.command, "--peer-listen", str(self.listen)])


def proxy_addresses(layout: Layout, reserved: Layout | None = None) -> dict[str, ProxyAddresses]:
    """Return the addresses of each node of a local cluster, whose proxy takes over the node's peer port.

    The nodes themselves listen in the port range of `reserved`, or by default in that of `layout`.
    """
    first_port = (reserved or layout).base_port + PROXIED_PORT_OFFSET
    return {
        name: ProxyAddresses(HostPort(HOST, layout.peer_port(index)), HostPort(HOST, first_port + index))
        for index, name in enumerate(layout.names())
    }


def links_between(group: Sequence[str], others: Sequence[str]) -> list[Link]:
    """Return every link between two groups of nodes, in both directions."""
    return [pair for a in group for b in others for pair in ((a, b), (b, a))]


class LinkProxies:
    """The proxies for all peer links of one cluster. Use them only from the event loop on which `start` was called."""

    def __init__(self, addresses: Mapping[str, ProxyAddresses], rng: random.Random | None = None) -> None:
        self._addresses = dict(addresses)
        self.rng = rng or random.Random()
        """The source of randomness for delays, stalls, breaks, reordering and duplication."""
        self._cut: set[Link] = set()
        self._conditions: dict[Link, LinkConditions] = {}
        self._open: dict[Link, set[asyncio.WriteTransport]] = {}
        self._servers: list[asyncio.Server] = []
        self._tasks = Tasks()
        self.counters: Counter[str] = Counter()
        """How many frames or connections each kind of simulated network fault has affected so far.

        The keys are words such as "refused" and "delayed".
        """

    async def start(self) -> None:
        """Start a proxy on every node's peer address. Raise OSError if an address cannot be bound."""
        for name, address in self._addresses.items():
            server = await asyncio.start_server(partial(self._accept, name), address.peer.host, address.peer.port)
            self._servers.append(server)

    async def close(self) -> None:
        for server in self._servers:
            server.close()
        await self._tasks.cancel_all()

    # -- Controlling links -----------------------------------------------------------------------------------------

    def cut(self, sources: Iterable[str], targets: Iterable[str]) -> None:
        """Cut all links between two groups of nodes, in both directions."""
        self.cut_pairs(links_between(list(sources), list(targets)))

    def cut_pairs(self, pairs: Iterable[Link]) -> None:
        """Refuse new connections from the first node of each pair to the second, and break the existing ones."""
        for pair in set(pairs):
            self._cut.add(pair)
            for transport in self._open.get(pair, ()):
                transport.abort()
                self.counters["broken"] += 1

    def change(self, pairs: Iterable[Link], **conditions: object) -> None:
        """Set the given fields of `LinkConditions` on each link. The other fields keep their values."""
        for pair in pairs:
            self._conditions[pair] = replace(self.conditions(pair), **conditions)  # type: ignore[arg-type]

    def reconnect(self, pairs: Iterable[Link]) -> None:
        """Allow connections on links that were cut. Their other conditions, such as delays, stay in effect."""
        self._cut -= set(pairs)

    def heal(self) -> None:
        """Reconnect all links and restore normal conditions on them."""
        self._cut.clear()
        self._conditions.clear()

    def pairs(self) -> list[Link]:
        """Return all links of the cluster, in both directions."""
        return [(a, b) for a in self._addresses for b in self._addresses if a != b]

    # -- Forwarding frames -----------------------------------------------------------------------------------------

    def _accept(self, target: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = self._tasks.spawn(self._serve(target, reader, writer), f"proxy a connection to {target}")
        task.add_done_callback(lambda _: writer.transport.abort())

    async def _serve(self, target: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Forward a connection to the node `target`. The first error in either direction ends both."""
        with contextlib.suppress(OSError, EOFError, ValueError, msgspec.MsgspecError, ExceptionGroup):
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
            self._open.setdefault(pair, set()).add(writer.transport)
            try:
                async with asyncio.TaskGroup() as group:
                    group.create_task(_Direction(self, pair, reader, node_writer).run(first))
                    group.create_task(_Direction(self, (target, source), node_reader, writer).run())
            finally:
                self._open[pair].discard(writer.transport)
                node_writer.transport.abort()

    def conditions(self, pair: Link) -> LinkConditions:
        return self._conditions.get(pair, NORMAL)


class _Direction:
    """Forwards the frames of one direction of a proxied connection, and applies the link's conditions to them."""

    def __init__(
        self, links: LinkProxies, pair: Link, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        self._links = links
        self._pair = pair
        self._reader = reader
        self._writer = writer
        self._queue: asyncio.PriorityQueue[tuple[float, int, bytes]] = asyncio.PriorityQueue(QUEUED_MAX)
        """The frames waiting to be sent, as (due time, sequence number, frame)."""
        self._count = 0
        self._last_due_s = 0.0
        self._now_s = asyncio.get_running_loop().time

    async def run(self, first: bytes | None = None) -> None:
        """Forward frames until either side disconnects or a simulated fault breaks the connection, and then raise.

        `first` is the Hello frame that the proxy has already read. It is given only for the direction that carries
        requests.
        """
        async with asyncio.TaskGroup() as group:
            group.create_task(self._send_due_frames())
            if first is not None:
                await self._push(self._now_s(), first)
            try:
                while True:
                    await self._receive(await _read_frame(self._reader), is_request=first is not None)
            except EOFError:  # The end of the stream must not overtake the delayed frames.
                if not self._queue.empty():
                    await asyncio.sleep(self._last_due_s - self._now_s() + POLL_EVERY_S)
                raise

    async def _receive(self, frame: bytes, is_request: bool) -> None:
        """Queue a frame for sending, and apply the link's delays, reordering, duplication and connection breaks."""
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
            raise ConnectionAbortedError
        if conditions.stalls and draw() < conditions.stalls:
            due_s += conditions.stall_s
            counters["stalled"] += 1
        due_s = max(due_s, self._last_due_s)
        is_past_handshake = self._count >= HANDSHAKE_FRAMES  # Handshake frames must stay in order.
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
            if wait_s > 0:  # Requeue the frame, because another frame may become due before it.
                self._queue.put_nowait((due_s, number, frame))
                await asyncio.sleep(min(wait_s, POLL_EVERY_S))
                continue
            self._writer.write(frame)
            await self._writer.drain()


async def _read_frame(reader: asyncio.StreamReader) -> bytes:
    """Read one frame, including its length prefix. Raise EOFError at end of stream and ValueError if it is too long."""
    header = await reader.readexactly(LENGTH_BYTES)
    length = int.from_bytes(header, "big")
    if length > FRAME_BYTES_MAX:
        raise ValueError("Invalid frame: its length exceeds the maximum frame size.")
    return header + await reader.readexactly(length)


def duplicable_part(frame: bytes) -> bytes | None:
    """Return a copy of a request frame with only the requests that are safe to duplicate, or None if it has none."""
    requests = decode_requests(frame[LENGTH_BYTES:])
    items = [(number, request) for number, request in requests.items if isinstance(request, DUPLICABLE)]
    if not items:
        return None
    payload = encode(msgspec.structs.replace(requests, items=items))
    return len(payload).to_bytes(LENGTH_BYTES, "big") + payload
