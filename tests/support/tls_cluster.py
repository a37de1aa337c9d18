"""Helpers for TLS tests: certificates, raw HTTP over a socket, and a cluster that records its peer traffic."""

import http.client
import socket
import ssl
from contextlib import ExitStack
from pathlib import Path

from kvstore.api.parsers.addresses import parse_address
from kvstore.tls.authority import Authority, Issued
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.faulty_links import ProxiedCluster
from tests.support.relay import Relay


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


class RecordedCluster(ProxiedCluster):
    """A cluster that has recording relays in place of its proxies, so its links cannot be changed."""

    def start(self) -> None:
        self._relays = ExitStack()
        self._recordings: list[bytearray] = []
        for name in self.names:
            host, port = self.peer_address(name).split(":")
            relay = self._relays.enter_context(Relay(self.listen_address(name), at=(host, int(port))))
            self._recordings += [relay.from_clients, relay.from_server]
        ClusterHarness.start(self)

    def close(self) -> None:
        self._relays.close()
        super().close()

    def take_traffic(self) -> bytes:
        """Return what the nodes have sent to each other since the last call."""
        traffic = b"".join(map(bytes, self._recordings))
        for recording in self._recordings:
            recording.clear()
        return traffic


def enable_tls(cluster: ClusterHarness, ca: Authority, *names: str) -> ClusterHarness:
    """Configure TLS for the named nodes (by default all), with effect from their next start."""
    for name in names or cluster.names:
        cluster.node_flags[name] = tls_flags(ca.node(name), ca.cert)
    cluster.tls = client_context(ca.cert, ca.client("tests"))
    return cluster
