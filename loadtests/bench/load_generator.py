"""The load: clients on raw keep-alive connections, one request at a time on each.

Built on asyncio protocols, not on a client library, so that on a small machine the client leaves the processor to the
servers. Clients come in two kinds:

    patient      a closed loop: each sends its next request when the last is answered, so a slow server is asked less
    impatient    an open loop: requests come at a fixed rate, however slowly they are answered, as those of strangers
                 do; each takes an idle connection or opens one, and a client hangs up on what is not answered in time.
                 Latencies count from the moment at which the request was due, so that a loop which falls behind does
                 not flatter the server
"""

from __future__ import annotations

import asyncio
import ssl
import time
from array import array
from collections.abc import Callable, Generator
from dataclasses import dataclass, field
from itertools import cycle
from typing import cast

import uvloop

SEND_INTERVAL_S = 0.001
"""How often the requests that have become due are sent."""
TIMEOUT_CHECK_S = 0.02
"""How often the patience of those who wait is looked at."""
CONNECTIONS_MAX = 12_000
"""Of impatient clients; a request that finds none free counts as one that nobody answered."""
CONNECT_BATCH = 100
HEADERS_END = b"\r\n\r\n"

Addresses = list[tuple[str, int]]
Script = Generator[bytes, bytes, None]
"""What one client does: yields a request, and is sent the whole answer. It may end."""
RequestFactory = Callable[[int], bytes]
"""The bytes of the request of that number."""
OnEnd = Callable[[int, int], None]
"""Of each request its number and the status that it was answered with; 0 where it was not answered in time."""


def is_complete_response(buffer: bytes) -> bool:
    """Whether the one answer that is under way has come to its end: by its length, or its last chunk."""
    end = buffer.find(HEADERS_END)
    if end < 0:
        return False
    headers = buffer[:end].lower()
    _, has_length, rest = headers.partition(b"content-length: ")
    if has_length:
        return len(buffer) >= end + len(HEADERS_END) + int(rest.split(b"\r", 1)[0])
    return b"transfer-encoding: chunked" not in headers or buffer.endswith(b"0\r\n\r\n")


class Latencies:
    """Every single one, so that percentiles are exact; eight bytes each."""

    def __init__(self) -> None:
        self._seconds = array("d")
        self._is_sorted = True

    def __len__(self) -> int:
        return len(self._seconds)

    def add(self, seconds: float) -> None:
        """One more."""
        self._seconds.append(seconds)
        self._is_sorted = False

    def percentile_ms(self, share: float) -> float:
        """The least that at least this share of them does not exceed (nearest rank), in milliseconds; 0 of none."""
        if not self._seconds:
            return 0.0
        if not self._is_sorted:
            self._seconds = array("d", sorted(self._seconds))
            self._is_sorted = True
        rank = -int(-share * len(self._seconds) // 1)  # rounded up
        return 1000 * self._seconds[min(max(rank, 1), len(self._seconds)) - 1]


@dataclass
class LoadStats:
    """What became of the requests of one run."""

    seconds: float
    offered: int = 0
    succeeded: Latencies = field(default_factory=Latencies)
    """Of those answered 2xx within the patience, how long they took."""
    rejected: Latencies = field(default_factory=Latencies)
    """The same of those answered 429 or 503 with Retry-After."""
    unanswered: int = 0
    """Not answered within the patience, or cut off."""
    unsent: int = 0
    """Those that found no connection."""
    other: dict[int, int] = field(default_factory=dict)
    """Other answers by status."""
    send_lag: Latencies = field(default_factory=Latencies)
    """How late impatient clients themselves were, each time that they sent some."""
    longest_gap_s: float = 0.0
    """The longest time in which nobody was answered 2xx."""
    last_success_s: float = 0.0
    """When the last 2xx came; 0 before the first."""

    @property
    def goodput(self) -> float:
        """Requests answered 2xx in time, per second."""
        return len(self.succeeded) / self.seconds

    @property
    def failed(self) -> int:
        """All that were answered otherwise, or not at all."""
        return len(self.rejected) + self.unanswered + self.unsent + sum(self.other.values())

    def record_response(self, latency_s: float, now_s: float, status: int, may_retry: bool) -> None:
        """An answer came in time."""
        if 200 <= status < 300:
            self.succeeded.add(latency_s)
            self.longest_gap_s = max(self.longest_gap_s, now_s - (self.last_success_s or now_s))
            self.last_success_s = now_s
        elif status in (429, 503) and may_retry:
            self.rejected.add(latency_s)
        else:
            self.other[status] = self.other.get(status, 0) + 1


class _ClosedLoopClient(asyncio.Protocol):
    """Goes through its script, until that ends or it is stopped."""

    def __init__(self, script: Script, stats: LoadStats, is_over: asyncio.Future[None]) -> None:
        self._script = script
        self._stats = stats
        self._is_over = is_over
        self._buffer = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # uvloop's is one by duck typing

    def begin(self) -> None:
        """Once all are connected: handshakes are not what is measured."""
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
        if not self._is_over.done():  # the server went away
            self._stats.unanswered += 1
            self._is_over.set_result(None)

    def stop(self) -> None:
        """What is not answered by now is not counted."""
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
    """A client for each script, spread over the addresses, for so long; None: until all scripts have ended."""
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        return runner.run(_run_closed_loop(addresses, scripts, seconds, tls))


class _OpenLoopConnection(asyncio.Protocol):
    """Of impatient clients: one request at a time."""

    __slots__ = ("_buffer", "_load", "due_s", "host", "number", "transport")

    def __init__(self, load: OpenLoopLoad, host: int, number: int = -1, due_s: float = 0.0) -> None:
        """number: of the request that it is made for; -1: none yet."""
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
    """One run."""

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
    ) -> None:
        """rate: requests per second over all addresses, which take turns."""
        self._addresses = addresses
        self._make_request = make_request
        self._rate = rate
        self._timeout_s = timeout_s
        self._connections_max = connections_max
        self._on_end = on_end
        self._idle: list[list[_OpenLoopConnection]] = [[] for _ in addresses]
        self._host_cycle = cycle(range(len(addresses)))
        self._waiting: dict[int, _OpenLoopConnection] = {}
        """By number, in the order in which they were due."""
        self._opening: set[asyncio.Task[None]] = set()
        self._refusing_hosts: set[int] = set()
        """Hosts that refuse connections: clients go on with the others, where there are any."""
        self._connections = 0
        self.stats = LoadStats(seconds)

    async def open(self, connections: int) -> None:
        """Opens so many connections before the clock runs: making them all at once would be a load of its own."""
        for first in range(0, connections, CONNECT_BATCH):
            hosts = (next(self._host_cycle) for _ in range(first, min(first + CONNECT_BATCH, connections)))
            opening = [self._open(_OpenLoopConnection(self, host)) for host in hosts]
            self._connections += len(opening)
            await asyncio.gather(*opening)

    async def run(self) -> LoadStats:
        """Sends for so many seconds, and waits until each is answered or given up."""
        began_s = time.perf_counter()
        sent = 0
        next_sweep_s = began_s
        total = int(self._rate * self.stats.seconds)
        while sent < total or self._waiting:
            now_s = time.perf_counter()
            due = min(int((now_s - began_s) * self._rate), total)
            for number in range(sent, due):
                self._send(number, began_s + number / self._rate)
            if sent < due:
                self.stats.send_lag.add(now_s - began_s - sent / self._rate)
            sent = due
            if now_s >= next_sweep_s:
                next_sweep_s = now_s + TIMEOUT_CHECK_S
                self._time_out_requests(now_s - self._timeout_s)
            await asyncio.sleep(SEND_INTERVAL_S)
        for connection in (one for idle in self._idle for one in idle):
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
        if self._connections >= self._connections_max:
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
            await asyncio.get_running_loop().create_connection(lambda: connection, *address)
        except OSError as error:
            if isinstance(error, ConnectionRefusedError):
                self._refusing_hosts.add(connection.host)
            self.on_connection_lost(connection)
            return
        if connection.number < 0:  # for later, or given up meanwhile
            self._idle[connection.host].append(connection)
        else:
            connection.send(connection.number, connection.due_s, self._make_request(connection.number))

    def on_response(self, connection: _OpenLoopConnection, status: int, may_retry: bool, keep_alive: bool) -> None:
        """An answer came."""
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
        """The connection has ended, under a request or without one."""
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
