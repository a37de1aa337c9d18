"""Helpers for TLS tests: certificates for a cluster, raw HTTP over a socket, and a relay that records peer traffic."""

from __future__ import annotations

import asyncio
import http.client
import socket
import ssl
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Any

from kvstore.api.settings.addresses import parse_address
from kvstore.tls.authority import Authority, Issued
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.faulty_links import ProxiedCluster


def client_context(ca: Path, certificate: Issued | None = None) -> ssl.SSLContext:
    """Return a strict TLS client context that trusts the CA, and presents a client certificate if one is given."""
    context = ssl.create_default_context(cafile=ca)
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    if certificate is not None:
        context.load_cert_chain(certificate.cert, certificate.key)
    return context


def tls_flags(node: Issued, ca: Path) -> list[str]:
    """Return the flags that enable TLS on a node's HTTP port and peer port."""
    return ["--tls-cert", str(node.cert), "--tls-key", str(node.key), "--peer-tls-ca", str(ca)]


def dial(address: str, tls: ssl.SSLContext | None, host: str = "localhost") -> socket.socket:
    """Connect to the address's port on 127.0.0.1. If `tls` is given, do a handshake for the server name `host`."""
    plain = socket.create_connection(("127.0.0.1", parse_address(address).port), 30)
    return plain if tls is None else tls.wrap_socket(plain, server_hostname=host, suppress_ragged_eofs=False)


def encode_request(line: str, body: bytes = b"", host: str = "localhost") -> bytes:
    """Return the bytes of an HTTP request. `line` is the method and the path, such as "GET /livez"."""
    headers = f"{line} HTTP/1.1\r\nHost: {host}\r\nContent-Type: application/json"
    return f"{headers}\r\nContent-Length: {len(body)}\r\n\r\n".encode() + body


def exchange(connection: socket.socket, request: bytes) -> tuple[int, bytes]:
    """Send an encoded request, and return the status and body of the response."""
    connection.sendall(request)
    with http.client.HTTPResponse(connection) as response:
        response.begin()
        return response.status, response.read()


def wait_for_log(cluster: ClusterHarness, name: str, words: str, times: int = 1) -> None:
    """Wait until the node's log contains the words at least `times` times."""
    wait_until(lambda: cluster.log(name).count(words) >= times, f"{name} to log {words!r}", 30)


class RecordingRelay:
    """A TCP relay that forwards each front address to a back address, and records all bytes in `seen`."""

    def __init__(self, routes: dict[str, str]) -> None:
        self._routes = routes
        self._servers = []
        self._tasks = []
        self.seen = bytearray()

    async def start(self) -> None:
        for front, back in self._routes.items():
            self._servers.append(await asyncio.start_server(partial(self._serve, back), *front.split(":")))

    async def close(self) -> None:
        for server in self._servers:
            server.close()
        await asyncio.gather(*self._tasks)

    async def _serve(self, back: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._tasks.append(asyncio.current_task())
        with closing(writer), suppress(OSError):
            from_node, to_node = await asyncio.open_connection(*back.split(":"))
            await asyncio.gather(self._copy(reader, to_node), self._copy(from_node, writer))

    async def _copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError):
            while data := await reader.read(1 << 16):
                self.seen += data
                writer.write(data)


class RecordedCluster(ProxiedCluster):
    """A cluster whose peer traffic goes through a RecordingRelay."""

    def __init__(self, directory: Path, **options: Any) -> None:
        super().__init__(directory, **options)
        self.proxies = self.relay = RecordingRelay(
            {self.peer_address(name): self.listen_address(name) for name in self.names}
        )


def enable_tls(cluster: ClusterHarness, ca: Authority, *names: str) -> ClusterHarness:
    """Configure TLS for the named nodes (by default all), with effect from their next start."""
    for name in names or cluster.names:
        cluster.node_flags[name] = tls_flags(ca.node(name), ca.cert)
    cluster.tls = client_context(ca.cert, ca.client("tests"))
    return cluster
