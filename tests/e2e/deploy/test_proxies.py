"""Behind a proxy, clients share its connections to a node. So the two must agree on where each request ends.

Mallory hides a request in one whose end can be read in two ways. A whole one would be done unseen by the proxy, and its
answer go to the next client; an unfinished one would take that client's headers, and with them her token.
"""

from __future__ import annotations

import http.client
import json
import re
import socket
import ssl
from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import dataclass
from itertools import count, product
from pathlib import Path

import pytest

from kvstore.tls.authority import Authority
from tests.e2e.deploy.proxies import running
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.http_client import RESPONSE_TIMEOUT_S

pytestmark = pytest.mark.cluster
ROOT_TOKEN = "the-root-token-of-this-test"
VALUE_BYTES_MAX = 1024
NUMBERS = count(1000)

REST = " HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {token}\r\n"
PUT, GET, HEAD, DELETE = (f"{method} /v1/kv/mallory/outer{REST}" for method in ("PUT", "GET", "HEAD", "DELETE"))
STRANGER = PUT.partition("Authorization")[0]
FORBIDDEN = f"PUT /v1/kv/alice/outer{REST}"
CHUNKED = "Transfer-Encoding: chunked\r\n"
EXPECT = "Expect: 100-continue\r\n"
UPGRADE = "Connection: Upgrade\r\nUpgrade: websocket\r\n"
AS_BODY = "Content-Length: {size}\r\n\r\n{hidden}"
AS_CHUNK = "\r\n{size:x}\r\n{hidden}\r\n0\r\n\r\n"
BEHIND_CHUNKS = "Content-Length: {size_and_5}\r\n\r\n0\r\n\r\n{hidden}"
WELL_FORMED = {
    "a value": (PUT + AS_BODY, 200),
    "a value in chunks": (PUT + CHUNKED + AS_CHUNK, 200),
    "a value with Expect": (PUT + EXPECT + AS_BODY, 200),
    "no token": (STRANGER + AS_BODY, 401),
    "no token, chunks": (STRANGER + CHUNKED + AS_CHUNK, 401),
    "no token, Expect": (STRANGER + EXPECT + AS_BODY, 401),
    "no right": (FORBIDDEN + AS_BODY, 403),
    "no right, Expect": (FORBIDDEN + EXPECT + AS_BODY, 403),
    "too large": (PUT + "Content-Length: {too_large}\r\n\r\n{hidden}" + "\r\n" * VALUE_BYTES_MAX, 413),
    "no route": (f"PUT /nowhere{REST}" + AS_BODY, 404),
}
"""With the node's answer."""
AMBIGUOUS = {
    "both lengths, hidden from chunks": PUT + CHUNKED + BEHIND_CHUNKS,
    "both lengths, hidden in a chunk": PUT + "Content-Length: 4\r\n" + CHUNKED + AS_CHUNK,
    "two lengths": PUT + "Content-Length: 0\r\n" + AS_BODY,
    **{
        f"length {length}": PUT + AS_BODY.replace("{size}", length)
        for length in ("+{size}", "0{size}", "0, {size}", "0x{size:x}")
    },
    **{
        f"coding {coding!r}": f"{PUT}Transfer-Encoding{coding}\r\n{BEHIND_CHUNKS}"
        for coding in (" : chunked", ":\tchunked", ": \vchunked", ":\r\n chunked", ": xchunked", ": chunked, identity")
    },
    "chunked twice": PUT + CHUNKED + CHUNKED + AS_CHUNK,
    "chunks in HTTP/1.0": PUT.replace("1.1", "1.0") + "Connection: keep-alive\r\n" + CHUNKED + BEHIND_CHUNKS,
    "length for this hop only": PUT + "Connection: Content-Length\r\n" + AS_BODY,
    "bare LF in all the head": (PUT + AS_BODY).replace("\r\n", "\n"),
    "bare LF before the coding": PUT + "X: y\n" + CHUNKED + BEHIND_CHUNKS,
    "bare CR before the coding": PUT + "X: y\r" + CHUNKED + BEHIND_CHUNKS,
    "bare LF around chunks": PUT + CHUNKED + AS_CHUNK.replace("\r\n", "\n"),
    "chunk extension": PUT + CHUNKED + AS_CHUNK.replace(":x}", ':x};a="b"'),
    "bare LF in a chunk extension": PUT + CHUNKED + "\r\n2;\nxx\r\n{size_and_5:x}\r\n0\r\n\r\n{hidden}\r\n0\r\n\r\n",
    "trailer": PUT + CHUNKED + "\r\n0\r\nContent-Length: {size}\r\n{hidden}\r\n\r\n",
    "GET with a body": GET + AS_BODY,
    "GET with chunks": GET + CHUNKED + AS_CHUNK,
    "HEAD with a body": HEAD + AS_BODY,
    "DELETE with a body": DELETE + AS_BODY,
    "health with a body": f"GET /livez{REST}" + AS_BODY,
    "GET with Expect": GET + EXPECT + AS_BODY,
    "odd Expect": PUT + "Expect: y 100-continue\r\n" + AS_BODY,
    "Upgrade": GET + UPGRADE + "\r\n{hidden}",
    "Upgrade, GET with a body": GET + UPGRADE + AS_BODY,
    "Upgrade, a value": PUT + UPGRADE + AS_BODY,
    "Upgrade, chunks": PUT + UPGRADE + CHUNKED + AS_CHUNK,
    "Upgrade, no token": STRANGER + UPGRADE + AS_BODY,
    "Upgrade to another protocol": PUT + UPGRADE.replace("websocket", "other") + AS_BODY,
}
WHOLE = "PUT /v1/kv/mallory/hidden-{number}" + REST + "Content-Length: 0\r\n\r\n"
UNFINISHED = "PUT /v1/kv/alice/hidden-{number} HTTP/1.1\r\nContent-Length: 0\r\nX: "
LAST = "GET /livez HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n"


@dataclass
class Door:
    """A port that speaks HTTPS, the node's or a proxy's, and a kept connection to it."""

    port: int
    authority: Authority
    tokens: dict[str, str]

    def __post_init__(self) -> None:
        self._tls = ssl.create_default_context(cafile=self.authority.cert)
        self.kept = http.client.HTTPSConnection("127.0.0.1", self.port, timeout=RESPONSE_TIMEOUT_S, context=self._tls)

    def begin(self, who: str, method: str, path: str, body: str | None) -> None:
        headers = {"Authorization": f"Bearer {self.tokens[who]}"} if who else {}
        self.kept.request(method, path, body, headers | {"Content-Type": "application/json"})

    def ask(self, who: str, method: str, path: str, body: str | None = None) -> tuple[int, str]:
        self.begin(who, method, path, body)
        answer = self.kept.getresponse()
        return answer.status, answer.read().decode()

    def check_others(self) -> None:
        """Each gets the own answer, by the own rights."""
        assert self.ask("alice", "GET", "/v1/kv/alice/diary") == (200, "private")
        assert self.ask("", "GET", "/v1/kv/alice/diary")[0] == 401
        assert self.ask("mallory", "GET", "/v1/kv/alice/diary")[0] == 403

    def send(self, *pieces: str) -> str:
        """All that is answered to them on a new connection. Others ask after each, so that it travels alone."""
        answered = b""
        plain = socket.create_connection(("127.0.0.1", self.port), RESPONSE_TIMEOUT_S)
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        with self._tls.wrap_socket(plain, server_hostname="localhost") as wire:
            for piece in (*pieces, LAST):
                with suppress(ConnectionError, ssl.SSLError):
                    wire.sendall(piece.encode())
                self.check_others()
            with suppress(ConnectionError, ssl.SSLError):
                while data := wire.recv(65536):
                    answered += data
        self.check_others()
        return answered.decode()


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Door]:
    folder = tmp_path_factory.mktemp("node")
    (folder / "root.token").write_text(ROOT_TOKEN)
    authority = Authority(folder / "certs")
    issued = authority.node("n1")
    flags = [f"--tls-cert={issued.cert}", f"--tls-key={issued.key}", "--allow-plaintext"]
    flags += [f"--root-token-file={folder}/root.token", f"--value-bytes-max={VALUE_BYTES_MAX}"]
    with ClusterHarness(folder, 1, replicas=1, flags=flags) as cluster:
        node = Door(int(cluster.http_address("n1").split(":")[1]), authority, {"root": ROOT_TOKEN})
        with closing(node.kept):
            for name in ("alice", "mallory"):
                wish = json.dumps({"name": name, "allow": [f"read:{name}/", f"write:{name}/"]})
                node.tokens[name] = json.loads(node.ask("root", "POST", "/v1/tokens", wish)[1])["token"]
            node.ask("alice", "PUT", "/v1/kv/alice/diary", "private")
            node.send(WHOLE.format(number="known", token=node.tokens["mallory"]))  # from now on, to the quick lane
            yield node


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("proxy")


@pytest.fixture(scope="module", params=["nginx", "haproxy"])
def proxy(request: pytest.FixtureRequest, node: Door, folder: Path) -> Iterator[Door]:
    with running(request.param, f"127.0.0.1:{node.port}", node.authority, folder) as port:
        proxy = Door(port, node.authority, node.tokens)
        with closing(proxy.kept):
            yield proxy


def smuggle(outer: str, proxy: Door) -> Iterator[tuple[str, str]]:
    """The key of each hidden request, and Mallory's answers. After the first the node knows the outer head, too."""
    token = proxy.tokens["mallory"]
    for in_pieces, inner in product((False, True), (WHOLE, UNFINISHED)):
        hidden = inner.format(number=next(NUMBERS), token=token)
        sizes = {"size": len(hidden), "size_and_5": len(hidden) + 5, "too_large": len(hidden) + 2 * VALUE_BYTES_MAX}
        request = outer.format(token=token, hidden=hidden, **sizes)
        answered = proxy.send(*filter(None, request.partition(hidden))) if in_pieces else proxy.send(request)
        assert "private" not in answered
        yield hidden.split()[1], answered


def test_clients_share_a_connection_to_the_node_and_keep_their_own_rights(proxy: Door, node: Door) -> None:
    def connections() -> float:
        return float(re.findall(r"\nkvstore_http_connections (.*)", node.ask("root", "GET", "/metrics")[1])[0])

    proxy.check_others()
    before = connections()
    clients = [Door(proxy.port, proxy.authority, proxy.tokens) for _ in range(10)]
    for client in clients:
        client.check_others()

    assert 2 <= connections() <= before, "ours and the proxy's, and none more for these clients"
    for client in clients:
        client.kept.close()


def test_keys_come_through_as_they_are(proxy: Door, node: Door) -> None:
    path = f"/v1/kv/alice//a%20b%3F%25/{next(NUMBERS)}"

    assert proxy.ask("alice", "PUT", path, "odd")[0] == 200
    assert node.ask("alice", "GET", path) == (200, "odd")


def test_the_etag_of_a_read_satisfies_a_conditional_write(proxy: Door) -> None:
    """The client accepts compression, and the proxy's main configuration turns it on."""
    path = f"/v1/kv/alice/{next(NUMBERS)}"
    page = "<p>A page of some length.</p>" * 20
    common = {"Authorization": f"Bearer {proxy.tokens['alice']}", "Accept-Encoding": "gzip"}

    def send(method: str, conditions: dict[str, str]) -> tuple[int, str]:
        body = page if method == "PUT" else None
        proxy.kept.request(method, path, body, common | conditions | {"Content-Type": "text/html"})
        response = proxy.kept.getresponse()
        response.read()
        return response.status, response.headers["ETag"]

    assert send("PUT", {"If-None-Match": "*"})[0] in (200, 201)
    _, etag = send("GET", {})
    assert send("GET", {"If-None-Match": etag})[0] == 304
    assert [send("PUT", {"If-Match": etag})[0] for _ in range(2)] == [200, 412]


def test_who_hangs_up_leaves_the_line_for_a_lock(proxy: Door, node: Door) -> None:
    path = f"/v1/locks/{next(NUMBERS)}"
    wish = json.dumps({"owner": "a", "ttl": "1h", "wait": "10m"})
    assert node.ask("root", "POST", path, wish)[0] == 201

    def waiters() -> int:
        return int(json.loads(node.ask("root", "GET", path)[1])["waiters"])

    waiter = Door(proxy.port, proxy.authority, proxy.tokens)
    with closing(waiter.kept):
        waiter.check_others()  # with something unread it would end with a reset, which is easier to notice
        waiter.begin("root", "POST", path, wish)
        wait_until(waiters, "the client to stand in line")
    wait_until(lambda: not waiters(), "the node to hear that it has gone")


@pytest.mark.parametrize("case", WELL_FORMED)
def test_a_body_is_never_taken_for_a_request(case: str, proxy: Door, node: Door) -> None:
    outer, status = WELL_FORMED[case]
    for path, answered in smuggle(outer, proxy):
        assert re.findall(r"HTTP/1.1 ([2-5]\d\d)", answered)[0] == str(status)
        assert node.ask("root", "GET", path)[0] == 404


@pytest.mark.parametrize("case", AMBIGUOUS)
def test_the_node_does_no_request_that_the_proxy_has_not_seen(case: str, proxy: Door, node: Door, folder: Path) -> None:
    for path, _ in smuggle(AMBIGUOUS[case], proxy):
        if node.ask("root", "GET", path)[0] != 404:
            assert "/mallory/" in path, "written with Alice's token"
            wait_until(lambda path=path: f'"PUT {path} ' in (folder / "log").read_text(), f"{path} in the proxy's log")
