"""Opens and closes the listening sockets of the HTTP server, and accepts their connections.

The kernel's backlog is first in, first out. If it stands for longer than clients wait, the node accepts only
connections whose clients have left, and nobody can connect again until the flood ends. An event loop cannot prevent
that, because libuv accepts one connection in each iteration. So this module empties the backlog at once, which is
cheap, and the accepted sockets wait for their turn in admission/intake.py.
"""

import asyncio
import contextlib
import os
import socket
import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

import structlog

from kvstore.cluster.runtime.tasks import Tasks, poll_until
from kvstore.server.http.admission.intake import (
    ARRIVAL_COST,
    CONNECTION_COST,
    CREDIT,
    WAITING_CONNECTIONS_MAX,
    Intake,
    kind_of,
)

BACKLOG = 4_096
"""How many connections may wait to be accepted, and how many accepted ones may wait for their turn.

The operating system may impose a lower limit on the former, such as net.core.somaxconn on Linux.
"""
SPARE_SOCKETS = 32
"""How many sockets are accepted beyond the connection limit. Each then replaces an idle connection, or is closed."""
ACCEPT_RETRY_S = 0.1
"""The pause after the process has run out of file descriptors or memory."""
PEEKED_BYTES = 1_024
"""How much of a waiting socket's first request is looked at, to choose its queue."""
FIRST_BYTES_S = 0.01
"""How long a flooded node waits for the first bytes of a new connection before it chooses the queue."""
STARTED_POLL_S = 0.005
_LINUX_TCP_ESTABLISHED = b"\x01"
log = structlog.get_logger()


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
    """Listens on the HTTP port, and turns each accepted socket into a connection when it is its turn."""

    def __init__(
        self, *, protocol_factory: Callable[[], asyncio.Protocol], intake: Intake, room: Callable[[], int]
    ) -> None:
        self._protocol_factory = protocol_factory
        self._intake = intake
        self._room = room
        """Returns how many more connections the node may have."""
        self._loop = asyncio.get_running_loop()
        self._listening: list[socket.socket] = []
        self._tasks = Tasks()
        self._unstarted = 0
        """The number of accepted sockets that are not connections yet."""

    async def open(self, host: str | Sequence[str], port: int) -> None:
        """Start listening on a port. Raises OSError if the address cannot be bound."""
        server = await self._loop.create_server(asyncio.Protocol, host, port, reuse_address=True, start_serving=False)
        try:
            for bound in server.sockets:
                self._listening.append(listening := socket.socket(fileno=os.dup(bound.fileno())))
                listening.setblocking(False)
                with contextlib.suppress(OSError):  # Accepted sockets inherit the option.
                    listening.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                listening.listen(BACKLOG)
                self._watch(listening)
        except BaseException:
            self.close()
            raise
        finally:
            server.close()

    @property
    def port(self) -> int:
        port: int = self._listening[0].getsockname()[1]
        return port

    async def accept_backlog_and_close(self, timeout_s: float) -> None:
        """Stop listening, but accept the connections that are already in the backlog, and wait for them to start.

        The kernel would otherwise reset those connections, and their clients could not tell if a request was applied.
        """
        for listening in self._listening:
            self._accept(listening, BACKLOG)
        self.close()
        await poll_until(lambda: not self._unstarted, timeout_s, STARTED_POLL_S)

    def close(self) -> None:
        """Stop accepting connections. Connections that are already open stay open."""
        while self._listening:
            with self._listening.pop() as listening:
                self._loop.remove_reader(listening.fileno())

    def _watch(self, listening: socket.socket) -> None:
        if listening in self._listening:
            self._loop.add_reader(listening.fileno(), self._on_readable, listening)

    def _on_readable(self, listening: socket.socket) -> None:
        room = min(BACKLOG, max(self._room(), 0) + SPARE_SOCKETS) - self._unstarted
        self._accept(listening, min(room, CREDIT))

    def _accept(self, listening: socket.socket, count_max: int) -> None:
        for _ in range(count_max):
            try:
                client, address = listening.accept()
            except BlockingIOError:
                return
            except ConnectionError:  # The client has left while it was in the backlog.
                continue
            except OSError as error:
                log.warning("cannot accept HTTP connections", error=str(error))
                self._loop.remove_reader(listening.fileno())
                self._loop.call_later(ACCEPT_RETRY_S, self._watch, listening)
                return
            self._unstarted += 1
            if self._intake.credit > 0:
                self.start(client, is_overdue=False)
            else:
                is_flood = self._intake.waiting > WAITING_CONNECTIONS_MAX
                self._enqueue(client, address[0] if address else "", looks_again=is_flood)

    def _enqueue(self, client: socket.socket, host: str, looks_again: bool = False) -> None:
        """Put a socket into the queue for its kind of request.

        With `looks_again`, first wait briefly if no bytes have arrived, so that a renewal is not queued with a flood.
        """
        if (data := _peek(client)) or not looks_again:
            self._intake.wait((host, "new", kind_of(data)), _WaitingSocket(self, client))
        else:
            self._loop.call_later(FIRST_BYTES_S, self._enqueue, client, host)

    def start(self, client: socket.socket, is_overdue: bool) -> None:
        """Make a connection of an accepted socket, even an overdue one. Its client would only connect again."""
        if is_overdue and _has_client_left(client):
            self._intake.credit -= ARRIVAL_COST
            self._unstarted -= 1
            client.close()
        else:
            self._intake.credit -= CONNECTION_COST
            self._tasks.spawn(self._connect(client), "start a connection", is_eager=True)

    async def _connect(self, client: socket.socket) -> None:
        try:
            await self._loop.connect_accepted_socket(self._protocol_factory, client)
        except OSError:
            client.close()
        finally:
            self._unstarted -= 1


@dataclass(slots=True)
class _WaitingSocket:
    owner: ListeningSockets
    client: socket.socket

    def take_turn(self, is_overdue: bool) -> None:
        self.owner.start(self.client, is_overdue)

    def is_cheap_to_reject(self) -> bool:
        return _has_client_left(self.client)


def _peek(client: socket.socket) -> bytes:
    try:
        return client.recv(PEEKED_BYTES, socket.MSG_PEEK | socket.MSG_DONTWAIT)
    except OSError:
        return b""


def _has_client_left(client: socket.socket) -> bool:
    """Return True if the client has closed its end. Only Linux can tell that while there are bytes to read."""
    if sys.platform == "linux":
        with contextlib.suppress(OSError):
            return client.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1) != _LINUX_TCP_ESTABLISHED
    return False
