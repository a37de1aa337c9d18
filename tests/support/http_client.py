"""A minimal HTTP client for tests. It keeps one connection to one node, and never retries or hides a response."""

import http.client
import json
import re
import ssl
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any
from urllib.parse import quote, urlencode

from kvstore.cluster.membership.sickness import PROBATION_S_MAX
from tests.support.cluster_harness import ClusterHarness, wait_until

LEVELS = ("strong", "weak", "eventual")
"""All consistency levels."""
JSON = {"Content-Type": "application/json"}
"""The header of a request with a JSON body."""
FAILOVER_TIMEOUT_S = 60.0
"""How long a request is retried after a node dies. Failover is much faster, so only a hang exceeds this timeout."""
RESPONSE_TIMEOUT_S = 30.0
"""The socket timeout. It is far above the default request timeout, so a node that exceeds it has a bug."""
_RECEIPT_FIELD = re.compile(r'([a-z]+)=(?:"([^"]*)"|([^,]+))')


class NoResponse(Exception):
    """No complete response arrived. `sent` is true if the node may have received the request."""

    def __init__(self, sent: bool, cause: BaseException) -> None:
        super().__init__(f"{'sent, but ' if sent else ''}{type(cause).__name__}: {cause}")
        self.sent = sent


@dataclass(frozen=True)
class HttpResponse:
    """The status, headers and body of a node's response. Header names are in lower case."""

    status: int
    headers: Mapping[str, str]
    body: bytes

    def json(self) -> Any:
        """Parse the body as JSON."""
        return json.loads(self.body)

    @property
    def code(self) -> str:
        """The error code in the problem document."""
        return str(self.json()["code"])

    @property
    def version(self) -> str:
        """The version in the ETag header or, if there is no ETag, in the JSON body."""
        return self.headers["etag"].strip('"') if "etag" in self.headers else str(self.json()["version"])

    @property
    def receipt(self) -> dict[str, str]:
        """The fields of the KV-Receipt header."""
        return {name: quoted or plain for name, quoted, plain in _RECEIPT_FIELD.findall(self.headers["kv-receipt"])}

    @property
    def replicas(self) -> list[str]:
        """The names of the replicas that took part in the request, according to the KV-Receipt header."""
        return self.receipt["replicas"].split()

    def __str__(self) -> str:
        return f"{self.status} {self.body[:500]!r} receipt {self.headers.get('kv-receipt')}"


class Client:
    """One HTTP connection to the node at HOST:PORT, opened on demand. The client is not thread-safe."""

    def __init__(self, address: str, tls: ssl.SSLContext | None = None) -> None:
        host, _, port = address.rpartition(":")
        connect = partial(http.client.HTTPSConnection, context=tls) if tls else http.client.HTTPConnection
        self._connection = connect(host, int(port), timeout=RESPONSE_TIMEOUT_S)

    def call(
        self, method: str, path: str, body: bytes | None = None, headers: Mapping[str, str] | None = None
    ) -> HttpResponse:
        """Send one request and return its response. Raise NoResponse if the connection fails."""
        try:
            if self._connection.sock is None:
                self._connection.connect()
        except OSError as error:
            raise NoResponse(False, error) from error
        try:
            self._connection.request(method, path, body, dict(headers or {}))
            response = self._connection.getresponse()
            content = response.read()
        except (OSError, http.client.HTTPException) as error:
            self._connection.close()
            raise NoResponse(True, error) from error
        return HttpResponse(response.status, {name.lower(): value for name, value in response.getheaders()}, content)

    def get(self, key: str, **query: str | int) -> HttpResponse:
        """Read a key."""
        return self.call("GET", kv_path(key, **query))

    def put(self, key: str, value: bytes, headers: Mapping[str, str] | None = None, **query: str | int) -> HttpResponse:
        """Write a key."""
        return self.call("PUT", kv_path(key, **query), value, headers)

    def delete(self, key: str, headers: Mapping[str, str] | None = None, **query: str | int) -> HttpResponse:
        """Delete a key."""
        return self.call("DELETE", kv_path(key, **query), headers=headers)

    def page(self, **query: str | int) -> HttpResponse:
        """Request one page of the key listing."""
        return self.call("GET", "/v1/kv?" + urlencode(query))

    def placement(self, key: str, **query: str) -> dict[str, Any]:
        """Return the key's partition, primary and replicas, as this node sees them."""
        response = self.call("GET", "/v1/cluster/partitions?" + urlencode({"key": key, **query}))
        assert response.status == 200, response
        found: dict[str, Any] = response.json()
        return found

    def replicas(self, key: str) -> list[str]:
        """Return the names of the nodes in the key's preference list."""
        return [replica["name"] for replica in self.placement(key)["replicas"]]

    def replica_versions(self, key: str) -> list[str | None]:
        """Return the version of the key on each of its replicas."""
        return [replica["version"] for replica in self.placement(key, versions="true", timeout="1s")["replicas"]]

    def states(self) -> dict[str, str]:
        """Return the state of each member, such as "alive" or "down", as this node sees it."""
        return {member["name"]: member["state"] for member in self.call("GET", "/v1/cluster").json()["members"]}

    def close(self) -> None:
        """Close the connection. The next request opens a new one."""
        self._connection.close()


@contextmanager
def clients_for(cluster: ClusterHarness) -> Iterator[dict[str, Client]]:
    """Yield a client for each node, by node name, and close all clients afterwards."""
    clients = {name: Client(cluster.http_address(name)) for name in cluster.names}
    try:
        yield clients
    finally:
        for client in clients.values():
            client.close()


def kv_path(key: str, **query: str | int) -> str:
    """Return the URL path of a key, with a query string."""
    return f"/v1/kv/{quote(key, safe='/')}" + (f"?{urlencode(query)}" if query else "")


def if_match(version: str) -> dict[str, str]:
    """Return the header that makes a write conditional on this version."""
    return {"If-Match": f'"{version}"'}


CREATE = {"If-None-Match": "*"}
"""The header that makes a write succeed only if the key does not exist."""


def until_ok(send: Callable[[], HttpResponse], timeout_s: float = FAILOVER_TIMEOUT_S) -> HttpResponse:
    """Repeat a request until its status is 200. Fail the test on any error status other than 503 or 504."""
    responses: list[HttpResponse] = []

    def is_ok() -> bool:
        responses.append(send())
        assert responses[-1].status in {200, 503, 504}, responses[-1]
        return responses[-1].status == 200

    wait_until(is_ok, "a response with status 200", timeout_s)
    return responses[-1]


def wait_all_alive(clients: Mapping[str, Client]) -> None:
    """Wait until each client's node sees all members as alive."""
    for name, client in clients.items():
        wait_until(
            lambda client=client: set(client.states().values()) <= {"self", "alive"},
            f"{name} to see all members",
        )


def key_with_primary(client: Client, name: str, prefix: str) -> str:
    """Return a key under the prefix whose primary is the named node."""

    def is_well() -> bool:
        return not any(member.get("sickness") for member in client.call("GET", "/v1/cluster").json()["members"])

    wait_until(is_well, "the end of a probation, which repeated pauses cause", 2 * PROBATION_S_MAX)
    for number in range(5_000):
        if client.placement(key := f"{prefix}/{number}")["primary"] == name:
            return key
    raise AssertionError(f"{name} is the primary of no key, so it is probably down")
