"""A TCP relay in front of a node or an etcd member, which can record, delay and lose traffic."""

import re
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from itertools import chain
from math import inf
from typing import Self

CUT = b""
"""The response with which the relay only closes the connection."""


def http_error(status: int, body: str = "") -> bytes:
    """Return a complete HTTP response that closes its connection."""
    return f"HTTP/1.1 {status} -\r\nContent-Length: {len(body)}\r\nConnection: close\r\n\r\n{body}".encode()


def is_write(request: bytes) -> bool:
    """Return True if an HTTP request changes data in a node or in etcd."""
    if request.startswith(b"POST /v3/"):
        return b'"request_put"' in request or b'"request_delete_range"' in request
    return not request.startswith(b"GET ")


@dataclass
class _Connection:
    client: socket.socket
    server: socket.socket
    replacement: bytes | None = None
    """What the client gets in place of the next response."""
    response_bytes: int = 0


class Relay:
    """Forwards everything until a test sets a fault.

    Delays and recording work with any protocol. The faults that choose a request need HTTP without TLS.
    """

    def __init__(self, target: str, delay_s: float = 0.0, at: tuple[str, int] = ("127.0.0.1", 0)) -> None:
        """Listen in front of `target`, which is a HOST:PORT or the address of a store, whose first endpoint is used."""
        self.send_new_connections_to(target)
        self._listener = socket.create_server(at)
        scheme = target.partition("://")[0] if "://" in target else "http"
        self.address = f"{scheme}://{at[0]}:{self._listener.getsockname()[1]}"
        self.connections: list[_Connection] = []
        """All connections so far, including the closed ones."""
        self.from_clients = bytearray()
        self.from_server = bytearray()
        self.delay_s = delay_s
        """The delay of everything that clients send."""
        self.response_delay_s = 0.0
        self.is_open = threading.Event()
        """While this event is cleared, traffic waits in both directions."""
        self.on_drop: Callable[[bytes], object] = lambda _: None
        """Gets the request that `drops_next_write` has withheld, before its connection closes."""
        self.heal()

    def __enter__(self) -> Self:
        threading.Thread(target=self._accept, daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self.is_open.set()
        with self._listener:
            _shut_down(self._listener)

    @property
    def request_count(self) -> int:
        return self.from_clients.count(b" HTTP/1.1\r\n")

    def send_new_connections_to(self, target: str) -> None:
        host, _, port = target.partition(",")[0].rpartition("://")[2].rpartition(":")
        self._target = host, int(port)

    def fail_after(
        self,
        matches: Callable[[bytes], bool],
        response: bytes = CUT,
        *,
        then: bytes | None = None,
        skip: int = 0,
        times: float = 1,
    ) -> None:
        """Forward the next `times` matching requests after `skip` others, and replace their responses with `response`.

        `matches` sees a request before the server does. If `then` is given, it is the response to all requests after
        the first failure, and they are not forwarded.
        """
        self._matches, self._response, self._then, self._skips_left = matches, response, then, skip
        self.failures_left = times

    def fail_after_write(self, response: bytes = CUT, *, then: bytes | None = None, skip: int = 0) -> None:
        self.fail_after(is_write, response, then=then, skip=skip)

    def fail_all(self, response: bytes) -> None:
        """Answer every request with `response`, and forward none."""
        self._outage_response = response

    def heal(self) -> None:
        """End all faults except the delays."""
        self.failures_left: float = 0
        self._outage_response: bytes | None = None
        self.drops_next_write = False
        self.response_bytes_max = inf
        """A larger response closes its connection."""
        self.is_open.set()

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                threading.Thread(target=self._serve, args=(self._listener.accept()[0],), daemon=True).start()

    def _serve(self, client: socket.socket) -> None:
        with suppress(OSError), client, socket.create_connection(self._target) as server:
            for end in (client, server):
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            connection = _Connection(client, server)
            self.connections.append(connection)
            responses = threading.Thread(target=self._forward_responses, args=(connection,), daemon=True)
            responses.start()
            try:
                self._forward_requests(connection)
            finally:
                _shut_down(server)
                responses.join()

    def _receive(self, source: socket.socket, record: bytearray, delay_s: Callable[[], float]) -> Iterator[bytes]:
        while data := source.recv(65_536):
            record.extend(data)
            time.sleep(delay_s())
            self.is_open.wait()
            yield data

    def _forward_requests(self, connection: _Connection) -> None:
        for request in _split_requests(self._receive(connection.client, self.from_clients, lambda: self.delay_s)):
            if (response := self._outage_response) is not None:
                connection.client.sendall(response)
                return
            if self.drops_next_write and is_write(request):
                self.drops_next_write = False
                self.on_drop(request)
                return
            if self.failures_left > 0 and self._matches(request):
                self._skips_left -= 1
                if self._skips_left < 0 < self.failures_left:
                    self.failures_left -= 1
                    self._outage_response = self._then
                    connection.replacement = self._response
            connection.response_bytes = 0
            connection.server.sendall(request)

    def _forward_responses(self, connection: _Connection) -> None:
        with suppress(OSError):
            for data in self._receive(connection.server, self.from_server, lambda: self.response_delay_s):
                connection.response_bytes += len(data)
                if connection.replacement is not None or connection.response_bytes > self.response_bytes_max:
                    break
                connection.client.sendall(data)
            connection.client.sendall(connection.replacement or CUT)
        _shut_down(connection.client)


def _split_requests(chunks: Iterator[bytes]) -> Iterator[bytes]:
    """Yield whole HTTP requests, or the chunks as they arrive if the connection has another protocol."""
    first = next(chunks, b"")
    chunks = chain([first] if first else [], chunks)
    if not re.match(rb"[A-Z]+ /", first):
        yield from chunks
        return
    pending = b""
    for chunk in chunks:
        pending += chunk
        while head := re.match(rb"(?s).*?\r\n\r\n", pending):
            length = re.search(rb"(?im)^content-length: *(\d+)", head[0])
            end = head.end() + (int(length[1]) if length else 0)
            if len(pending) < end:
                break
            yield pending[:end]
            pending = pending[end:]


def _shut_down(end: socket.socket) -> None:
    with suppress(OSError):
        end.shutdown(socket.SHUT_RDWR)
