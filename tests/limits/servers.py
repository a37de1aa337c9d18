"""The real node and gateway that the jobs of the table send their requests to."""

import http.client
import json
import select
import socket
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass
from itertools import batched
from pathlib import Path
from tempfile import mkdtemp
from typing import Any
from uuid import uuid4

import kvstore
from kvstore.api.limits import BATCH_BYTES_MAX, OPERATIONS_MAX
from tests.limits.meter import Meter
from tests.support.cluster_harness import ClusterHarness
from tests.support.consul_gateway import CALLER_TOKEN, GuardedGateway
from tests.support.http_client import HttpResponse
from tests.support.tokens import ROOT_TOKEN

TIMEOUT_S = 90.0
PATIENT = "timeout=60s"
"""The query parameter with which a large request also succeeds on a busy machine."""


def unique(name: str = "") -> str:
    """Return a name that no earlier job has used on a shared node."""
    return uuid4().hex[:8] + name


def error_of(response: HttpResponse) -> str | None:
    return None if response.status < 400 else f"{response.status} {response.body.decode()}"


def read_response(connection: socket.socket) -> HttpResponse:
    with http.client.HTTPResponse(connection) as response:
        response.begin()
        return HttpResponse(
            response.status, {name.lower(): text for name, text in response.getheaders()}, response.read()
        )


@dataclass
class Server:
    """Sends requests byte for byte, because an HTTP library would reject or repair some of them."""

    port: int
    pid: int
    token: str

    def encode(self, method: str, target: str, body: Any = b"", headers: Mapping[str, str | list[str]] = {}) -> bytes:
        """Return a request. A body that is not bytes is sent as JSON, and a list as a repeated header."""
        body = body if isinstance(body, bytes) else json.dumps(body).encode()
        fields = {"Host": "localhost", "Authorization": f"Bearer {self.token}", "Content-Type": "application/json"}
        if "Transfer-Encoding" not in headers:
            fields["Content-Length"] = str(len(body))
        lines = [
            f"{name}: {text}\r\n"
            for name, texts in {**fields, **headers}.items()
            for text in ([texts] if isinstance(texts, str) else texts)
        ]
        return f"{method} {target} HTTP/1.1\r\n{''.join(lines)}\r\n".encode() + body

    def open(self, request: bytes, source: str = "127.0.0.1") -> socket.socket:
        """Send a request on a new connection. Stop early if the server responds or disconnects before its end."""
        connection = socket.socket()
        connection.settimeout(TIMEOUT_S)
        connection.setsockopt(socket.IPPROTO_IP, socket.IP_BIND_ADDRESS_NO_PORT, 1)
        connection.bind((source, 0))
        connection.connect(("127.0.0.1", self.port))
        unsent = memoryview(request)
        poll = select.poll()
        poll.register(connection, select.POLLIN | select.POLLOUT)
        with suppress(ConnectionError):
            while unsent and poll.poll(1000 * TIMEOUT_S)[0][1] == select.POLLOUT:
                unsent = unsent[connection.send(unsent) :]
        return connection

    def exchange(self, request: bytes) -> HttpResponse:
        with self.open(request) as connection:
            return read_response(connection)

    def send(self, *request: Any) -> HttpResponse:
        """Send the request that encode() returns for these arguments."""
        return self.exchange(self.encode(*request))

    def ok(self, *request: Any) -> HttpResponse:
        response = self.send(*request)
        assert error_of(response) is None, response
        return response

    def measure(self, meter: Meter, *request: Any) -> HttpResponse:
        encoded = self.encode(*request)
        with meter.processes(self.pid):
            return self.exchange(encoded)

    def fill(self, meter: Meter, count: int, limit: int, step: Callable[[int], str | None]) -> str | None:
        """Run `count` steps, and return the first error. Beyond the limit, measure only the steps that exceed it."""
        unmeasured = limit if count > limit else 0
        for number in range(unmeasured):
            assert (error := step(number)) is None, error
        with meter.processes(self.pid):
            return next(filter(None, map(step, range(unmeasured, count))), None)


@dataclass
class Node(Server):
    """The first node of a cluster with access tokens."""

    cluster: ClusterHarness

    def batch(self, operations: Iterable[dict[str, Any]], query: str = PATIENT) -> str | None:
        """Run operations of similar sizes in as few batches as is convenient, and return the first error."""
        operations = list(operations)
        per_batch = min(OPERATIONS_MAX, BATCH_BYTES_MAX // 2 // (len(operations[0].get("value", "")) + 1))
        for part in batched(operations, per_batch):
            if error := batch_error(self.send("POST", f"/v1/batch?{query}", {"operations": part})):
                return error
        return None

    def load(self, prefix: str, count: int, value_bytes: int = 1) -> None:
        value = "v" * value_bytes
        error = self.batch({"op": "put", "key": f"{prefix}{number:07}", "value": value} for number in range(count))
        assert error is None, error

    def client(self) -> kvstore.Client:
        return kvstore.connect(self.cluster.endpoints, token=self.token, timeout=60)


def batch_error(response: HttpResponse) -> str | None:
    """Return the error of a batch, or of its first failed operation. A missing key is not an error."""
    return error_of(response) or next(
        (str(each) for each in response.json()["results"] if each["status"] not in (200, 404)), None
    )


@contextmanager
def running_node(directory: Path, *flags: str, nodes: int = 1) -> Iterator[Node]:
    (directory / "root").write_text(ROOT_TOKEN)
    flags = (f"--root-token-file={directory / 'root'}", *flags)
    with ClusterHarness(directory, nodes, replicas=nodes, flags=flags) as cluster:
        yield Node(int(cluster.http_address("n1").rpartition(":")[2]), cluster.pid("n1"), ROOT_TOKEN, cluster)


@dataclass
class Servers:
    """The fixture of the jobs. A job that leaves much behind, or that needs other settings, starts its own node."""

    directory: Path
    node: Node
    gateway: Server

    def own_node(self, *flags: str, nodes: int = 1) -> AbstractContextManager[Node]:
        return running_node(Path(mkdtemp(dir=self.directory)), *flags, nodes=nodes)


@contextmanager
def running_gateway(node: Node) -> Iterator[Server]:
    with GuardedGateway(node.cluster.endpoints, KVSTORE_TOKEN=node.token) as gateway:
        yield Server(gateway.port, gateway.process.pid, CALLER_TOKEN)


def one_request(build: Callable[[int], tuple[Any, ...]], server: str = "node") -> Callable[..., str | None]:
    """Return a job that sends one request. `build` takes the size, and returns the arguments of Server.encode()."""
    return lambda servers, meter, size: error_of(getattr(servers, server).measure(meter, *build(size)))


def kept(count: int, size: int) -> str | None:
    """Describe what a limit that drops the excess has left of `size` items, or return None if it has left all."""
    return None if count == size else f"kept {count}"
