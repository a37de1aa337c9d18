"""Generates HTTP load on raw keep-alive connections, with one request at a time on each connection.

The clients are asyncio protocols and use no HTTP library, so that they leave most of a small machine's CPU to the
servers. There are two kinds of load:

- Closed loop (`run_closed_loop`): each client sends its next request when the previous response arrives, so a slow
  server receives fewer requests.
- Open loop (`OpenLoopLoad`): requests are sent at a fixed rate, however slowly the server responds. Each request takes
  an idle connection or opens a new one, and a timeout closes the connection. Latency is measured from the request's
  scheduled time, so a generator that falls behind does not make the server look faster.
"""

import asyncio
import ssl
import time
from array import array
from collections.abc import Callable, Generator, Iterable, Iterator
from dataclasses import dataclass, field
from itertools import chain, cycle
from typing import cast

import uvloop

SEND_INTERVAL_S = 0.001
"""How often the open-loop generator sends the requests that have become due."""
TIMEOUT_CHECK_S = 0.02
"""How often the open-loop generator checks the pending requests for timeouts."""
CONNECTIONS_MAX = 12_000
"""The connection limit of the open-loop generator. A request that finds no free connection counts as failed."""
HANDSHAKES_MAX = 100
"""The most TLS connections that it opens at once. A handshake costs the generator more than it costs a node."""
CONNECT_BATCH = 100
HEADERS_END = b"\r\n\r\n"

Addresses = list[tuple[str, int]]
Script = Generator[bytes, bytes]
"""The behaviour of one client: a generator that yields requests and receives the complete responses. It may end."""
RequestFactory = Callable[[int], bytes]
"""A function that returns the bytes of the request with a given number."""
OnEnd = Callable[[int, int], None]
"""A callback that receives each request's number and response status. The status is 0 if no response arrived."""


def is_complete_response(buffer: bytes) -> bool:
    """Return True if the buffer holds a complete HTTP response, judging by its Content-Length or its last chunk."""
    end = buffer.find(HEADERS_END)
    if end < 0:
        return False
    headers = buffer[:end].lower()
    _, has_length, rest = headers.partition(b"content-length: ")
    if has_length:
        return len(buffer) >= end + len(HEADERS_END) + int(rest.split(b"\r", 1)[0])
    return b"transfer-encoding: chunked" not in headers or buffer.endswith(b"0\r\n\r\n")


class Latencies:
    """Stores every latency sample, at eight bytes each, so that percentiles are exact."""

    def __init__(self, seconds: Iterable[float] = ()) -> None:
        self._seconds = array("d", seconds)
        self._is_sorted = False

    def __len__(self) -> int:
        return len(self._seconds)

    def add(self, seconds: float) -> None:
        self._seconds.append(seconds)
        self._is_sorted = False

    def __iter__(self) -> Iterator[float]:
        return iter(self._seconds)

    def percentile_ms(self, share: float) -> float:
        """Return the nearest-rank percentile for a share from 0 to 1, in milliseconds. Return 0 without samples."""
        if not self._seconds:
            return 0.0
        if not self._is_sorted:
            self._seconds = array("d", sorted(self._seconds))
            self._is_sorted = True
        rank = -int(-share * len(self._seconds) // 1)  # This rounds up.
        return 1000 * self._seconds[min(max(rank, 1), len(self._seconds)) - 1]


@dataclass
class LoadStats:
    """The outcomes and latencies of the requests of one run."""

    seconds: float
    offered: int = 0
    succeeded: Latencies = field(default_factory=Latencies)
    """The latencies of the requests that got a 2xx response before the timeout."""
    rejected: Latencies = field(default_factory=Latencies)
    """The latencies of the requests that got a 429 or 503 response with a Retry-After header."""
    unanswered: int = 0
    """The number of requests that timed out or lost their connection."""
    unsent: int = 0
    """The number of requests that were not sent because the connection limit was reached."""
    other: dict[int, int] = field(default_factory=dict)
    """The number of all other responses, by status."""
    send_lag: Latencies = field(default_factory=Latencies)
    """How far the open-loop generator was behind its schedule each time that it sent requests."""
    longest_gap_s: float = 0.0
    """The longest time between two 2xx responses."""
    last_success_s: float = 0.0
    """The time of the latest 2xx response, or 0 before the first."""

    @property
    def goodput(self) -> float:
        """The number of requests per second that got a 2xx response before the timeout."""
        return len(self.succeeded) / self.seconds

    @property
    def failed(self) -> int:
        """The number of requests that did not get a 2xx response before the timeout."""
        return len(self.rejected) + self.unanswered + self.unsent + sum(self.other.values())

    def record_response(self, latency_s: float, now_s: float, status: int, may_retry: bool) -> None:
        """Record a response that arrived before the timeout."""
        if 200 <= status < 300:
            self.succeeded.add(latency_s)
            self.longest_gap_s = max(self.longest_gap_s, now_s - (self.last_success_s or now_s))
            self.last_success_s = now_s
        elif status in (429, 503) and may_retry:
            self.rejected.add(latency_s)
        else:
            self.other[status] = self.other.get(status, 0) + 1


class _ClosedLoopClient(asyncio.Protocol):
    """Runs one script on one connection, until the script ends or the client is stopped."""

    def __init__(self, script: Script, stats: LoadStats, is_over: asyncio.Future[None]) -> None:
        self._script = script
        self._stats = stats
        self._is_over = is_over
        self._buffer = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # uvloop's transport is not a subclass.

    def begin(self) -> None:
        """Send the first request. This is called after all clients have connected, so handshakes are not measured."""
        request = next(self._script, None)
        if request is None or self._is_over.done():
            self.stop()
        else:
            self._send(request)

    def data_received(self, data: bytes) -> None:
        buffer = self._buffer + data if self._buffer else data
        if not is_complete_response(buffer):
            self._buffer = buffer
            return
        self._buffer = b""
        now_s = time.perf_counter()
        self._stats.record_response(now_s - self._sent_s, now_s, int(buffer[9:12]), b"Retry-After" in buffer)
        try:
            request = self._script.send(buffer)
        except StopIteration:
            self.stop()
        else:
            self._send(request)

    def connection_lost(self, exc: Exception | None) -> None:
        if not self._is_over.done():  # The server closed the connection.
            self._stats.unanswered += 1
            self._is_over.set_result(None)

    def stop(self) -> None:
        """Close the connection. A request that is still in flight counts as neither a success nor a failure."""
        if not self._is_over.done():
            self._is_over.set_result(None)
            self._transport.abort()

    def _send(self, request: bytes) -> None:
        self._sent_s = time.perf_counter()
        self._stats.offered += 1
        self._transport.write(request)


async def _run_closed_loop(
    addresses: Addresses, scripts: list[Script], seconds: float | None, tls: ssl.SSLContext | None
) -> LoadStats:
    loop = asyncio.get_running_loop()
    stats = LoadStats(0.0)
    ends = [loop.create_future() for _ in scripts]
    clients = []
    for number, (script, end) in enumerate(zip(scripts, ends, strict=True)):
        host, port = addresses[number % len(addresses)]
        _, client = await loop.create_connection(
            lambda s=script, e=end: _ClosedLoopClient(s, stats, e), host, port, ssl=tls
        )  # type: ignore[misc]
        clients.append(client)
    began_s = time.perf_counter()
    for client in clients:
        client.begin()
    await asyncio.wait(ends, timeout=seconds)
    stats.seconds = time.perf_counter() - began_s
    for client in clients:
        client.stop()
    return stats


def run_closed_loop(
    addresses: Addresses, scripts: list[Script], seconds: float | None, tls: ssl.SSLContext | None = None
) -> LoadStats:
    """Run one client per script, spread over the addresses, for `seconds` or, if None, until all scripts end."""
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        return runner.run(_run_closed_loop(addresses, scripts, seconds, tls))


class _OpenLoopConnection(asyncio.Protocol):
    """A connection of the open-loop generator. It carries one request at a time."""

    __slots__ = ("_buffer", "_load", "due_s", "host", "number", "transport")

    def __init__(self, load: OpenLoopLoad, host: int, number: int = -1, due_s: float = 0.0) -> None:
        """Create a connection for the request with the given number, or an idle connection if the number is -1."""
        self._load = load
        self.host = host
        self._buffer = b""
        self.number = number
        self.due_s = due_s
        self.transport: asyncio.Transport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)

    def send(self, number: int, due_s: float, request: bytes) -> None:
        assert self.transport is not None
        self.number = number
        self.due_s = due_s
        self.transport.write(request)

    def data_received(self, data: bytes) -> None:
        buffer = self._buffer + data if self._buffer else data
        if not is_complete_response(buffer):
            self._buffer = buffer
            return
        self._buffer = b""
        headers = buffer[: buffer.find(HEADERS_END)]
        self._load.on_response(self, int(headers[9:12]), b"Retry-After" in headers, b"Connection: close" not in headers)

    def connection_lost(self, exc: Exception | None) -> None:
        self._load.on_connection_lost(self)


class OpenLoopLoad:
    """Sends requests at a fixed rate for a fixed time, regardless of how fast the servers respond."""

    def __init__(
        self,
        addresses: Addresses,
        make_request: RequestFactory,
        *,
        rate: float,
        seconds: float,
        timeout_s: float,
        connections_max: int = CONNECTIONS_MAX,
        on_end: OnEnd = lambda number, status: None,
        tls: ssl.SSLContext | None = None,
    ) -> None:
        """Prepare a run of `rate` requests per second in total, which go to the addresses in rotation."""
        self._addresses = addresses
        self._make_request = make_request
        self._rate = rate
        self._timeout_s = timeout_s
        self._connections_max = connections_max
        self._on_end = on_end
        self._tls = tls
        self._idle: list[list[_OpenLoopConnection]] = [[] for _ in addresses]
        self._host_cycle = cycle(range(len(addresses)))
        self._waiting: dict[int, _OpenLoopConnection] = {}
        """The connection of each pending request by request number, in the order in which the requests were due."""
        self._opening: set[asyncio.Task[None]] = set()
        self._refusing_hosts: set[int] = set()
        """The indexes of the hosts that refused a connection. They are skipped unless all hosts have refused."""
        self._connections = 0
        self.stats = LoadStats(seconds)

    async def open(self, connections: int) -> None:
        """Open connections before the measurement starts, because a burst of new connections is a load in itself."""
        for first in range(0, connections, CONNECT_BATCH):
            hosts = (next(self._host_cycle) for _ in range(first, min(first + CONNECT_BATCH, connections)))
            opening = [self._open(_OpenLoopConnection(self, host)) for host in hosts]
            self._connections += len(opening)
            await asyncio.gather(*opening)

    async def run(self) -> LoadStats:
        """Send all requests on schedule, wait until each has a response or has timed out, and return the statistics."""
        began_s = time.perf_counter()
        sent = 0
        next_sweep_s = began_s
        total = int(self._rate * self.stats.seconds)
        while sent < total or self._waiting:
            now_s = time.perf_counter()
            due = min(int((now_s - began_s) * self._rate) + 1, total)
            for number in range(sent, due):
                self._send(number, began_s + number / self._rate)
            if sent < due:
                self.stats.send_lag.add(now_s - began_s - sent / self._rate)
            sent = due
            if now_s >= next_sweep_s:
                next_sweep_s = now_s + TIMEOUT_CHECK_S
                self._time_out_requests(now_s - self._timeout_s)
            await asyncio.sleep(SEND_INTERVAL_S)
        for connection in chain.from_iterable(self._idle):
            if connection.transport is not None:
                connection.transport.abort()
        return self.stats

    def _send(self, number: int, due_s: float) -> None:
        self.stats.offered += 1
        host = next(
            host
            for host in self._host_cycle
            if host not in self._refusing_hosts or len(self._refusing_hosts) == len(self._idle)
        )
        idle = self._idle[host]
        while idle:
            connection = idle.pop()
            if connection.transport is not None and not connection.transport.is_closing():
                self._waiting[number] = connection
                connection.send(number, due_s, self._make_request(number))
                return
        if self._connections >= self._connections_max or (self._tls and len(self._opening) >= HANDSHAKES_MAX):
            self.stats.unsent += 1
            self._on_end(number, 0)
            return
        self._connections += 1
        self._waiting[number] = connection = _OpenLoopConnection(self, host, number, due_s)
        opening = asyncio.get_running_loop().create_task(self._open(connection))
        self._opening.add(opening)
        opening.add_done_callback(self._opening.discard)

    async def _open(self, connection: _OpenLoopConnection) -> None:
        try:
            address = self._addresses[connection.host]
            await asyncio.get_running_loop().create_connection(lambda: connection, *address, ssl=self._tls)
        except OSError as error:
            if isinstance(error, ConnectionRefusedError):
                self._refusing_hosts.add(connection.host)
            self.on_connection_lost(connection)
            return
        if connection.number < 0:  # The connection was opened in advance, or its request has timed out.
            self._idle[connection.host].append(connection)
        else:
            connection.send(connection.number, connection.due_s, self._make_request(connection.number))

    def on_response(self, connection: _OpenLoopConnection, status: int, may_retry: bool, keep_alive: bool) -> None:
        """Record a response, and return its connection to the idle pool unless the server is closing it."""
        number = connection.number
        connection.number = -1
        if self._waiting.pop(number, None) is not None:
            now_s = time.perf_counter()
            if (latency_s := now_s - connection.due_s) > self._timeout_s:
                self._record_unanswered(number, status)
            else:
                self.stats.record_response(latency_s, now_s, status, may_retry)
                self._on_end(number, status)
        if not keep_alive and connection.transport is not None:
            connection.transport.close()
        else:
            self._idle[connection.host].append(connection)

    def on_connection_lost(self, connection: _OpenLoopConnection) -> None:
        """Handle a closed connection. If a request was pending on it, count that request as unanswered."""
        self._connections -= 1
        if connection.number >= 0 and self._waiting.pop(connection.number, None) is not None:
            self._record_unanswered(connection.number)

    def _time_out_requests(self, due_before_s: float) -> None:
        while self._waiting:
            number, connection = next(iter(self._waiting.items()))
            if connection.due_s > due_before_s:
                break
            del self._waiting[number]
            self._record_unanswered(number)
            connection.number = -1
            if connection.transport is not None:
                connection.transport.abort()

    def _record_unanswered(self, number: int, status: int = 0) -> None:
        self.stats.unanswered += 1
        self._on_end(number, status)
