"""A cluster with certificates, whose peer links go through a relay that keeps all that it sees."""

from __future__ import annotations

import asyncio
import http.client
import socket
import ssl
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Any

from kvstore.api.addresses import parse_address
from kvstore.tls.authority import Authority, Issued
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.faulty_links import ProxiedCluster


def client_context(ca: Path, shown: Issued | None = None) -> ssl.SSLContext:
    """A strict client."""
    context = ssl.create_default_context(cafile=ca)
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    if shown is not None:
        context.load_cert_chain(shown.cert, shown.key)
    return context


def tls_flags(node: Issued, ca: Path) -> list[str]:
    """TLS on both ports."""
    return ["--tls-cert", str(node.cert), "--tls-key", str(node.key), "--peer-tls-ca", str(ca)]


def dial(address: str, tls: ssl.SSLContext | None, host: str = "localhost") -> socket.socket:
    """A connection, after its handshake."""
    plain = socket.create_connection(("127.0.0.1", parse_address(address).port), 30)
    return plain if tls is None else tls.wrap_socket(plain, server_hostname=host, suppress_ragged_eofs=False)


def encode_request(line: str, body: bytes = b"", host: str = "localhost") -> bytes:
    """As it travels."""
    head = f"{line} HTTP/1.1\r\nHost: {host}\r\nContent-Type: application/json"
    return f"{head}\r\nContent-Length: {len(body)}\r\n\r\n".encode() + body


def exchange(connection: socket.socket, sent: bytes) -> tuple[int, bytes]:
    """The status and the body of the next answer."""
    connection.sendall(sent)
    with http.client.HTTPResponse(connection) as answer:
        answer.begin()
        return answer.status, answer.read()


def wait_for_log(cluster: ClusterHarness, name: str, words: str, times: int = 1) -> None:
    """Waits until the node has said so."""
    wait_until(lambda: cluster.log(name).count(words) >= times, f"{name} to log {words!r}", 30)


class RecordingRelay:
    """Passes bytes on, from each address to its other."""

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
    """Three nodes behind a relay."""

    def __init__(self, folder: Path, **options: Any) -> None:
        super().__init__(folder, **options)
        self.proxies = self.relay = RecordingRelay(
            {self.peer_address(one): self.listen_address(one) for one in self.names}
        )


def enable_tls(cluster: ClusterHarness, authority: Authority, *names: str) -> ClusterHarness:
    """These nodes, or all, have TLS from their next start on."""
    for name in names or cluster.names:
        cluster.node_flags[name] = tls_flags(authority.node(name), authority.cert)
    cluster.tls = client_context(authority.cert, authority.client("tests"))
    return cluster
