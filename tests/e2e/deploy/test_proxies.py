"""Nodes behind nginx and HAProxy, including their protection against HTTP request smuggling.

Clients share the proxy's connections to a node, so the proxy and the node must agree on where each request ends. The
user Mallory hides a second request inside a request whose length is ambiguous. If they disagreed, a complete hidden
request would bypass the proxy and its response would go to the next client. An incomplete one would absorb the next
client's headers, including that client's token.
"""

import http.client
import json
import re
import socket
import ssl
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass
from itertools import count, product
from pathlib import Path

import pytest

import kvstore
from kvstore.backends.tls_error_queue import clear_error_queue
from kvstore.tls.authority import Authority
from tests.e2e.deploy.proxies import WHOLE_PATHS, running_proxy, single_node
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.http_client import RESPONSE_TIMEOUT_S
from tests.support.ports import PortBlock

pytestmark = pytest.mark.cluster
ROOT_TOKEN = "the-root-token-of-this-test"
VALUE_BYTES_MAX = 1024
NUMBERS = count(1000)

COMMON_HEADERS = " HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {token}\r\n"
PUT, GET, HEAD, DELETE = (
    f"{method} /v1/kv/mallory/outer{COMMON_HEADERS}" for method in ("PUT", "GET", "HEAD", "DELETE")
)
UNAUTHENTICATED = PUT.partition("Authorization")[0]
FORBIDDEN = f"PUT /v1/kv/alice/outer{COMMON_HEADERS}"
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
    "no token": (UNAUTHENTICATED + AS_BODY, 401),
    "no token, chunks": (UNAUTHENTICATED + CHUNKED + AS_CHUNK, 401),
    "no token, Expect": (UNAUTHENTICATED + EXPECT + AS_BODY, 401),
    "no permission": (FORBIDDEN + AS_BODY, 403),
    "no permission, Expect": (FORBIDDEN + EXPECT + AS_BODY, 403),
    "too large": (PUT + "Content-Length: {too_large}\r\n\r\n{hidden}" + "\r\n" * VALUE_BYTES_MAX, 413),
    "no route": (f"PUT /nowhere{COMMON_HEADERS}" + AS_BODY, 404),
}
"""Valid requests whose body looks like a request, each with the status that the node must return."""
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
    "bare LF in all headers": (PUT + AS_BODY).replace("\r\n", "\n"),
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
    "health with a body": f"GET /livez{COMMON_HEADERS}" + AS_BODY,
    "GET with Expect": GET + EXPECT + AS_BODY,
    "odd Expect": PUT + "Expect: y 100-continue\r\n" + AS_BODY,
    "Upgrade": GET + UPGRADE + "\r\n{hidden}",
    "Upgrade, GET with a body": GET + UPGRADE + AS_BODY,
    "Upgrade, a value": PUT + UPGRADE + AS_BODY,
    "Upgrade, chunks": PUT + UPGRADE + CHUNKED + AS_CHUNK,
    "Upgrade, no token": UNAUTHENTICATED + UPGRADE + AS_BODY,
    "Upgrade to another protocol": PUT + UPGRADE.replace("websocket", "other") + AS_BODY,
}
COMPLETE = "PUT /v1/kv/mallory/hidden-{number}" + COMMON_HEADERS + "Content-Length: 0\r\n\r\n"
INCOMPLETE = "PUT /v1/kv/alice/hidden-{number} HTTP/1.1\r\nContent-Length: 0\r\nX: "
LAST = "GET /livez HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n"


@dataclass
class Endpoint:
    """A persistent HTTPS connection to a node or a proxy."""

    port: int
    authority: Authority
    tokens: dict[str, str]

    def __post_init__(self) -> None:
        self._tls = ssl.create_default_context(cafile=self.authority.cert)
        self.connection = http.client.HTTPSConnection(
            "127.0.0.1", self.port, timeout=RESPONSE_TIMEOUT_S, context=self._tls
        )

    def start_request(self, user: str, method: str, path: str, body: str | None) -> None:
        headers = {"Authorization": f"Bearer {self.tokens[user]}"} if user else {}
        self.connection.request(method, path, body, headers | {"Content-Type": "application/json"})

    def request(self, user: str, method: str, path: str, body: str | None = None) -> tuple[int, str]:
        self.start_request(user, method, path, body)
        response = self.connection.getresponse()
        return response.status, response.read().decode()

    def check_other_users(self) -> None:
        """Check that each user gets the response to their own request, under their own permissions."""
        assert self.request("alice", "GET", "/v1/kv/alice/diary") == (200, "private")
        assert self.request("", "GET", "/v1/kv/alice/diary")[0] == 401
        assert self.request("mallory", "GET", "/v1/kv/alice/diary")[0] == 403

    def send_raw(self, *pieces: str) -> str:
        """Send raw pieces of a request on a new connection, and return everything that is received.

        Other users send requests after each piece, so that each piece is forwarded separately.
        """
        received = b""
        plain = socket.create_connection(("127.0.0.1", self.port), RESPONSE_TIMEOUT_S)
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        with self._tls.wrap_socket(plain, server_hostname="localhost") as tls_socket:
            for piece in (*pieces, LAST):
                try:
                    tls_socket.sendall(piece.encode())
                except ConnectionError, ssl.SSLError:  # The proxy has rejected an earlier piece.
                    clear_error_queue()
                self.check_other_users()
            with suppress(ConnectionError, ssl.SSLError):
                while data := tls_socket.recv(65536):
                    received += data
        self.check_other_users()
        return received.decode()


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Endpoint]:
    directory = tmp_path_factory.mktemp("node")
    (directory / "root.token").write_text(ROOT_TOKEN)
    authority = Authority(directory / "certs")
    certificate = authority.node("n1")
    flags = [f"--tls-cert={certificate.cert}", f"--tls-key={certificate.key}", "--allow-plaintext"]
    flags += [f"--root-token-file={directory}/root.token", f"--value-bytes-max={VALUE_BYTES_MAX}"]
    with ClusterHarness(directory, 1, replicas=1, flags=flags) as cluster:
        node = Endpoint(int(cluster.http_address("n1").split(":")[1]), authority, {"root": ROOT_TOKEN})
        with closing(node.connection):
            for name in ("alice", "mallory"):
                body = json.dumps({"name": name, "allow": [f"read:{name}/", f"write:{name}/"]})
                node.tokens[name] = json.loads(node.request("root", "POST", "/v1/tokens", body)[1])["token"]
            node.request("alice", "PUT", "/v1/kv/alice/diary", "private")
            node.send_raw(COMPLETE.format(number="known", token=node.tokens["mallory"]))  # fills the header cache
            yield node


@pytest.fixture(scope="module")
def directory(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("proxy")


@pytest.fixture(scope="module", params=["nginx", "haproxy"])
def proxy(request: pytest.FixtureRequest, node: Endpoint, directory: Path) -> Iterator[Endpoint]:
    changes = single_node(f"127.0.0.1:{node.port}") | WHOLE_PATHS
    with running_proxy(request.param, changes, node.authority, directory) as port:
        proxy = Endpoint(port, node.authority, node.tokens)
        with closing(proxy.connection):
            yield proxy


def smuggle(outer: str, proxy: Endpoint) -> Iterator[tuple[str, str]]:
    """Send variants of the outer request, and yield the path of each hidden request with Mallory's responses.

    After the first variant, the outer request's headers are in the node's header cache, so that path is tested too.
    """
    token = proxy.tokens["mallory"]
    for in_pieces, inner in product((False, True), (COMPLETE, INCOMPLETE)):
        hidden = inner.format(number=next(NUMBERS), token=token)
        sizes = {"size": len(hidden), "size_and_5": len(hidden) + 5, "too_large": len(hidden) + 2 * VALUE_BYTES_MAX}
        request = outer.format(token=token, hidden=hidden, **sizes)
        received = proxy.send_raw(*filter(None, request.partition(hidden))) if in_pieces else proxy.send_raw(request)
        assert "private" not in received
        yield hidden.split()[1], received


def test_clients_share_a_connection_to_the_node_and_keep_their_own_permissions(proxy: Endpoint, node: Endpoint) -> None:
    def connections() -> float:
        return float(re.findall(r"\nkvstore_http_connections (.*)", node.request("root", "GET", "/metrics")[1])[0])

    proxy.check_other_users()
    before = connections()
    clients = [Endpoint(proxy.port, proxy.authority, proxy.tokens) for _ in range(10)]
    for client in clients:
        client.check_other_users()

    assert 2 <= connections() <= before, "the new clients must not add connections to the node"
    for client in clients:
        client.connection.close()


@pytest.mark.parametrize("name", ["nginx", "haproxy"])
@pytest.mark.parametrize("status", [404, pytest.param(None, id="node-down", marks=pytest.mark.extended)])
def test_logs_of_a_sample_show_the_route_but_no_key(name, status, node, tmp_path, capfd):
    ports = PortBlock()
    changes = single_node(f"127.0.0.1:{node.port if status else ports.base}")
    with ExitStack() as stack:
        stack.callback(ports.release)
        proxy = Endpoint(
            stack.enter_context(running_proxy(name, changes, node.authority, tmp_path)), node.authority, node.tokens
        )
        stack.callback(proxy.connection.close)
        for path in ("/s3cret", "/v1/count?prefix=alice/s3cret", "/v1/kv/alice/s3cret"):
            proxy.connection.close()
            answered = proxy.request("alice", "GET", path)[0]
        assert answered in ((status,) if status else (502, 503))
        wait_until(lambda: f'"GET /v1/kv" {answered} ' in (tmp_path / "log").read_text(), "the request in the log")
    log = (tmp_path / "log").read_text()
    assert "s3cret" not in log + capfd.readouterr().err
    assert bool(re.search(r" \w{8}-\w{12}\n", log)) == bool(status)


def test_dot_segments_do_not_leave_a_namespace(proxy: Endpoint) -> None:
    names = sorted(["..", "../diary", "./../diary", "/../diary", "%2e%2e/diary", "..%2Fdiary"])
    address = f"https://127.0.0.1:{proxy.port}"
    with kvstore.connect(address, token=proxy.tokens["alice"], ca=proxy.authority.cert, routing=False) as client:
        app = client.namespace(f"alice/{next(NUMBERS)}/")
        for name in names:
            assert app.get(name) is None
            app.put(name, "inside")
        assert [entry.key for entry in app.list()] == names
    proxy.check_other_users()


def test_proxy_forwards_keys_with_special_characters_unchanged(proxy: Endpoint, node: Endpoint) -> None:
    path = f"/v1/kv/alice//a%20b%3F%25/{next(NUMBERS)}"

    assert proxy.request("alice", "PUT", path, "odd")[0] == 200
    assert node.request("alice", "GET", path) == (200, "odd")


def test_etag_of_a_read_satisfies_a_conditional_write(proxy: Endpoint) -> None:
    """The client accepts compression, and the proxy's main configuration turns it on."""
    path = f"/v1/kv/alice/{next(NUMBERS)}"
    page = "<p>A page of some length.</p>" * 20
    common = {"Authorization": f"Bearer {proxy.tokens['alice']}", "Accept-Encoding": "gzip"}

    def send(method: str, conditions: dict[str, str]) -> tuple[int, str]:
        body = page if method == "PUT" else None
        proxy.connection.request(method, path, body, common | conditions | {"Content-Type": "text/html"})
        response = proxy.connection.getresponse()
        response.read()
        return response.status, response.headers["ETag"]

    assert send("PUT", {"If-None-Match": "*"})[0] in (200, 201)
    _, etag = send("GET", {})
    assert send("GET", {"If-None-Match": etag})[0] == 304
    assert [send("PUT", {"If-Match": etag})[0] for _ in range(2)] == [200, 412]


def test_lock_waiter_that_disconnects_leaves_the_queue(proxy: Endpoint, node: Endpoint) -> None:
    path = f"/v1/locks/{next(NUMBERS)}"
    body = json.dumps({"owner": "a", "ttl": "1h", "wait": "10m"})
    assert node.request("root", "POST", path, body)[0] == 201

    def waiters() -> int:
        return int(json.loads(node.request("root", "GET", path)[1])["waiters"])

    waiter = Endpoint(proxy.port, proxy.authority, proxy.tokens)
    with closing(waiter.connection):
        waiter.check_other_users()  # unread data would turn the close into a reset, which is easier to detect
        waiter.start_request("root", "POST", path, body)
        wait_until(waiters, "the client to join the lock's queue")
    wait_until(lambda: not waiters(), "the node to notice the disconnect")


@pytest.mark.parametrize("trailer", ["Authorization: Bearer {alice}", "Accept: image/png", "Origin: http://a.example"])
def test_trailer_does_not_change_the_request_of_another_client(trailer: str, proxy: Endpoint) -> None:
    for start in (UNAUTHENTICATED, PUT):
        request = f"{start}{CHUNKED}\r\n1\r\nx\r\n0\r\n{trailer}\r\n\r\n"
        proxy.send_raw(request.format(token=proxy.tokens["mallory"], alice=proxy.tokens["alice"]))  # checks other users


@pytest.mark.parametrize("case", WELL_FORMED)
def test_request_body_is_never_executed_as_a_request(case: str, proxy: Endpoint, node: Endpoint) -> None:
    outer, status = WELL_FORMED[case]
    for path, received in smuggle(outer, proxy):
        assert re.findall(r"HTTP/1.1 ([2-5]\d\d)", received)[0] == str(status)
        assert node.request("root", "GET", path)[0] == 404


@pytest.mark.parametrize("case", AMBIGUOUS)
def test_node_executes_no_request_that_the_proxy_has_not_seen(
    case: str, proxy: Endpoint, node: Endpoint, directory: Path
) -> None:
    for path, _ in smuggle(AMBIGUOUS[case], proxy):
        if node.request("root", "GET", path)[0] != 404:
            assert "/mallory/" in path, "the hidden request was executed with Alice's token"
            wait_until(
                lambda path=path: f'"PUT {path} ' in (directory / "log").read_text(), f"{path} in the proxy's log"
            )
