"""Notices when the client of a long request, such as a lock wait or a watch, disconnects."""

import asyncio
import contextlib
import socket
from collections.abc import Callable

from aiohttp import web

from kvstore.cluster.runtime.tasks import call_safely

TCP_KEEPALIVE_OPTIONS = {"TCP_KEEPIDLE": 10, "TCP_KEEPALIVE": 10, "TCP_KEEPINTVL": 5, "TCP_KEEPCNT": 3}
"""The TCP keepalive options for a client that waits for a lock or watches keys. They detect within 25 seconds that the
client's machine has vanished.
"""


class WaitingClient:
    """Tells a request handler whether its client is still connected. The lock service uses it to drop dead waiters.

    A connection outlives its requests, so each request gets its own instance, and its callbacks end with the request.
    """

    def __init__(self, connection: web.RequestHandler) -> None:
        self._connection = connection
        self._callbacks: list[Callable[[], None]] = []
        self._has_ended = False

    @property
    def is_connected(self) -> bool:
        """Whether the client could still receive a response, as far as this node can tell."""
        transport = self._connection.transport
        return not self._has_ended and transport is not None and not transport.is_closing()

    def on_disconnect(self, callback: Callable[[], None]) -> None:
        """Call `callback` once when the connection closes, or at once if the connection or the request has ended."""
        if self.is_connected:
            self._callbacks.append(callback)
        else:
            callback()

    def notify_disconnect(self) -> None:
        """Run the registered callbacks, because the connection has closed."""
        callbacks = self._callbacks
        self.on_request_end()
        for callback in callbacks:
            call_safely(callback)

    def on_request_end(self) -> None:
        """Drop the registered callbacks without running them, because the request has ended."""
        self._has_ended = True
        self._callbacks = []


def enable_tcp_keepalive(transport: asyncio.Transport | None) -> None:
    """Turn on TCP keepalive, with those of TCP_KEEPALIVE_OPTIONS that the operating system supports."""
    if transport is None or (client_socket := transport.get_extra_info("socket")) is None:
        return
    with contextlib.suppress(OSError):
        client_socket.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in TCP_KEEPALIVE_OPTIONS.items():
        if (option := getattr(socket, name, None)) is not None:
            with contextlib.suppress(OSError):
                client_socket.setsockopt(socket.IPPROTO_TCP, option, value)
