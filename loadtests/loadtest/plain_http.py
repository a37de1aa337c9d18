"""Sends plain HTTP requests on gevent's sockets, for a fraction of the processor time that Locust's client needs.

A request is sent once. It follows no redirect and no HTTP_PROXY, which could send the token to another host.
"""

import socket
import ssl
from collections import defaultdict
from collections.abc import Sequence
from functools import cache
from urllib.parse import urlsplit

import gevent
from gevent.lock import Semaphore

from kvstore.api.bodies.shared_calls import Call
from kvstore.api.parsers.addresses import base_path
from kvstore.api.paths import LIVE
from kvstore.backends.cluster.transport.blocking_connection import READ_BYTES
from kvstore.backends.cluster.transport.messages import encode_request, fixed_headers_for
from kvstore.backends.cluster.transport.response_parser import ResponseParser
from kvstore.backends.cluster.transport.sockets import is_unusable, port_of
from kvstore.backends.credentials import Credentials
from kvstore.backends.tls_error_queue import clear_error_queue
from kvstore.loadtest.responses import LoadResponse

CONNECT_TIMEOUT_S = 5.0
"""This includes the TLS handshake, which a paused node does not answer."""
CONNECTING_MAX = 16
"""The most connections to a node that are opened at once. TLS handshakes delay requests, which would open yet more."""
RESPONSE_TIMEOUT_S = 15.0
"""This is longer than a node's default request timeout of 5 s, because the node's error says more than a timeout."""


class ConnectionPool:
    """The connections of all users in a process. For each node, it has at most as many as were ever in use at once."""

    def __init__(self, credentials: Credentials) -> None:
        self._credentials = credentials
        self._idle: dict[str, list[socket.socket]] = defaultdict(list)
        self._connecting: dict[str, Semaphore] = defaultdict(lambda: Semaphore(CONNECTING_MAX))

    def send(self, node: str, call: Call) -> LoadResponse:
        """Send a request and return its response, which has the status 0 if the connection failed."""
        return self._send(node, call, self._idle[node])

    def fill(self, nodes: Sequence[str], count: int) -> None:
        """Have `count` idle connections to each node that responds.

        Each carries one request, because the unread session tickets of TLS would make it look closed.
        """
        call = Call("GET", LIVE, {}, b"")
        opened: dict[str, list[socket.socket]] = {node: [] for node in nodes}
        sends = [gevent.spawn(self._send, node, call, opened[node]) for node in nodes for _ in range(count)]
        gevent.joinall(sends, timeout=CONNECT_TIMEOUT_S)
        gevent.killall(sends)
        for node, connections in opened.items():
            self._idle[node] += connections

    def _send(self, node: str, call: Call, reusable: list[socket.socket]) -> LoadResponse:
        request = encode_request(call, *_request_parts(node), self._credentials.headers())
        parser = ResponseParser()
        connection = None
        try:
            connection = self._take_idle(node) or self._wait_for_connection(node)
            connection.sendall(request)
            while not parser.is_complete:
                if data := connection.recv(READ_BYTES):
                    parser.feed(data)
                    continue
                parser.feed_eof()
                if not parser.is_complete:
                    raise ConnectionResetError("The connection was closed before the end of the response.")
            if parser.is_reusable:
                reusable.append(connection)
                connection = None
        except (OSError, ValueError, IndexError) as error:
            if isinstance(connection, ssl.SSLSocket):
                clear_error_queue()  # All users share one thread.
            return LoadResponse(0, {}, b"", error)
        finally:
            if connection is not None:
                connection.close()
        return LoadResponse(parser.status, parser.headers, b"".join(parser.body))

    def close(self) -> None:
        for idle in self._idle.values():
            while idle:
                idle.pop().close()

    def _take_idle(self, node: str) -> socket.socket | None:
        idle = self._idle[node]
        while idle:
            if not is_unusable((connection := idle.pop()).fileno(), is_new=False):
                return connection
            connection.close()
        return None

    def _wait_for_connection(self, node: str) -> socket.socket:
        if not self._connecting[node].acquire(timeout=CONNECT_TIMEOUT_S):
            raise TimeoutError("The node accepts no connections.")
        try:
            return self._take_idle(node) or self._connect(node)
        finally:
            self._connecting[node].release()

    def _connect(self, node: str) -> socket.socket:
        url = urlsplit(node)
        connection = socket.create_connection((url.hostname, port_of(node)), CONNECT_TIMEOUT_S)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if url.scheme == "https":
            connection = self._credentials.context().wrap_socket(connection, server_hostname=url.hostname)
        connection.settimeout(RESPONSE_TIMEOUT_S)
        return connection


@cache
def _request_parts(node: str) -> tuple[str, str]:
    return base_path(node), fixed_headers_for(node)
