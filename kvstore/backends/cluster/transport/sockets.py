"""Creates and checks the client's TCP sockets, and closes them in a forked child process."""

import _socket
import os
import select
import socket
import weakref
from collections.abc import Callable
from functools import lru_cache
from ipaddress import ip_address
from typing import TYPE_CHECKING, Any, cast
from urllib.parse import urlsplit

from kvstore.process.unpatched import NativeSocket, is_patched, unpatched

if TYPE_CHECKING:
    import aiohttp

TLS_ALERT_WAIT_S = 0.1
"""How long to wait, after a connection was closed, for the event loop to read a TLS alert that has already arrived."""
IDLE_TIMEOUT_S = 4.0
"""How long an idle connection is kept. Some servers and proxies close idle connections after only five seconds."""
KEEP_ALIVE = {"TCP_KEEPIDLE": 10, "TCP_KEEPALIVE": 10, "TCP_KEEPINTVL": 5, "TCP_KEEPCNT": 3}
"""The TCP keepalive options: start after 10 s of silence, and send 3 probes that are 5 s apart.

A request that waits for a lock therefore notices after 25 s that the node's machine has disappeared.
"""
_HUNG_UP = getattr(select, "POLLRDHUP", 0)
"""The poll event for a connection that the other end has closed.

Only Linux has POLLRDHUP. Other systems rely on POLLHUP, which poll() always reports and which covers most cases.
"""

_sockets: weakref.WeakSet[socket.SocketType] = weakref.WeakSet()
"""The sockets that a forked child process must close."""


def new_keepalive_socket(address: aiohttp.AddrInfoType) -> socket.socket:
    """Create a socket for an event loop, and prepare it with prepare_socket()."""
    sock: socket.socket = unpatched("socket", "socket")(*address[:3])
    prepare_socket(sock)
    return sock


def prepare_socket(sock: socket.SocketType) -> None:
    """Enable TCP keepalive, which notices if the other end disappears, and make a forked child close its copy."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in KEEP_ALIVE.items():
        if hasattr(socket, name):  # macOS has TCP_KEEPALIVE in place of TCP_KEEPIDLE
            sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
    _sockets.add(sock)


@lru_cache(256)
def literal_address(endpoint: str) -> list[Any]:
    """Return what getaddrinfo() would if the endpoint's host is an IP address, and otherwise an empty list."""
    host = urlsplit(endpoint).hostname or ""
    try:
        family = socket.AF_INET if ip_address(host).version == 4 else socket.AF_INET6
    except ValueError:
        return []
    return [(family, socket.SOCK_STREAM, socket.IPPROTO_TCP, "", (host, port_of(endpoint)))]


def port_of(endpoint: str) -> int:
    """Return the endpoint's port, or the default port of its scheme."""
    url = urlsplit(endpoint)
    return url.port or (443 if url.scheme == "https" else 80)


def is_unusable(fd: int, is_new: bool) -> bool:
    """Return True if the other end has closed this socket, or has sent data on a connection that was idle."""
    if not is_new:
        return bool(input_waiter(fd)(0))
    if not hasattr(select, "POLLIN"):  # Windows's select() cannot tell a closed connection from a greeting.
        return False
    poll = unpatched("select", "poll")()
    poll.register(fd, _HUNG_UP)
    return bool(poll.poll(0))


def input_waiter(fd: int) -> Callable[[float], object]:
    """Return a function that blocks the whole thread for some milliseconds, until the socket has data or is closed.

    Its result is true in those cases.
    """
    if not hasattr(select, "POLLIN"):
        return lambda timeout_ms: unpatched("select", "select")([fd], [], [], timeout_ms / 1000)[0]
    poll = unpatched("select", "poll")()
    poll.register(fd, select.POLLIN)
    return cast("Callable[[float], object]", poll.poll)


def _close_inherited_sockets() -> None:
    """Close the sockets that a forked child has inherited.

    While the child has a copy of a socket open, the node would not notice that the parent has closed the connection.
    """
    for sock in list(_sockets):
        if is_patched() and isinstance(sock, NativeSocket) and sock.fileno() >= 0:
            _disconnect_in_place(sock)
        else:
            sock.close()


def _disconnect_in_place(sock: NativeSocket) -> None:
    """Replace a connection with one that the other end has closed, and keep its descriptor valid.

    Greenlets survive a fork, and gevent aborts the process if one of them waits for a closed descriptor.
    """
    replacement, other_end = _socket.socketpair()
    other_end.close()
    os.dup2(replacement.fileno(), sock.fileno(), inheritable=False)
    replacement.close()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_close_inherited_sockets)
