"""Creates and checks the client's TCP sockets, defines their timeouts, and closes them in a forked child process."""

from __future__ import annotations

import os
import select
import socket
import weakref
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from kvstore.backends.unpatched import unpatched

if TYPE_CHECKING:
    import aiohttp

CONNECT_TIMEOUT_S = 1.0
"""The timeout for establishing a connection if the client has only one endpoint."""
FAILOVER_CONNECT_TIMEOUT_S = 0.6
"""The timeout for establishing a connection if the client has several endpoints.

On a healthy network a node accepts a connection within milliseconds, so it soon pays to try the next node instead.
"""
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

_sockets: weakref.WeakSet[socket.socket] = weakref.WeakSet()
"""The sockets that a forked child process must close."""


def new_keepalive_socket(address: aiohttp.AddrInfoType) -> socket.socket:
    """Create a socket with TCP keepalive enabled, so that the operating system notices if the other end disappears."""
    family, kind, protocol = address[:3]
    sock: socket.socket = unpatched("socket", "socket")(family, kind, protocol)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in KEEP_ALIVE.items():
        if hasattr(socket, name):  # macOS has TCP_KEEPALIVE in place of TCP_KEEPIDLE
            sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
    close_in_forked_child(sock)
    return sock


def close_in_forked_child(sock: socket.socket) -> None:
    """Make a forked child close its copy of this socket."""
    _sockets.add(sock)


def port_of(endpoint: str) -> int:
    """Return the endpoint's port, or the default port of its scheme."""
    url = urlsplit(endpoint)
    return url.port or (443 if url.scheme == "https" else 80)


def is_unusable(fd: int, is_new: bool) -> bool:
    """Return True if the other end has closed this socket, or has sent data on a connection that was idle."""
    if not hasattr(select, "poll"):
        # Windows has only select(), which cannot tell a closed connection from a greeting on a new one.
        return not is_new and bool(unpatched("select", "select")([fd], [], [], 0)[0])
    poll = unpatched("select", "poll")()
    poll.register(fd, _HUNG_UP if is_new else _HUNG_UP | select.POLLIN)
    return bool(poll.poll(0))


def _close_inherited_sockets() -> None:
    """Close the sockets that a forked child has inherited.

    While the child has a copy of a socket open, the node would not notice that the parent has closed the connection.
    """
    for sock in list(_sockets):
        sock.close()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_close_inherited_sockets)
