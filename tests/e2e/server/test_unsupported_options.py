"""Sends every query parameter and header to every route of a node. Each must be documented for the route, or refused.

The routes come from the node's OpenAPI document, which test_openapi.py compares with the route table. The options come
from that document and from the source, so a new route or option is covered without a change here.
"""

import json
import re
import shlex
from base64 import b64decode
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any, NamedTuple

import pytest

import kvstore.api
import kvstore.server
from kvstore.api.bodies import shared_calls
from kvstore.cluster.model.consistency import Level
from kvstore.server.http.parsing.parameters import query_parsers
from tests.support.cluster_harness import ClusterHarness
from tests.support.http_client import Client, HttpResponse

pytestmark = pytest.mark.cluster
JSON = {"Content-Type": "application/json"}
LAST = "last-parameter"
"""No route has this parameter. It is checked after all others, so a request with it changes nothing, and an error that
names it shows that the node has accepted the rest.
"""
UNKNOWN_HEADERS = {"Content-Range", "If-Not-Match", "KV-Fense"}
BROWSERS_AND_PROXIES = {
    **{"Accept-Encoding": "gzip, br", "Accept-Language": "en", "Cache-Control": "no-cache", "Cookie": "a=b"},
    **{"Forwarded": "for=127.0.0.1", "Pragma": "no-cache", "Priority": "u=1", "Range": "bytes=0-", "TE": "trailers"},
    **{"Referer": "http://127.0.0.1/", "Sec-Fetch-Site": "same-origin", "User-Agent": "a", "Via": "1.1 proxy"},
    **{"X-Forwarded-For": "127.0.0.1", "X-Requested-With": "console", "tracestate": "a=b"},
}


class Route(NamedTuple):
    method: str
    template: str
    operation: dict[str, Any]
    headers: frozenset[str]
    """The headers that the document allows for this route."""

    @property
    def path(self) -> str:
        return re.sub(r"\{\w+\}", "a", self.template)

    def parameters(self, location: str) -> set[str]:
        return {each["name"] for each in self.operation.get("parameters", ()) if each["in"] == location}

    def __str__(self) -> str:
        return f"{self.method} {self.template}"


@pytest.fixture(scope="module")
def client(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Client]:
    cluster = ClusterHarness(tmp_path_factory.mktemp("node"), 1, replicas=1)
    with cluster, closing(Client(cluster.http_address("n1"))) as connection:
        yield connection


@pytest.fixture(scope="module")
def document(client: Client) -> dict[str, Any]:
    return client.call("GET", "/openapi.json").json()


@pytest.fixture(scope="module")
def routes(document: dict[str, Any]) -> list[Route]:
    """Return all routes except those for HEAD, which are the ones for GET, but respond without a problem document."""
    found = []
    for path, item in document["paths"].items():
        for method in sorted(item.keys() - {"parameters", "head"}):
            groups = ("all", "reads") if method == "get" else ("all",)
            common = {each["name"] for each in document["x-headers"] if each.get("accepted-by") in groups}
            route = Route(method.upper(), path, item[method], frozenset())
            found.append(
                route._replace(headers=frozenset({*common, *item[method]["x-headers"], *route.parameters("header")}))
            )
    return found


@pytest.fixture(scope="module")
def header_names(document: dict[str, Any], routes: list[Route]) -> list[str]:
    sources = (path for package in (kvstore.api, kvstore.server) for path in Path(package.__path__[0]).rglob("*.py"))
    names = {name for path in sources for name in re.findall(r'"((?:KV|If)(?:-\w+)+)', path.read_text("utf-8"))}
    names |= {each["name"] for each in document["x-headers"]}
    return sorted(names.union(UNKNOWN_HEADERS, *(route.headers for route in routes)))


def with_header(name: str) -> dict[str, str]:
    """Return headers that include this one. A date needs the ETag condition that overrides it."""
    overriding = {"If-Unmodified-Since": "If-Match", "If-Modified-Since": "If-None-Match"}.get(name)
    return JSON | {name: "true"} | ({overriding: "*"} if overriding else {})


def is_accepted(response: HttpResponse) -> bool:
    """Return whether the node has accepted everything before LAST."""
    problem = response.json()
    assert response.status == 400, problem
    if problem.get("parameter") == LAST:
        return True
    assert re.search("^Unsupported header|does not accept this parameter", problem["detail"]), problem
    return False


def mismatches(routes: list[Route], names: list[str], check: Callable[[Route, str], tuple[bool, bool]]) -> list[str]:
    """`check` returns whether an option is documented for a route, and whether the node accepts it."""
    results = ((route, name, *check(route, name)) for route in routes for name in names)
    return [
        f"{route} {'refuses the documented' if is_documented else 'accepts the undocumented'} {name}"
        for route, name, is_documented, accepted in results
        if is_documented != accepted
    ]


def test_every_query_parameter_is_documented_for_a_route_or_refused(client: Client, routes: list[Route]) -> None:
    names = {name for parser in query_parsers(Level.STRONG).values() for name in parser._options}
    names = names.union(*(route.parameters("query") for route in routes))

    def check(route: Route, name: str) -> tuple[bool, bool]:
        response = client.call(route.method, f"{route.path}?{name}=1&{LAST}=1", headers=JSON)
        return name in route.parameters("query"), is_accepted(response)

    assert mismatches(routes, sorted(names), check) == []


def test_every_header_is_documented_for_a_route_or_refused(
    client: Client, routes: list[Route], header_names: list[str]
) -> None:
    def check(route: Route, name: str) -> tuple[bool, bool]:
        response = client.call(route.method, f"{route.path}?{LAST}=1", headers=with_header(name))
        return name in route.headers, is_accepted(response)

    assert mismatches(routes, header_names, check) == []


def test_call_in_a_shared_request_accepts_no_other_headers_than_its_route(
    client: Client, routes: list[Route], header_names: list[str]
) -> None:
    def check(route: Route, name: str) -> tuple[bool, bool]:
        headers = JSON | {name: "true"}
        # The first call must not make the node take the same headers as checked for the second.
        calls = [["PUT", f"/v1/kv/a?{LAST}=1", headers], [route.method, f"{route.path}?{LAST}=1", headers]]
        response = client.call("POST", "/v1/calls", json.dumps(calls).encode(), JSON)
        if name not in shared_calls.HEADERS:
            return False, response.status != 400
        assert response.status == 200, (route, name, response.body)
        _, status, _, body = max(map(json.loads, response.body.splitlines()))
        return name in route.headers, is_accepted(HttpResponse(status, {}, b64decode(body)))

    shared = [route for route in routes if shared_calls.may_share(route.method, route.path)]
    assert mismatches(shared, header_names, check) == []


def test_headers_of_browsers_and_proxies_are_accepted(client: Client, routes: list[Route]) -> None:
    for route in routes:
        assert is_accepted(client.call(route.method, f"{route.path}?{LAST}=1", headers=JSON | BROWSERS_AND_PROXIES))


def test_every_header_that_a_route_lists_is_described(document: dict[str, Any], routes: list[Route]) -> None:
    listed = {name for route in routes for name in route.operation["x-headers"]}
    assert listed <= {each["name"] for each in document["x-headers"]}


def example_of(route: Route) -> tuple[str, bytes | None]:
    """Return the target and the body of the route's example."""
    words = shlex.split(route.operation["x-example"]["curl"].replace("$TOKEN", "0" * 48))
    url = next(word for word in words if word.startswith("http://"))
    return f"/{url.split('/', 3)[3]}", words[words.index("-d") + 1].encode() if "-d" in words else None


def test_route_reads_the_headers_among_its_parameters(client: Client, routes: list[Route]) -> None:
    """A route that accepted such a header and then ignored it would not notice an invalid value."""
    unread = [
        f"{route} {each['name']}"
        for route in routes
        for each in route.operation.get("parameters", ())
        if each["in"] == "header" and "pattern" in each["schema"]
        if each["name"] != "KV-Waited" or '"wait"' in route.operation["x-example"]["curl"]  # It orders only waiters.
        for target, body in [example_of(route)]
        if client.call(route.method, target, body, JSON | {each["name"]: "?" * 300}).status != 400
    ]
    assert unread == []


def test_write_without_a_documented_body_refuses_one(client: Client, routes: list[Route]) -> None:
    body = b'{"prefix": "a"}'
    statuses = {
        str(route): client.call(route.method, example_of(route)[0], body, JSON).status
        for route in routes
        if route.method != "GET" and "requestBody" not in route.operation
    }
    assert {route: status for route, status in statuses.items() if status not in (400, 413)} == {}


@pytest.mark.parametrize("name", ["KV-Copy", "KV-Registration", "KV-Renewal", "KV-Trace"])
def test_flag_with_another_value_than_true_is_refused(client: Client, name: str) -> None:
    assert client.put("flag", b"1", {name: "no"}).json()["parameter"] == name
    assert client.get("flag").status == 404


def test_headers_that_passed_for_one_route_are_checked_again_for_another(client: Client) -> None:
    """From the second request on, the node takes the parsed headers from its cache."""
    body = json.dumps({"operations": [{"op": "put", "key": "cached", "value": "1"}]}).encode()
    headers = JSON | {"If-Match": "*"}
    for _ in range(3):
        assert client.put("cached", body, headers).status == 412
        assert client.call("POST", "/v1/txn", body, headers).status == 400
