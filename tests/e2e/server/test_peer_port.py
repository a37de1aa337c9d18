"""Tests of invalid or unauthenticated connections to a peer port: the node closes them, logs why, and stays healthy."""

import hmac
import os
import shutil
import socket
import time
from collections.abc import Iterator
from hashlib import sha256
from pathlib import Path

import msgspec
import pytest

from kvstore.cluster.link.frames import FRAME_BYTES_MAX, LENGTH_BYTES
from kvstore.cluster.link.handshake import (
    CHANGED_MEMBERSHIP_VERSION,
    PROTOCOL_VERSION,
    HandshakeMessage,
    HandshakeReady,
    HandshakeRejected,
    Hello,
    NodeIdentity,
    Proof,
    Welcome,
    compute_proof,
    decode_handshake,
    encode_handshake,
)
from kvstore.cluster.membership.founding import ClusterClaim
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.http_client import Client
from tests.support.tiers import extended

SECRET = b"a secret of some length that all three nodes know"
NONCE = bytes(16)
HEALTHY_WITHIN_S = 15.0
"""The time limit for a put and a get. They take milliseconds on a healthy node, so exceeding it means a stall."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterHarness]:
    """Start three nodes with a cluster secret, in a UTF-16 file as Windows tools write it."""
    directory = tmp_path_factory.mktemp("guarded")
    (directory / "secret").write_bytes(f"{SECRET.decode()}\r\n".encode("utf-16"))
    with ClusterHarness(directory, flags=["--cluster-secret-file", str(directory / "secret")]) as cluster:
        yield cluster


@pytest.fixture
def n1(cluster: ClusterHarness) -> Iterator[Client]:
    """Yield a client for n1, and check after the test that n1 is still healthy."""
    client = Client(cluster.http_address("n1"))
    yield client
    check_healthy(client)
    client.close()


def check_healthy(client: Client) -> None:
    started = time.monotonic()
    written = client.put("peer-port", b"value")
    assert written.status == 200, written
    assert client.get("peer-port").body == b"value"
    assert time.monotonic() - started < HEALTHY_WITHIN_S
    wait_until(lambda: set(client.states().values()) == {"self", "alive"}, "all members to be alive")


def valid_proof(hello: Hello, welcome: Welcome) -> Proof:
    proof = compute_proof(SECRET, "dialler", hello, welcome.identity, welcome.nonce)
    return Proof(proof, claim=ClusterClaim(hello.identity.cluster_id, ""))


class RawPeer:
    """A raw TCP connection to a peer port, on which a test sends handshake messages or garbage."""

    def __init__(self, address: str) -> None:
        host, _, port = address.partition(":")
        self.socket = socket.create_connection((host, int(port)), timeout=30)

    def send(self, message: HandshakeMessage) -> None:
        """Send a handshake message in a frame."""
        self.send_frame(encode_handshake(message))

    def send_frame(self, payload: bytes) -> None:
        """Send the payload with a length prefix."""
        self.socket.sendall(len(payload).to_bytes(LENGTH_BYTES, "big") + payload)

    def receive(self) -> HandshakeMessage:
        """Read the next handshake message."""
        message: HandshakeMessage = decode_handshake(self._read(int.from_bytes(self._read(LENGTH_BYTES), "big")))
        return message

    def receive_rejection(self) -> str:
        """Read a handshake rejection, wait for the node to close the connection, and return the reason."""
        rejection = self.receive()
        assert isinstance(rejection, HandshakeRejected), rejection
        self.read_until_closed()
        return rejection.reason

    def read_until_closed(self) -> bytes:
        """Read until the node closes the connection, and return the bytes received."""
        received = b""
        try:
            while chunk := self.socket.recv(65536):
                received += chunk
        except ConnectionResetError:
            pass
        return received

    def handshake(self, identity: NodeIdentity) -> None:
        """Complete a valid handshake with n1 under the given identity."""
        hello = Hello(identity, "n1", NONCE)
        self.send(hello)
        welcome = self.receive()
        assert isinstance(welcome, Welcome), welcome
        assert welcome.proof == compute_proof(SECRET, "listener", hello, welcome.identity, welcome.nonce)
        self.send(valid_proof(hello, welcome))
        assert isinstance(self.receive(), HandshakeReady)

    def _read(self, count: int) -> bytes:
        received = b""
        while len(received) < count:
            chunk = self.socket.recv(count - len(received))
            assert chunk, "the node closed the connection"
            received += chunk
        return received


@pytest.fixture
def raw_peer(cluster: ClusterHarness, n1: Client) -> Iterator[RawPeer]:
    raw_peer = RawPeer(cluster.peer_address("n1"))
    yield raw_peer
    raw_peer.socket.close()


def n2_identity(client: Client, **other: str | int) -> NodeIdentity:
    """Return the identity that n2 presents in a handshake, with the given fields replaced."""
    cluster = client.call("GET", "/v1/cluster").json()
    n2 = next(member for member in cluster["members"] if member["name"] == "n2")
    probe = RawPeer(n2["peer"])
    probe.send(Hello(NodeIdentity(PROTOCOL_VERSION, cluster["cluster_id"], "n1", "", "", ""), "n2", NONCE))
    welcome = probe.receive()
    probe.socket.close()
    assert isinstance(welcome, Welcome), welcome
    assert welcome.identity.data_dir_incarnation == n2["incarnation"]
    return msgspec.structs.replace(welcome.identity, **other)


def is_logged(cluster: ClusterHarness, *words: str) -> bool:
    return any(all(word in line for word in words) for line in cluster.log("n1").splitlines())


def wait_logged(cluster: ClusterHarness, *words: str) -> None:
    wait_until(lambda: is_logged(cluster, "closed a peer connection", *words), f"a line in the log with {words}")


@pytest.mark.parametrize(
    ("saved", "decoded"),
    [
        (b"\xef\xbb\xbf" + SECRET, SECRET),
        (f"{SECRET.decode()}\r\n".encode("utf-16"), SECRET),
        (f"{SECRET.decode()}\r\n".encode("utf-16-be").strip(), SECRET),
        (b"\xff\xfe" + b"\x00\xd8" * 9, None),
        (b"a\0" + bytes(range(200, 230)), None),
        (b"\xe4" * 16, None),
    ],
)
def test_text_encoding_of_the_secret_file_does_not_change_the_proof(saved: bytes, decoded: bytes | None) -> None:
    """A secret that is not text is used as raw bytes."""
    identity = NodeIdentity(PROTOCOL_VERSION, "c", "n1", "i.run", "", "")
    arguments = ("dialler", Hello(identity, "n2", NONCE), identity, NONCE)
    expected = hmac.new(decoded or saved, msgspec.msgpack.encode(arguments), sha256).digest()
    assert compute_proof(saved, *arguments) == expected


@pytest.mark.parametrize(
    ("noise", "reason"),
    [
        (b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n", "an HTTP request was sent to the peer port"),
        (b"\xff\xff\xff\xff" + b"x" * 100, "4294967295 bytes was announced"),
        (b"\x00\x00\x00\x00", "truncated"),
        (b"\x00\x00\x00\x08\xc1\xc1\xc1\xc1\xc1\xc1\xc1\xc1", "MessagePack"),
        (b"\x00\x00\x0f\x06\x95\x04\xc4\x00\xc0\x16" + b"\x91" * 0xF00, "truncated"),
        (b"\x00\x00\x00\x02\x91\x04", "arrived out of order"),
    ],
    ids=["http", "4 GB", "empty", "no msgpack", "deep", "ready at once"],
)
def test_garbage_closes_the_connection_and_is_logged(
    cluster: ClusterHarness, raw_peer: RawPeer, noise: bytes, reason: str
) -> None:
    raw_peer.socket.sendall(noise)
    raw_peer.read_until_closed()
    address = f"'127.0.0.1', {raw_peer.socket.getsockname()[1]}"
    wait_until(lambda: is_logged(cluster, "closed a peer connection", address), "a line in the log")
    assert is_logged(cluster, address, reason), [line for line in cluster.log("n1").splitlines() if address in line]


def test_random_bytes_close_the_connection(cluster: ClusterHarness, n1: Client) -> None:
    for _ in range(50):
        raw_peer = RawPeer(cluster.peer_address("n1"))
        raw_peer.socket.sendall(b"\x00\x00\x01\x00" + os.urandom(256))
        raw_peer.read_until_closed()
        raw_peer.socket.close()


def test_peer_with_a_wrong_secret_is_rejected(cluster: ClusterHarness, n1: Client, raw_peer: RawPeer) -> None:
    hello = Hello(n2_identity(n1), "n1", NONCE)
    raw_peer.send(hello)
    welcome = raw_peer.receive()
    assert isinstance(welcome, Welcome)
    raw_peer.send(Proof(compute_proof(b"another secret", "dialler", hello, welcome.identity, welcome.nonce)))
    assert "wrong cluster secret" in raw_peer.receive_rejection()
    wait_logged(cluster, "n2", "wrong cluster secret")


def test_reflecting_the_nodes_own_proof_is_rejected(n1: Client, raw_peer: RawPeer) -> None:
    raw_peer.send(Hello(n2_identity(n1), "n1", NONCE))
    welcome = raw_peer.receive()
    assert isinstance(welcome, Welcome)
    raw_peer.send(Proof(welcome.proof))
    assert "wrong cluster secret" in raw_peer.receive_rejection()


@pytest.mark.parametrize(
    ("other", "reason"),
    [
        ({"cluster_id": "0" * 32}, "another cluster"),
        ({"protocol": CHANGED_MEMBERSHIP_VERSION + 1}, f"protocol {CHANGED_MEMBERSHIP_VERSION + 1}"),
        ({"name": "n1"}, "Duplicate node name"),
    ],
    ids=["cluster", "version", "name"],
)
def test_hello_with_a_wrong_cluster_protocol_or_name_is_rejected(
    cluster: ClusterHarness, n1: Client, raw_peer: RawPeer, other: dict[str, str | int], reason: str
) -> None:
    raw_peer.send(Hello(n2_identity(n1, **other), "n1", NONCE))
    assert reason in raw_peer.receive_rejection()
    wait_logged(cluster, reason)


def test_peer_that_is_not_at_the_members_address_is_rejected_despite_the_right_secret(
    cluster: ClusterHarness, n1: Client, raw_peer: RawPeer
) -> None:
    """The caller acts like a process on a copy of n2's data directory. The real n2 must still be accepted."""
    hello = Hello(n2_identity(n1, incarnation="another.run"), "n1", NONCE)
    raw_peer.send(hello)
    welcome = raw_peer.receive()
    assert isinstance(welcome, Welcome)
    raw_peer.send(valid_proof(hello, welcome))
    assert "start each copy with --new-cluster" in raw_peer.receive_rejection()
    RawPeer(cluster.peer_address("n1")).handshake(n2_identity(n1))


def test_unknown_node_name_is_rejected_despite_the_right_secret(
    cluster: ClusterHarness, n1: Client, raw_peer: RawPeer
) -> None:
    hello = Hello(n2_identity(n1, name="n9"), "n1", NONCE)
    raw_peer.send(hello)
    welcome = raw_peer.receive()
    assert isinstance(welcome, Welcome)
    raw_peer.send(valid_proof(hello, welcome))
    assert "not a member" in raw_peer.receive_rejection()
    wait_logged(cluster, "n9", "not a member")


@pytest.mark.extended
def test_stalled_handshakes_time_out_and_do_not_block_the_node(cluster: ClusterHarness, n1: Client) -> None:
    # The idle connections come first, because a node with too many pending handshakes closes the oldest.
    idle = [RawPeer(cluster.peer_address("n1")) for _ in range(500)]
    silent, half, greeted = (RawPeer(cluster.peer_address("n1")) for _ in range(3))
    half.socket.sendall(b"\x00\x00\x01\x00half a frame")
    greeted.send(Hello(n2_identity(n1), "n1", NONCE))
    assert isinstance(greeted.receive(), Welcome)
    for _ in range(20):
        check_healthy(n1)
    for raw_peer in (silent, half, greeted):
        assert "in time" in raw_peer.receive_rejection()
    for raw_peer in idle:
        raw_peer.read_until_closed()
        raw_peer.socket.close()
    wait_logged(cluster, "handshake did not finish in time")


def test_oversized_frame_after_the_handshake_closes_the_connection(
    cluster: ClusterHarness, n1: Client, raw_peer: RawPeer
) -> None:
    raw_peer.handshake(n2_identity(n1))
    raw_peer.socket.sendall((FRAME_BYTES_MAX + 1).to_bytes(LENGTH_BYTES, "big"))
    raw_peer.read_until_closed()
    wait_logged(cluster, "n2", f"{FRAME_BYTES_MAX + 1} bytes was announced")


@pytest.mark.parametrize(
    "garbage",
    [b"\xc1" * 50, b"", b"\x93\x01\x00\x91\x92\x01\x92\x63\x00", b"\x93\x01\x00\x91\x92\x01\x93\x02\xa1k\xff", b"\x90"],
    ids=["no msgpack", "empty", "unknown request", "negative ballot", "too short"],
)
def test_garbage_after_the_handshake_closes_the_connection(
    cluster: ClusterHarness, n1: Client, raw_peer: RawPeer, garbage: bytes
) -> None:
    before = cluster.log("n1").count("closed a peer connection")
    raw_peer.handshake(n2_identity(n1))
    raw_peer.send_frame(garbage)
    raw_peer.read_until_closed()
    wait_until(lambda: cluster.log("n1").count("closed a peer connection") > before, "a line in the log")


# -- nodes that are configured differently -------------------------------------------------------------------


@pytest.mark.parametrize(
    ("flags", "reason"),
    [
        (["--cluster-secret-file", "{directory}/other-secret"], "cluster secret"),
        extended(["--replicas", "2"], "belongs to another cluster"),
    ],
    ids=["secret", "replicas"],
)
def test_node_with_another_secret_or_replica_count_cannot_join(tmp_path: Path, flags: list[str], reason: str) -> None:
    (tmp_path / "secret").write_bytes(SECRET)
    (tmp_path / "other-secret").write_bytes(b"not what the others know")
    cluster = ClusterHarness(tmp_path, flags=["--cluster-secret-file", str(tmp_path / "secret")])
    try:
        cluster.start()
        cluster.kill("n3")
        shutil.rmtree(cluster.data("n3"))
        cluster.node_flags["n3"] = [flag.format(directory=tmp_path) for flag in flags]
        cluster.spawn("n3")
        wait_until(lambda: "no response yet" not in str(cluster.unready_reason("n3")), "n3 to respond")
        client = Client(cluster.http_address("n1"))
        for name in cluster.names:
            wait_until(lambda name=name: reason in cluster.log(name), f"{name} to log the reason")
        assert client.put("key", b"value").status == 200
        wait_until(lambda: client.states() == {"n1": "self", "n2": "alive", "n3": "down"}, "n1 to see n3 as down")
        outsider = Client(cluster.http_address("n3"))
        assert outsider.call("GET", "/readyz").status == 503
        rejected = outsider.put("key", b"value")
        assert (rejected.status, rejected.json()["outcome"]) == (503, "not-applied")
    finally:
        cluster.close()
