"""A TCP relay in front of a node or an etcd member. It forwards a write, and then loses or replaces the response."""

from __future__ import annotations

import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress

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


class LossyRelay:
    """Passes everything on until fail_after_write() is called."""

    def __init__(self, address: str) -> None:
        """Listen on a free port in front of the first endpoint of a store's address."""
        scheme = address.partition("://")[0]
        self.send_new_connections_to(address)
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"{scheme}://127.0.0.1:{self.listener.getsockname()[1]}"
        self.heal()

    def send_new_connections_to(self, address: str) -> None:
        host, _, port = address.partition(",")[0].partition("://")[2].rpartition(":")
        self._target = host, int(port)

    def fail_after_write(self, response: bytes = CUT, *, then: bytes | None = None, skip: int = 0) -> None:
        """Forward the next write after `skip` others, and send `response` in place of its response.

        If `then` is given, send it in response to all later requests, without forwarding them.
        """
        self._fault = response, then
        self._writes_to_skip = skip

    def heal(self) -> None:
        """Pass everything on again."""
        self._fault: tuple[bytes, bytes | None] | None = None
        self._outage_response: bytes | None = None
        self.drops_next_write = False

    def serve(self) -> None:
        """Relay connections until the listener is shut down."""
        with suppress(OSError):
            while True:
                threading.Thread(target=self._pass_requests, args=(self.listener.accept()[0],), daemon=True).start()

    def _pass_requests(self, client: socket.socket) -> None:
        with (
            suppress(OSError),
            client,
            client.makefile("rb") as stream,
            socket.create_connection(self._target) as store,
        ):
            replacement: list[bytes] = []
            threading.Thread(target=_pass_responses, args=(store, client, replacement), daemon=True).start()
            while request := _read_request(stream):
                if (response := self._outage_response) is not None:
                    client.sendall(response)
                    break
                if self.drops_next_write and is_write(request):
                    self.drops_next_write = False
                    break
                if (fault := self._fault) is not None and is_write(request):
                    self._writes_to_skip -= 1
                    if self._writes_to_skip < 0:
                        self._fault = None
                        self._outage_response = fault[1]
                        replacement.append(fault[0])
                store.sendall(request)
            store.shutdown(socket.SHUT_RDWR)


def _read_request(stream) -> bytes:
    request = b""
    length = 0
    for line in stream:
        request += line
        if line.lower().startswith(b"content-length:"):
            length = int(line.partition(b":")[2])
        if line == b"\r\n":
            return request + stream.read(length)
    return b""


def _pass_responses(store: socket.socket, client: socket.socket, replacement: list[bytes]) -> None:
    with suppress(OSError):
        while (data := store.recv(65_536)) and not replacement:
            client.sendall(data)
        client.sendall(b"".join(replacement))
        client.shutdown(socket.SHUT_RDWR)


@contextmanager
def lossy_relay(address: str) -> Iterator[LossyRelay]:
    """Run a relay in front of the store at this address."""
    relay = LossyRelay(address)
    thread = threading.Thread(target=relay.serve, daemon=True)
    thread.start()
    with relay.listener:
        try:
            yield relay
        finally:
            with suppress(OSError):
                relay.listener.shutdown(socket.SHUT_RDWR)
