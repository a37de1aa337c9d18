"""Describes a request for both servers, and sends it."""

import http.client
import json
from dataclasses import dataclass, field
from typing import Any, Literal
from urllib.parse import quote, urlencode

from tests.support.consul_gateway import TIMEOUT_S

Side = Literal["consul", "gateway"]
IGNORED_HEADERS = {
    *("date", "server", "connection", "content-length", "transfer-encoding", "vary"),
    *("x-content-type-options", "content-security-policy"),
}
"""The headers that concern only the transport or browsers. All other headers are compared."""


@dataclass(frozen=True)
class Pair:
    """An index or a session id, which has another value on each server."""

    consul: Any
    gateway: Any


@dataclass(frozen=True)
class Step:
    """A request. Its target, its parameters and its JSON body may contain pairs."""

    kind: str
    """The name under which the outcome of the request is counted."""
    method: str
    route: str
    target: str | bytes | Pair = ""
    """The part of the path after the route, such as a key."""
    parameters: dict[str, Any] = field(default_factory=dict)
    body: Any = b""
    """The body, which is sent as JSON unless it is bytes."""
    headers: dict[str, str] = field(default_factory=dict)

    @property
    def operations(self) -> list[dict[str, Any]]:
        """The operations of a transaction, or an empty list for any other request."""
        return [item["KV"] for item in self.body] if self.route == "txn" and isinstance(self.body, list) else []

    @property
    def is_listing(self) -> bool:
        """True if the request reads a prefix or sessions, so that its index is not that of a single key."""
        return self.method == "GET" and (self.route != "kv/" or bool({"keys", "recurse"} & self.parameters.keys()))

    def url(self, side: Side) -> str:
        """Return the path and the query for one server."""
        query = urlencode({name: _value_for(side, value) for name, value in self.parameters.items()})
        return f"/v1/{self.route}{quote(_value_for(side, self.target))}{'?' if query else ''}{query}"

    def encoded_body(self, side: Side) -> bytes:
        """Return the body for one server."""
        if isinstance(self.body, bytes):
            return self.body
        return json.dumps(self.body, default=lambda pair: _value_for(side, pair)).encode()

    def __str__(self) -> str:
        return f"{self.method} {self.url('consul')[:300]} {self.encoded_body('consul')[:1000] or ''}"


@dataclass
class Reply:
    """A response. Header names are in lower case, and a JSON body is parsed."""

    status: int
    headers: dict[str, str]
    body: Any

    def __str__(self) -> str:
        return f"{self.status} {sorted(self.headers.items())} {self.body!r}"


class Connection:
    """A keep-alive connection to Consul or to a gateway."""

    def __init__(self, side: Side, port: int) -> None:
        self._side = side
        self._connection = http.client.HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_S)

    def send(self, step: Step) -> None:
        """Send a request without waiting, so that both servers can work at the same time."""
        self._step = step
        self._connection.request(step.method, step.url(self._side), step.encoded_body(self._side), step.headers)

    def receive(self) -> Reply:
        """Return the response to the last request."""
        response = self._connection.getresponse()
        body = response.read()
        if "Content-Length" in self._step.headers:  # The server still expects the body that was announced.
            self.close()
        headers = {name.lower(): value for name, value in response.getheaders() if name.lower() not in IGNORED_HEADERS}
        is_json = headers.get("content-type") == "application/json" and body
        return Reply(response.status, headers, json.loads(body) if is_json else body)

    def close(self) -> None:
        """Close the connection. The next request opens a new one."""
        self._connection.close()


def _value_for(side: Side, value: Any) -> Any:
    return getattr(value, side) if isinstance(value, Pair) else value
