"""Tests of TLS on the HTTP and peer ports: which certificates are accepted, and which errors each side reports."""

import json
import os
import select
import socket
import ssl
import struct
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from msgspec.structs import replace

from kvstore.cluster.link.frames import LENGTH_BYTES, add_length_prefix
from kvstore.cluster.link.handshake import (
    ANY_NODE,
    PROTOCOL_VERSION,
    HandshakeMessage,
    Hello,
    NodeIdentity,
    Proof,
    Welcome,
    compute_proof,
    decode_handshake,
    encode_handshake,
)
from kvstore.cluster.membership.founding import ClusterClaim
from kvstore.tls.authority import Authority
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.tls_cluster import (
    client_context,
    dial,
    enable_tls,
    encode_request,
    exchange,
    tls_flags,
    wait_for_log,
)

CONNECTIONS_MAX = 16
LIVENESS_REQUEST = encode_request("GET /livez")


@pytest.fixture(scope="module")
def ca(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("certs"))


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory, ca: Authority) -> Iterator[ClusterHarness]:
    flags = ["--tls-client-ca", str(ca.cert), "--connections-max", str(CONNECTIONS_MAX)]
    flags += ["--audit-log", str(ca.folder / "audit")]
    ca.node("n1", ["db.example.org"])
    with enable_tls(ClusterHarness(tmp_path_factory.mktemp("tls"), 1, flags=flags), ca) as cluster:
        yield cluster
        assert "Traceback" not in cluster.logs()


def https(node: ClusterHarness) -> socket.socket:
    return dial(node.http_address("n1"), node.tls)


def metric(node: ClusterHarness, name: str) -> float:
    with https(node) as connection:
        lines = exchange(connection, encode_request("GET /metrics"))[1].decode().splitlines()
    return next((float(line.split()[-1]) for line in lines if line.startswith(f"kvstore_{name} ")), 0)


def hello(name: str, dialled: str) -> Hello:
    return Hello(NodeIdentity(PROTOCOL_VERSION, "kvstore", name, "a.b", "", ""), dialled, b"0")


def send_handshake(connection: socket.socket, message: HandshakeMessage) -> HandshakeMessage:
    connection.sendall(add_length_prefix(encode_handshake(message)))
    return decode_handshake(connection.recv(4096)[LENGTH_BYTES:])


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
def test_values_of_every_size_round_trip_over_tls(node: ClusterHarness, ca: Authority, version: ssl.TLSVersion) -> None:
    tls = client_context(ca.cert, ca.client("app"))
    tls.maximum_version = version
    with dial(node.http_address("n1"), tls, "db.example.org") as connection:
        for value in map(os.urandom, (0, 1, 1, 16_384, 16_385, 1 << 20)):
            assert exchange(connection, encode_request("PUT /v1/kv/k", value))[0] == 200
            assert exchange(connection, encode_request("GET /v1/kv/k", host="db.example.org")) == (200, value)
        connection.unwrap()
    wait_until(lambda: '"certificate":"app"' in (ca.folder / "audit").read_text(), "the certificate in the audit log")


@pytest.mark.parametrize("port", ["http", "peer"])
@pytest.mark.parametrize(
    ("reason", "alert"),
    [
        ("expired", "certificate expired"),
        ("not-yet-valid", "bad certificate"),
        ("unknown-authority", "unknown ca"),
        ("no-certificate", "certificate required"),
    ],
)
def test_invalid_client_certificate_is_reported_to_both_sides(
    node: ClusterHarness, ca: Authority, tmp_path: Path, port: str, reason: str, alert: str
) -> None:
    certificate = {
        "expired": ca.node("old", days=1, since=datetime.now(UTC) - timedelta(2)),
        "not-yet-valid": ca.node("early", since=datetime.now(UTC) + timedelta(2)),
        "unknown-authority": Authority(tmp_path).node("n2"),
    }.get(reason)
    address = node.http_address("n1") if port == "http" else node.peer_address("n1")
    before = len(node.log("n1"))
    for _ in range(5):
        with (
            dial(address, client_context(ca.cert, certificate)) as connection,
            pytest.raises(ssl.SSLError, match=alert),
        ):
            exchange(connection, encode_request("PUT /v1/kv/k", bytes(200_000)))
    assert metric(node, f'tls_handshakes_failed_total{{port="{port}",reason="{reason}"}}') == 5
    words = "Unknown CA" if reason == "unknown-authority" else reason.replace("-", " ")
    wait_until(lambda: 0 < node.log("n1")[before:].count(words) < 5, "a rate-limited log line")


def test_node_logs_why_a_client_rejected_its_certificate(node: ClusterHarness, tmp_path: Path) -> None:
    with pytest.raises(ssl.SSLCertVerificationError):
        dial(node.http_address("n1"), client_context(Authority(tmp_path).cert))
    wait_for_log(node, "n1", "this node's certificate is from an unknown CA")
    with pytest.raises(ssl.SSLCertVerificationError):
        dial(node.http_address("n1"), node.tls, "other.example.org")
    wait_for_log(node, "n1", "has the wrong name")


def test_handshake_that_ends_without_an_alert_is_not_blamed_on_the_certificate(node: ClusterHarness) -> None:
    aborted = 'tls_handshakes_failed_total{port="http",reason="broken-off"}'
    before = metric(node, aborted)
    for resets in (True, False):  # HAProxy resets the connection when a health check times out.
        outgoing = ssl.MemoryBIO()
        with suppress(ssl.SSLWantReadError):
            node.tls.wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname="localhost").do_handshake()
        with dial(node.http_address("n1"), None) as connection:
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", resets, 0))
            connection.sendall(outgoing.read())
            assert connection.recv(65_536)
    wait_until(lambda: metric(node, aborted) == before + 2, "both handshakes to be counted")
    wait_for_log(node, "n1", "closed with no reason given. A health check or a client may have timed out")


@pytest.mark.parametrize("dialled", ["n1", ANY_NODE])
def test_connecting_peer_needs_a_certificate_with_its_node_name(
    node: ClusterHarness, ca: Authority, dialled: str
) -> None:
    for certificate, words in (
        (ca.node("n8"), "has the wrong name"),
        (ca.client("n9"), "is a client certificate"),
    ):
        with dial(node.peer_address("n1"), client_context(ca.cert, certificate)) as connection:
            assert words in send_handshake(connection, hello("n9", dialled)).reason
            assert connection.recv(1) == b""
        wait_for_log(node, "n1", words)


def test_listening_peer_needs_a_certificate_with_its_node_name(tmp_path: Path) -> None:
    ca = Authority(tmp_path / "certs")
    other = ca.node("n3")
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(other.cert, other.key)
    with closing(enable_tls(ClusterHarness(tmp_path, 2), ca)) as cluster:
        with socket.create_server(("127.0.0.1", int(cluster.peer_address("n2").split(":")[1]))) as server:
            cluster.spawn("n1")
            with tls.wrap_socket(server.accept()[0], server_side=True) as connection:
                caller = decode_handshake(connection.recv(4096)[LENGTH_BYTES:]).identity
                connection.sendall(add_length_prefix(encode_handshake(Welcome(replace(caller, name="n2"), b"", b""))))
                assert b"must contain the node name n2, but contains n3" in connection.recv(4096)
        wait_for_log(cluster, "n1", "must contain the node name n2, but contains n3")


def test_non_member_with_a_valid_certificate_is_not_asked_for_the_topology(tmp_path: Path) -> None:
    ca = Authority(tmp_path / "certs")
    web = client_context(ca.cert, ca.node("web"))
    with closing(enable_tls(ClusterHarness(tmp_path, 2), ca)) as cluster:
        cluster.spawn("n1")
        wait_for_log(cluster, "n1", "HTTP server is listening")
        with dial(cluster.peer_address("n1"), web) as connection:
            n1 = send_handshake(connection, hello("web", ANY_NODE)).identity
        with dial(cluster.peer_address("n1"), web) as connection, socket.create_server(("127.0.0.1", 0)) as listener:
            first = Hello(replace(n1, name="web"), "n1", b"0")
            proof = compute_proof(b"", "dialler", first, n1, send_handshake(connection, first).nonce)
            ahead = Proof(proof, 9, listener.getsockname(), claim=ClusterClaim(n1.cluster_id, ""))
            assert "not a member" in send_handshake(connection, ahead).reason
            assert not select.select([listener], [], [], 0)[0]


def test_tls_mismatch_between_nodes_is_logged_on_both_sides(tmp_path: Path) -> None:
    with closing(enable_tls(ClusterHarness(tmp_path, 2), Authority(tmp_path / "certs"), "n1")) as cluster:
        for name in cluster.names:
            cluster.spawn(name)
        wait_for_log(cluster, "n1", "the other side does not use TLS")
        for words in ("accepts only TLS connections", "TLS mismatch: the caller uses TLS", "HTTP server is listening"):
            wait_for_log(cluster, "n2", words)
        with pytest.raises(ssl.SSLError):
            dial(cluster.http_address("n2"), cluster.tls)
        wait_for_log(cluster, "n2", "HTTPS")


def test_plain_http_request_gets_421_that_suggests_https(node: ClusterHarness) -> None:
    for address in (node.http_address("n1"), node.peer_address("n1")):
        with dial(address, None) as connection:
            status, body = exchange(connection, encode_request("PUT /v1/kv/plain", bytes(1 << 20)))
        assert (status, json.loads(body)["outcome"]) == (421, "not-applied")
        assert b"https://" in body


def test_stalled_tls_handshakes_are_closed_at_the_connection_limit(node: ClusterHarness) -> None:
    with ExitStack() as stack:
        stalled = []
        for _ in range(2 * CONNECTIONS_MAX):
            stalled.append(stack.enter_context(dial(node.http_address("n1"), None)))
            stalled[-1].sendall(b"\x16\x03\x01")
        assert metric(node, "http_connections") <= CONNECTIONS_MAX
        with suppress(ConnectionResetError):
            assert stalled[0].recv(1) == b""


def test_slow_reader_gets_all_responses_while_the_node_buffers_only_one(node: ClusterHarness) -> None:
    with https(node) as connection:
        assert exchange(connection, encode_request("PUT /v1/kv/large", bytes(1 << 20)))[0] == 200
        connection.sendall(encode_request("GET /v1/kv/large") * 30 + b"GET /livez HTTP/1.0\r\n\r\n")
        wait_until(lambda: 0 < metric(node, "unread_answer_bytes") < 2 << 20, "the node to buffer one response")
        assert connection.makefile("rb").read().count(0) == 30 << 20


@pytest.mark.parametrize("sends_close_notify", [True, False])
def test_client_that_closes_its_sending_side_gets_its_response(node: ClusterHarness, sends_close_notify: bool) -> None:
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    host, port = node.http_address("n1").split(":")
    session = node.tls.wrap_bio(incoming, outgoing, server_hostname=host)
    with socket.create_connection((host, int(port)), 30) as connection:
        while session.version() is None:
            try:
                session.do_handshake()
            except ssl.SSLWantReadError:
                connection.sendall(outgoing.read())
                incoming.write(connection.recv(1 << 16))
        session.write(encode_request("PUT /v1/kv/half", b"value"))
        if sends_close_notify:
            with suppress(ssl.SSLWantReadError):
                session.unwrap()
        connection.sendall(outgoing.read())
        connection.shutdown(socket.SHUT_WR)
        incoming.write(connection.makefile("rb").read())
    assert session.read().startswith(b"HTTP/1.1 200 ")


def test_lock_waiter_that_disconnects_leaves_the_queue(node: ClusterHarness) -> None:
    with https(node) as connection:
        assert exchange(connection, encode_request("POST /v1/locks/one", b'{"owner": "a", "ttl": "600s"}'))[0] == 201
        connection.sendall(encode_request("POST /v1/locks/one", b'{"owner": "b", "ttl": "1s", "wait": "600s"}'))
        wait_until(lambda: metric(node, "lock_waiters") == 1, "the waiter to be queued")
    wait_until(lambda: metric(node, "lock_waiters") == 0, "the waiter to leave the queue")


@pytest.mark.extended
def test_connection_is_closed_when_its_client_certificate_expires(node: ClusterHarness, ca: Authority) -> None:
    tls = client_context(ca.cert, ca.client("brief", days=5 / 86_400))
    with dial(node.http_address("n1"), tls) as connection:
        assert exchange(connection, LIVENESS_REQUEST)[0] == 200
        with suppress(ssl.SSLEOFError):
            assert connection.recv(1) == b""


@pytest.mark.extended
def test_invalid_new_certificate_is_logged_and_a_valid_one_is_loaded(node: ClusterHarness, ca: Authority) -> None:
    expiry = 'tls_certificate_expiry_timestamp_seconds{port="http"}'
    before = metric(node, expiry)
    file = ca.folder / "n1.pem"
    file.write_bytes(file.read_bytes()[:300])
    wait_for_log(node, "n1", "is truncated")
    assert metric(node, expiry) == before
    renewed = ca.node("n1", ["db.example.org", "*.new.example.org"], days=7)
    wait_until(lambda: metric(node, expiry) == int(renewed.expires.timestamp()), "the new certificate")
    with dial(node.http_address("n1"), node.tls, "a.new.example.org") as connection:
        for host, status in (("a.new.example.org", 200), ("b.a.new.example.org", 403)):
            assert exchange(connection, encode_request("GET /livez", host=host))[0] == status
    assert node.log("n1").count("is truncated") <= 2  # Each port logs the error once.


@pytest.mark.extended
def test_a_node_joins_by_the_https_address_of_a_member(tmp_path: Path) -> None:
    ca = Authority(tmp_path / "certs")
    with enable_tls(ClusterHarness(tmp_path, 1), ca) as cluster:
        cluster.add("n1", *tls_flags(ca.node("n2"), ca.cert), "--join", cluster.http_address("n1"))
        wait_for_log(cluster, "n2", "is waiting to be admitted")
        cli = Cli([cluster.url("n1")], {"KVSTORE_CA": str(ca.cert)})
        for command in (("join", "n2"), ("commit",)):
            assert (result := cli("cluster", *command)).code == 0, result.err
        cluster.wait_ready("n2")
