"""Tests that /openapi.json describes what the server actually does."""

import importlib.metadata
import re
from typing import Any

import pytest

from kvstore.cluster.model.requests import WriteOk
from tests.integration.kvstore.server.http.in_process_node import STORED_VERSION, HttpNode


async def test_every_described_path_is_served_with_the_described_methods(node: HttpNode) -> None:
    document = (await node.request("GET", "/openapi.json")).json
    assert document["openapi"] == "3.1.0"
    for path, operations in document["paths"].items():
        methods = {method.upper() for method in operations} - {"PARAMETERS", "DESCRIPTION"}
        concrete = path.replace("{key}", "k").replace("{name}", "n")
        rejected = await node.request("PROPFIND", concrete)
        assert rejected.status == 405, path
        assert set(rejected.headers["Allow"].split(", ")) == methods, path
        assert rejected.json["outcome"]
    references = set(re.findall(r"#/components/schemas/(\w+)", str(document)))
    assert references == set(document["components"]["schemas"])


async def test_every_served_path_is_described(node: HttpNode) -> None:
    routes = node.server.routes
    described = set((await node.request("GET", "/openapi.json")).json["paths"])
    assert {re.sub(r"\{\w+\}$", "", path) for path in described} == {
        *(path for path in routes.by_path if not path.startswith(("*", "/ui/"))),
        *routes.by_prefix,
    }


async def test_described_query_parameters_are_the_accepted_and_required_ones(node: HttpNode) -> None:
    for path, operations in (await node.request("GET", "/openapi.json")).json["paths"].items():
        routes, _ = node.server.routes.find(path)
        assert routes, path
        for method, route in routes.items():
            described = [each for each in operations[method.lower()].get("parameters", ()) if each["in"] == "query"]
            assert tuple(each["name"] for each in described) == tuple(route.query_parser._options), (method, path)
            required = {each["name"] for each in described if each["required"]}
            assert required == {route.query_parser._required} - {""}, (method, path)


@pytest.mark.parametrize(
    ("where", "name", "texts"),
    [
        (
            "query",
            "timeout",
            ["250ms", "60000ms", "60001ms", "1s", "60s", "61s", "1m", "2m", "05s", "0s", "5", "1h", ""],
        ),
        ("query", "ttl", ["99ms", "100ms", "999999999ms", "1000000000ms", "1s", "315360000s", "3650d", "3651d", "1w"]),
        ("query", "consistency", ["strong", "weak", "linear"]),
        ("query", "w", ["2", "3", "4", "0", "-1", "all", "quorum", "most"]),
        ("header", "If-Match", ["*", '"a"', 'W/"a", "b"', ' , "a",', "a", '"a', '"a" "b"', "*, *"]),
        ("header", "KV-Fence", ["lock=1", "a%2Fb=7", "lock=0", "lock", "=1", "a b=1"]),
    ],
)
async def test_put_accepts_exactly_the_values_that_match_the_described_schema(
    node_without_quorum: HttpNode, where: str, name: str, texts: list[str]
) -> None:
    node = node_without_quorum  # The values of w depend on the number of replicas.
    node.assume_no_policies()
    node.operations.every_outcome = WriteOk(STORED_VERSION, 2, ("n1", "n2"))
    parameters = (await node.request("GET", "/openapi.json")).json["paths"]["/v1/kv/{key}"]["put"]["parameters"]
    schema = next(item["schema"] for item in parameters if item["name"] == name)
    for text in texts:
        query = f"?{name}={text}" if where == "query" else ""
        headers = {name: text} if where == "header" else {}
        status = (await node.request("PUT", f"/v1/kv/k{query}", data=b"v", headers=headers)).status
        assert (status == 200) is matches_schema(schema, text), (text, status)


def matches_schema(schema: dict[str, Any], text: str) -> bool:
    if "anyOf" in schema:
        return any(matches_schema(item, text) for item in schema["anyOf"])
    if schema["type"] == "integer":
        return text.isdigit() and schema["minimum"] <= int(text) <= schema["maximum"]
    return text in schema["enum"] if "enum" in schema else re.search(schema["pattern"], text) is not None


async def test_openapi_server_header_and_metrics_report_the_same_version(node: HttpNode) -> None:
    version = importlib.metadata.version("kvstore")
    response = await node.request("GET", "/openapi.json")
    assert response.json["info"]["version"] == version
    assert response.headers["Server"] == f"kvstore/{version}"
    assert f'kvstore_build_info{{version="{version}"}} 1.0' in (await node.request("GET", "/metrics")).body.decode()
