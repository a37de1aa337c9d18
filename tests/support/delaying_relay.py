"""A TCP relay that makes a node's client port seem far away, or unreachable."""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress


class DelayingRelay:
    """Delays everything that clients send by `delay_s`, and holds it back while `is_open` is cleared."""

    def __init__(self, address: str, delay_s: float, at: tuple[str, int]) -> None:
        """Listen at an address in front of a HOST:PORT."""
        host, _, port = address.rpartition(":")
        self._target = host, int(port)
        self.delay_s = delay_s
        self.listener = socket.create_server(at)
        self.url = f"http://{at[0]}:{self.listener.getsockname()[1]}"
        self.is_open = threading.Event()
        self.is_open.set()

    def serve(self) -> None:
        """Relay connections until the listener is shut down."""
        with suppress(OSError):
            while True:
                threading.Thread(target=self._relay, args=(self.listener.accept()[0],), daemon=True).start()

    def _relay(self, client: socket.socket) -> None:
        with suppress(OSError), client, socket.create_connection(self._target) as node:
            for end in (client, node):
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            threading.Thread(target=self._copy, args=(node, client, 0.0), daemon=True).start()
            self._copy(client, node, self.delay_s)

    def _copy(self, source: socket.socket, target: socket.socket, delay_s: float) -> None:
        with suppress(OSError):
            while data := source.recv(65_536):
                time.sleep(delay_s)
                self.is_open.wait()
                target.sendall(data)
        with suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)


@contextmanager
def delaying_relay(address: str, delay_s: float, at: tuple[str, int] = ("127.0.0.1", 0)) -> Iterator[DelayingRelay]:
    """Run a relay in front of the node at this HOST:PORT."""
    relay = DelayingRelay(address, delay_s, at)
    threading.Thread(target=relay.serve, daemon=True).start()
    with relay.listener:
        try:
            yield relay
        finally:
            relay.is_open.set()
            with suppress(OSError):
                relay.listener.shutdown(socket.SHUT_RDWR)
