"""Maps each TCP port to a Unix socket, which unlike TCP delivers as soon as it sends, and injects faults."""

import asyncio
import os
import socket
from asyncio.selector_events import _SelectorSocketTransport
from collections import defaultdict, deque
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from pathlib import Path
from typing import Any
from weakref import WeakKeyDictionary

from kvstore.process.unpatched import NativeSocket
from tests.support.virtual_time import VirtualTimeLoop

HOST = "127.0.0.1"
PEER_PORT: ContextVar[int | None] = ContextVar("peer_port", default=None)
"""Identifies the node that the running code belongs to. A node's tasks inherit it from its start."""
_WRITE = _SelectorSocketTransport.write


class VirtualNetworkLoop(VirtualTimeLoop):
    def __init__(self, directory: Path) -> None:
        super().__init__()
        self._directory = directory
        self.loses_next_response = False
        """If true, the next HTTP response is not sent, and its connection breaks."""
        self.break_delay_s = 0.0
        """How long that connection stays open, which delays the client's retry."""
        self.request_delays_s: dict[int, float] = {}
        """How long the requests of other nodes take to reach each peer port."""
        self._delayed: defaultdict[int, deque[tuple[asyncio.Transport, bytes]]] = defaultdict(deque)
        self._cut_off: int | None = None
        self._peer_links: WeakKeyDictionary[socket.socket, tuple[int, int]] = WeakKeyDictionary()

    def cut_off(self, peer_port: int | None) -> None:
        """Break and refuse the connections between a node and its peers. None ends that."""
        self._cut_off = peer_port
        for sock, ports in list(self._peer_links.items()):
            if peer_port in ports:
                with suppress(OSError):
                    sock.shutdown(socket.SHUT_RDWR)

    def write_or_lose(self, transport: _SelectorSocketTransport, data: bytes) -> None:
        if self.loses_next_response and bytes(data[:7]) == b"HTTP/1.":
            self.loses_next_response = False
            if self.break_delay_s:
                self.call_later(self.break_delay_s, transport.abort)
            else:
                transport.abort()
        elif transport._sock and (port := self._peer_links.get(transport._sock, (0, 0))[1]) in self.request_delays_s:
            self._delayed[port].append((transport, bytes(data)))  # Timers that are due together have no order.
            self.call_later(self.request_delays_s[port], self._write_delayed, port)
        else:
            _WRITE(transport, data)

    def _write_delayed(self, port: int) -> None:
        transport, data = self._delayed[port].popleft()
        if not transport.is_closing():
            _WRITE(transport, data)

    def run_in_executor(self, executor: Any, func: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:
        future = self.create_future()
        try:
            future.set_result(func(*args))
        except Exception as error:
            future.set_exception(error)
        return future

    async def create_server(self, protocol_factory, host=None, port=None, *, sock=None, **_):
        if sock is None:
            (path := self._directory / f"port-{port}").unlink(missing_ok=True)
            sock = socket.socket(socket.AF_UNIX)
            sock.bind(str(path))
        return await super().create_server(protocol_factory, sock=sock)

    async def sock_connect(self, sock: socket.socket, address: Any) -> None:
        if (own_port := PEER_PORT.get()) is not None:
            self._peer_links[sock] = own_port, address[1]
            if self._cut_off in self._peer_links[sock]:
                raise ConnectionRefusedError
        self.connect_now(sock, address)

    def connect_now(self, sock: Any, address: Any) -> None:
        with socket.socket(socket.AF_UNIX) as connected:
            try:
                connected.connect(str(self._directory / f"port-{address[1]}"))
            except FileNotFoundError:
                raise ConnectionRefusedError from None
            connected.setblocking(False)
            os.dup2(connected.fileno(), sock.fileno(), inheritable=False)


def socket_replacements(loop: VirtualNetworkLoop) -> list[tuple[Any, str, Any]]:
    return [
        (_SelectorSocketTransport, "write", lambda transport, data: loop.write_or_lose(transport, data)),  # noqa: PLW0108
        (socket.socket, "setsockopt", _set_option),
        (socket.socket, "getsockname", _tcp_address(socket.SocketType.getsockname)),
        (socket.socket, "getpeername", _tcp_address(socket.SocketType.getpeername)),
        (NativeSocket, "connect", lambda sock, address: loop.connect_now(sock, address)),  # noqa: PLW0108 - a method
    ]


def _tcp_address(method: Callable[[socket.socket], Any]) -> Callable[[socket.socket], Any]:
    def address(sock: socket.socket) -> Any:
        name = method(sock) if sock.family == socket.AF_UNIX else ""
        return HOST, int(name.rpartition("port-")[2] or 0)

    return address


def _set_option(sock: socket.socket, level: int, *option: Any) -> None:
    if level != socket.IPPROTO_TCP:
        socket.SocketType.setsockopt(sock, level, *option)
