"""Opens and closes the listening sockets of the HTTP server."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
from collections.abc import Callable, Iterator, Sequence

ACCEPTS_PER_TICK = 32
"""The most connections accepted per event loop iteration. Accepting one more needs another duplicate of the listening
socket, and every duplicate wakes up for each new connection.
"""
BACKLOG = 4_096
"""How many connections may wait to be accepted, for example when many clients start together.

The operating system may impose a lower limit, such as net.core.somaxconn on Linux.
"""


@contextlib.contextmanager
def reserved_port(address: str) -> Iterator[int]:
    """Yield a free port of this IP address. During the block, ListeningSockets can open the port, and the operating
    system does not pick it for another socket.
    """
    with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET) as placeholder:
        placeholder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        placeholder.bind((address, 0))
        yield placeholder.getsockname()[1]


class ListeningSockets:
    """Listens on the HTTP port, and accepts several connections in each event loop iteration.

    libuv accepts only one connection per listening handle in each iteration. Under load, iterations are long and
    connections arrive by the hundred, because clients open more when all of theirs are busy. At one per iteration, the
    new connections would time out or overflow the backlog. So each listening socket is duplicated into several handles.
    """

    def __init__(self, servers: list[asyncio.Server]) -> None:
        """Wrap asyncio servers. The first one has bound the port, and the others use duplicates of its sockets."""
        self._servers = servers

    @classmethod
    async def open(
        cls, protocol_factory: Callable[[], asyncio.Protocol], host: str | Sequence[str], port: int
    ) -> ListeningSockets:
        """Start listening on a port. Raises OSError if the address cannot be bound."""
        loop = asyncio.get_running_loop()
        sockets = cls([await loop.create_server(protocol_factory, host, port, backlog=BACKLOG, reuse_address=True)])
        try:
            for bound in list(sockets._servers[0].sockets):
                bound.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # Accepted sockets inherit it.
                for _ in range(ACCEPTS_PER_TICK - 1):
                    duplicate = socket.socket(fileno=os.dup(bound.fileno()))
                    sockets._servers.append(await loop.create_server(protocol_factory, sock=duplicate, backlog=BACKLOG))
        except BaseException:
            sockets.close()
            raise
        return sockets

    @property
    def port(self) -> int:
        port: int = self._servers[0].sockets[0].getsockname()[1]
        return port

    async def accept_backlog_and_close(self, protocol_factory: Callable[[], asyncio.Protocol]) -> None:
        """Stop listening, but accept the connections that are already in the backlog.

        The kernel would otherwise reset those connections, and their clients could not tell if a request was applied.
        """
        for server in self._servers[1:]:  # Close the duplicates first, in case the process is out of file descriptors.
            server.close()
        remaining = [socket.socket(fileno=os.dup(bound.fileno())) for bound in self._servers[0].sockets]
        self.close()
        accepted: list[socket.socket] = []
        for bound in remaining:
            with bound, contextlib.suppress(OSError):  # accept() raises once the backlog is empty.
                bound.setblocking(False)
                while len(accepted) < BACKLOG:
                    accepted.append(bound.accept()[0])
        loop = asyncio.get_running_loop()
        connecting = (loop.connect_accepted_socket(protocol_factory, client) for client in accepted)
        await asyncio.gather(*connecting, return_exceptions=True)

    def close(self) -> None:
        """Stop accepting connections. Connections that are already open stay open."""
        for server in self._servers:
            server.close()
