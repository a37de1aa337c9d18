"""Tests that send invalid HTTP requests, and garbage on the peer port, to real nodes.

After each test, no node may have restarted, become unready or logged a stack trace.
"""

import http.client
import json
import secrets
import socket
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any
from urllib.parse import quote

import msgspec
import pytest

from kvstore.cluster.link.handshake import (
    PROTOCOL_VERSION,
    HandshakeRejected,
    Hello,
    NodeIdentity,
    Proof,
    decode_handshake,
)
from tests.support.cluster_harness import ClusterHarness, wait_until

MIB = 1 << 20


@dataclass
class RawResponse:
    status: int
    headers: Mapping[str, str]
    body: bytes

    @property
    def json(self) -> Any:
        return json.loads(self.body)


def send(
    cluster: ClusterHarness, method: str, path: str, body: Any = None, node: str = "n1", **headers: str
) -> RawResponse:
    """Send one request with the path exactly as given. An underscore in a header name stands for a hyphen."""
    connection = http.client.HTTPConnection(cluster.http_address(node), timeout=30)
    try:
        named = {name.replace("_", "-"): value for name, value in headers.items()}
        connection.request(method, path, body=body, headers=named)
        response = connection.getresponse()
        return RawResponse(response.status, dict(response.headers), response.read())
    finally:
        connection.close()


@pytest.fixture(autouse=True)
def healthy_afterwards(cluster3: ClusterHarness) -> Iterator[None]:
    pids = [cluster3.pid(name) for name in cluster3.names]
    yield
    cluster3.wait_ready()
    assert [cluster3.pid(name) for name in cluster3.names] == pids
    assert "Traceback" not in cluster3.logs()


VERSION = '"0000000000000001"'


@pytest.mark.parametrize(
    ("method", "path", "headers", "status", "code"),
    [
        ("GET", "/v1/kv/k?consistency=linearizable", {}, 400, "bad-parameter"),
        ("GET", "/v1/kv/k?unknown=1", {}, 400, "bad-parameter"),
        ("GET", "/v1/kv/k?w=1", {}, 400, "bad-parameter"),
        ("PUT", "/v1/kv/k?r=1", {}, 400, "bad-parameter"),
        ("PUT", "/v1/kv/k?ttl=30", {}, 400, "bad-parameter"),
        ("DELETE", "/v1/kv/k?ttl=30s", {}, 400, "bad-parameter"),
        ("PUT", "/v1/kv/k?timeout=0s", {}, 400, "bad-parameter"),
        ("PUT", "/v1/kv/k?timeout=61s", {}, 400, "bad-parameter"),
        ("GET", "/v1/kv?limit=1001", {}, 400, "bad-parameter"),
        ("GET", "/v1/kv/k?r=1", {}, 400, "quorum-too-small"),
        ("PUT", "/v1/kv/k?w=one", {}, 400, "quorum-too-small"),
        ("PUT", "/v1/kv/k?w=0&consistency=weak", {}, 400, "quorum-too-small"),
        ("GET", "/v1/kv/k?r=4&consistency=weak", {}, 400, "quorum-too-large"),
        ("PUT", "/v1/kv/k?w=4", {}, 400, "quorum-too-large"),
        ("PUT", "/v1/kv/k?consistency=weak", {"If_Match": VERSION}, 400, "needs-strong"),
        ("DELETE", "/v1/kv/k?consistency=eventual", {"If_Match": "*"}, 400, "needs-strong"),
        ("PUT", "/v1/kv/k", {"If_Match": VERSION[1:-1]}, 400, "bad-parameter"),
        ("PUT", "/v1/kv/absent", {"If_Match": f"W/{VERSION}, {VERSION}"}, 412, "version-mismatch"),
        ("PUT", "/v1/kv/k", {"KV_Fence": "lock=7"}, 400, "bad-fence"),
        ("GET", "/v1/kv/", {}, 400, "bad-key"),
        ("PUT", "/v1/kv/" + "x" * 1025, {}, 400, "bad-key"),
        ("PUT", "/v1/kv/%ff", {}, 400, "bad-key"),
        ("PUT", "/v1/kv/a%00b", {}, 400, "bad-key"),
        ("PUT", "/v1/kv/%zz", {}, 400, "bad-key"),
        ("DELETE", "/v1/kv/100%", {}, 400, "bad-key"),
        ("GET", "/v1/kv/k", {"Host": "evil.example"}, 403, "forbidden"),
        ("PUT", "/v1/kv/k", {"Origin": "http://evil.example"}, 403, "forbidden"),
        ("GET", "/v1/kv/absent", {}, 404, "not-found"),
        ("GET", "/v2/kv/k", {}, 404, "not-found"),
        ("POST", "/v1/kv/k", {}, 405, "method-not-allowed"),
        ("PATCH", "/v1/kv/k", {}, 415, "unsupported-media-type"),
        ("FOO", "/v1/kv/k", {}, 405, "method-not-allowed"),
        ("DELETE", "/v1/batch", {}, 405, "method-not-allowed"),
        ("PUT", "/v1/kv/k", {"Accept": "image/png"}, 406, "not-acceptable"),
        ("PUT", "/v1/kv/absent", {"If_Match": VERSION}, 412, "version-mismatch"),
        ("DELETE", "/v1/kv/absent", {"If_Match": "*"}, 412, "version-mismatch"),
        ("GET", "/v1/kv/" + "x" * 9_000, {}, 414, "too-large"),
        ("PUT", "/v1/kv/k", {"Content_Encoding": "gzip"}, 415, "unsupported-media-type"),
        ("GET", "/v1/kv/k", {"X_Long": "x" * 9_000}, 431, "too-large"),
    ],
)
def test_invalid_request_gets_the_documented_status_and_problem_document(
    cluster3: ClusterHarness, method: str, path: str, headers: dict[str, str], status: int, code: str
) -> None:
    body = b"value" if method in ("PUT", "POST", "PATCH") else None
    response = send(cluster3, method, path, body, **headers)
    document = response.json
    assert (response.status, document["status"], document["code"]) == (status, status, code)
    assert response.headers["Content-Type"] == "application/problem+json"
    assert document["type"] == f"urn:kvstore:{code}"
    assert document["detail"]
    assert document["request_id"] == response.headers["X-Request-Id"]
    reads = method == "GET"
    assert document["outcome"] == ("none" if reads else "not-applied")
    assert response.headers["X-Content-Type-Options"] == "nosniff"
    if path.startswith("/v1/kv"):
        assert "n=3, " in response.headers["KV-Receipt"]
        assert 'coordinator="n1"' in response.headers["KV-Receipt"]
    if code == "too-large":
        assert document["limit"] == 8_190
    if status == 405:
        assert method not in response.headers["Allow"]
    if status == 412:
        assert document["version"] is None


@pytest.mark.extended
@pytest.mark.parametrize(
    "key", ["a/../b", "../../etc/passwd", "a//b", "/", "a+b", "100%", "%2F", "\U0001f600", "a b", "?x=1", "#", "a\nb"]
)
@pytest.mark.parametrize("slash_escaped", [True, False])
def test_keys_round_trip_through_every_node(cluster3: ClusterHarness, key: str, slash_escaped: bool) -> None:
    encoded_key = quote(key, safe="" if slash_escaped else "/+")
    value = secrets.token_bytes(20)
    assert send(cluster3, "PUT", f"/v1/kv/{encoded_key}", value).json["key"] == key
    for node in cluster3.names:
        assert send(cluster3, "GET", f"/v1/kv/{quote(key, safe='')}", node=node).body == value
    listed = send(cluster3, "GET", f"/v1/kv?prefix={quote(key, safe='')}").json["keys"]
    assert key in [item["key"] for item in listed]


@pytest.mark.parametrize(
    ("body", "content_type", "status", "code"),
    [
        (b"{", "application/json", 400, "bad-json"),
        (b"", "application/json", 400, "bad-json"),
        (b'{"operations": [], "more": 1}', "application/json", 400, "bad-json"),
        (b'{"operations": ["\xff"]}', "application/json", 400, "bad-json"),
        (b"[" * 100_000, "application/json", 400, "bad-json"),
        (b'{"operations": [NaN]}', "application/json", 400, "bad-json"),
        (b'{"operations": []}', "text/plain", 415, "unsupported-media-type"),
        (b'{"operations": [' + b"1," * 1_000 + b"1]}", "application/json", 413, "too-large"),
        (b" " * (16 * MIB + 1), "application/json", 413, "too-large"),
    ],
)
def test_invalid_batch_body_is_rejected(
    cluster3: ClusterHarness, body: bytes, content_type: str, status: int, code: str
) -> None:
    rejected = send(cluster3, "POST", "/v1/batch", body, Content_Type=content_type)
    assert (rejected.status, rejected.json["code"]) == (status, code)
    assert rejected.json["outcome"] == "not-applied"


def peer_socket(cluster: ClusterHarness, node: str = "n2") -> socket.socket:
    host, _, port = cluster.peer_address(node).rpartition(":")
    return socket.create_connection((host, int(port)), timeout=30)


def read_all(peer: socket.socket) -> bytes:
    received = b""
    try:
        while piece := peer.recv(65536):
            received += piece
    except ConnectionResetError:
        pass
    return received


@pytest.mark.parametrize(
    ("noise", "reason"),
    [
        ((4 * 2**30 - 1).to_bytes(4, "big") + b"x" * 1000, "frame of 4294967295 bytes"),
        (b"GET / HTTP/1.1\r\nHost: x\r\n\r\n", "an HTTP request was sent to the peer port"),
        (b"\x00\x00\x00\x04\xff\xff\xff\xff", "closed a peer connection"),
        (b"\x00\x00\x00\x00", "closed a peer connection"),
        (b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03", "the caller uses TLS"),
    ],
)
def test_garbage_on_the_peer_port_closes_the_connection_and_is_logged(
    cluster3: ClusterHarness, noise: bytes, reason: str
) -> None:
    with peer_socket(cluster3) as peer:
        peer.sendall(noise)
        read_all(peer)
    wait_until(lambda: reason in cluster3.log("n2"), f"the log of n2 to say {reason!r}")
    assert send(cluster3, "PUT", "/v1/kv/after-noise?w=all", b"v").status == 200


def test_peer_handshake_with_a_wrong_secret_is_rejected(cluster3: ClusterHarness) -> None:
    overview = send(cluster3, "GET", "/v1/cluster").json
    identity = NodeIdentity(PROTOCOL_VERSION, overview["cluster_id"], "n1", "00" * 16, "", "127.0.0.1:1")
    with peer_socket(cluster3) as peer:
        for message in (Hello(identity, "n2", b"n" * 16), Proof(b"p" * 32)):
            encoded = msgspec.msgpack.encode(message)
            peer.sendall(len(encoded).to_bytes(4, "big") + encoded)
        received = read_all(peer)
    first = int.from_bytes(received[:4], "big")
    last = decode_handshake(received[4 + first + 4 :])
    assert isinstance(last, HandshakeRejected)
    assert "wrong cluster secret" in last.reason
    wait_until(lambda: "wrong cluster secret" in cluster3.log("n2"), "the log of n2 to say why")


def test_stalled_request_body_does_not_block_other_requests(cluster3: ClusterHarness) -> None:
    host, _, port = cluster3.http_address("n1").rpartition(":")
    with socket.create_connection((host, int(port)), timeout=30) as slow:
        slow.sendall(b"PUT /v1/kv/slow HTTP/1.1\r\nHost: localhost\r\nContent-Length: 10\r\n\r\nab")
        assert send(cluster3, "PUT", "/v1/kv/quick", b"v").status == 200
