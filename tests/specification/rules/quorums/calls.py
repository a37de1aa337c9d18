"""The calls that take `r` or `w`. An operation is listed again for each feature that gives it another code path."""

from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from tests.specification.model.keys import Operation
from tests.specification.model.quorums import Count, Levels

GET, PUT, DELETE = Operation("get", ""), Operation("put", "", b"2", "application/json"), Operation("delete", "")
INCR, APPEND = Operation("incr", ""), Operation("append", "", b"2")
TOUCH, GETSET = Operation("touch", "", ttl=10_000.0), Operation("getset", "", b"2")
PATCH = Operation("patch", "", b'{"a":2}')
RANGE_METHODS = ("list", "pages", "count", "delete_prefix")
ROUTES = {
    "get": "GET /v1/kv/{key}",
    "exists": "HEAD /v1/kv/{key}",
    "put": "PUT /v1/kv/{key}",
    "delete": "DELETE /v1/kv/{key}",
    "patch": "PATCH /v1/kv/{key}",
    "list": "GET /v1/kv",
    "count": "GET /v1/count",
    "delete_prefix": "DELETE /v1/kv",
    "batch": "POST /v1/batch",
    "txn": "POST /v1/txn",
}


@dataclass(frozen=True)
class Call:
    method: str
    """The name of the client method, or of the closest one."""
    operation: Operation
    """What the call does to each of its keys. Its own key is empty."""
    feature: str = ""
    keys: int = 1
    interface: str = ""

    def __str__(self) -> str:
        operation = f" of {self.keys} {self.operation.kind}" if self.method in ("batch", "txn") else ""
        return f"{self.interface} {self.method}{operation}" + (f" with {self.feature}" if self.feature else "")

    @property
    def route(self) -> str:
        route = ROUTES.get(self.method, f"POST /v1/{self.method}/{{key}}")
        return route.replace("GET", "HEAD") if self.feature == "HEAD" else route

    @property
    def parameter(self) -> str:
        return "w" if self.operation.writes and self.feature != "r" else "r"

    @property
    def takes_local(self) -> bool:
        is_on_values = self.operation in (GET, PUT, DELETE) and self.method not in ("delete_prefix", "txn")
        return is_on_values and self.feature != "an idempotency key"

    @property
    def levels(self) -> Levels:
        is_guarded = self.feature in ("a condition", "a fence", "keep_ttl", "history", "a snapshot")
        if is_guarded or self.method in ("touch", "getset", "txn"):
            return Levels.ONLY_STRONG
        if self.feature in ("an idempotency key", "a full session"):
            return Levels.RAISED_TO_STRONG
        if self.operation == PATCH:
            return Levels.STRONG_ABOVE_ONE_REPLICA
        return Levels.ANY_WITH_ONE_REPLICA if self.operation in (INCR, APPEND) else Levels.ANY


class Attempt(NamedTuple):
    """A call with one level and one count, on keys that exist."""

    call: Call
    level: str | None
    count: Count
    prefix: str
    """It has only the keys of this attempt."""
    operations: list[Operation]

    @property
    def options(self) -> dict[str, Any]:
        options = {"consistency": self.level, self.call.parameter: self.count}
        return {name: value for name, value in options.items() if value is not None}


def _through(interface: str, *calls: Call) -> list[Call]:
    return [replace(call, interface=interface) for call in calls]


_ON_ONE_KEY = [Call(each.kind, each) for each in (GET, PUT, DELETE, INCR, APPEND, PATCH, TOUCH, GETSET)]
_IN_SESSIONS = [*_ON_ONE_KEY, Call("exists", GET), Call("txn", PUT, keys=2)]
_JSON = [Call("get_json", GET), Call("put_json", PUT)]
_ON_RANGES = [
    *(Call(method, GET, feature) for method in ("list", "count") for feature in ("", "a snapshot")),
    Call("delete_prefix", DELETE),
]
_BATCHES = [*(Call("batch", each) for each in (GET, PUT, DELETE, INCR, APPEND)), Call("batch", PUT, keys=2)]
_MANY = [Call("get_many", GET), Call("put_many", PUT, keys=2)]
_IN_CLIENTS = [*_IN_SESSIONS, *_JSON, *_ON_RANGES, *_BATCHES, *_MANY]
_ON_MANY_KEYS = [Call("list", GET), Call("count", GET), Call("batch", GET), Call("batch", PUT), *_MANY]

CALLS = [
    *_through("Client", *_IN_CLIENTS),
    *_through(
        "AsyncClient",
        *_IN_CLIENTS,
        Call("pages", GET),
        Call("get", GET, "at_least"),
        *(Call("put", PUT, feature) for feature in ("a condition", "history", "an idempotency key")),
    ),
    *_through("Session", *_IN_SESSIONS, *_JSON, *_ON_MANY_KEYS),
    *_through(
        "AsyncSession", *_IN_SESSIONS, *_JSON, *_ON_MANY_KEYS, Call("pages", GET), Call("get", GET, "a full session")
    ),
    *_through(
        "command",
        *_IN_SESSIONS,
        *_ON_RANGES,
        *(Call("trace", each, each.kind) for each in (GET, PUT)),
        *(Call(each.kind, each, "a variable") for each in (GET, PUT)),
    ),
    *_through(
        "HTTP",
        *_IN_SESSIONS,
        *_ON_RANGES,
        *_BATCHES,
        Call("txn", PUT),
        *(Call(method, GET, "HEAD") for method in ("list", "count")),
        Call("delete_prefix", DELETE, "r"),
        *(Call(each.kind, each, "/v1/calls") for each in (GET, PUT, INCR)),
        *(Call("get", GET, feature) for feature in ("a fence", "at_least", "a waiting change", "a full session")),
        *(Call("put", PUT, feature) for feature in ("a fence", "a condition", "keep_ttl", "history", "a quota")),
        *(Call("put", PUT, feature) for feature in ("an idempotency key", "a full session")),
        *(Call("batch", PUT, feature, keys=2) for feature in ("a condition", "history", "a quota")),
    ),
]
