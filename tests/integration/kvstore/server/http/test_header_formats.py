"""Media types, dates, receipts, and the document that describes them all."""

from __future__ import annotations

import importlib.metadata
import re
from typing import Any

import pytest

from kvstore.api import validation
from kvstore.cluster.model.consistency import Level
from kvstore.errors import BadRequest
from kvstore.server.http.parsing.media_types import accepts
from kvstore.server.http.responses.problems import CODES
from kvstore.server.http.responses.receipts import age_field, format_receipt, rejection_receipt
from kvstore.server.http.responses.response import http_date
from tests.integration.kvstore.server.http.conftest import Node
from tests.integration.kvstore.server.http.honest_backend import ThreeNodes


@pytest.mark.parametrize(
    ("accept", "media_type", "taken"),
    [
        ("*/*", "text/plain", True),
        ("text/*", "text/plain; charset=utf-8", True),
        ("TEXT/Plain", "text/plain", True),
        ("text/html", "text/plain", False),
        ("text/html, */*;q=0.8", "text/plain", True),
        ("text/plain;q=0", "text/plain", False),
        ("text/plain; q=0.000, */*", "text/plain", False),
        ("*/*;q=0, text/plain;q=0.1", "text/plain", True),
        ("text/*;q=0, text/plain", "text/plain", True),
        ("", "text/plain", False),
        (",;q", "text/plain", False),
    ],
)
def test_accept(accept: str, media_type: str, taken: bool) -> None:
    assert accepts(accept, media_type) is taken


@pytest.mark.parametrize("text", ["a\r\nX: y", "a\tb", "\u00e9", "x" * 257, "a\x7f"])
def test_types_that_can_not_stand_in_a_header(text: str) -> None:
    with pytest.raises(BadRequest):
        validation.content_type(text)


def test_dates() -> None:
    assert http_date(784_111_777) == "Sun, 06 Nov 1994 08:49:37 GMT"


def test_receipts() -> None:
    view: Any = ThreeNodes()
    assert format_receipt(view, Level.WEAK, 1, 2, ("n2", "n3")) == (
        'consistency=weak, n=3, needed=1, acks=2, replicas="n2 n3", coordinator="n1", epoch=4'
    )
    assert rejection_receipt(view, "") == 'n=3, acks=0, replicas="", coordinator="n1", epoch=4'
    assert [age_field(1_000, now) for now in (900, 1_000, 1_007, 61_234)] == [
        ", age=0.000", ", age=0.000", ", age=0.007", ", age=60.234",
    ]  # fmt: skip


def test_every_code_is_a_row_of_its_own_kind() -> None:
    for code, (status, title) in CODES.items():
        assert re.fullmatch(r"[a-z]+(-[a-z]+)*", code)
        assert 400 <= status < 600
        assert title


async def test_openapi_describes_what_is_served(node: Node) -> None:
    document = (await node.ask("GET", "/openapi.json")).json
    assert document["openapi"] == "3.1.0"
    for path, operations in document["paths"].items():
        methods = {method.upper() for method in operations} - {"PARAMETERS", "DESCRIPTION"}
        concrete = path.replace("{key}", "k").replace("{name}", "n")
        refused = await node.ask("PROPFIND", concrete)
        assert refused.status == 405, path
        assert set(refused.headers["Allow"].split(", ")) == methods, path
        assert refused.json["outcome"]
    references = set(re.findall(r"#/components/schemas/(\w+)", str(document)))
    assert references == set(document["components"]["schemas"])


async def test_all_that_is_served_is_described(node: Node) -> None:
    served = node.server.routes
    described = set((await node.ask("GET", "/openapi.json")).json["paths"])
    assert {re.sub(r"\{\w+\}$", "", path) for path in described} == {
        *(path for path in served.by_path if not path.startswith(("*", "/ui/"))),
        *served.by_prefix,
    }


async def test_described_parameters_are_the_known_ones(node: Node) -> None:
    document = (await node.ask("GET", "/openapi.json")).json
    for path, method in (("/v1/kv/{key}", "get"), ("/v1/kv/{key}", "put"), ("/v1/kv", "get"), ("/v1/batch", "post"),
                         ("/v1/cluster/partitions", "get"), ("/livez", "get"), ("/v1/locks/{name}", "get"),
                         ("/v1/locks/{name}", "post"), ("/v1/locks", "get"), ("/v1/votes/{name}", "get"),
                         ("/v1/votes/{name}", "post"), ("/v1/elections/{name}", "get")):  # fmt: skip
        described = document["paths"][path][method].get("parameters", [])
        names = {parameter["name"] for parameter in described if parameter["in"] == "query"}
        headers = {"Content-Type": "application/json"} if method == "post" else {}
        concrete = path.replace("{key}", "k").replace("{name}", "n")
        refused = await node.ask(method.upper(), concrete + "?nonsense=1", headers=headers)
        known = refused.json["detail"].partition("it accepts: ")[2].rstrip(".")
        assert set(known.split(", ")) - {"no parameters"} == names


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
async def test_what_is_described_is_what_is_taken(node: Node, where: str, name: str, texts: list[str]) -> None:
    """Of a PUT. 412 is an answer to a condition that was understood."""
    node.backend.granted = {"lock": 1, "a/b": 7}
    parameters = (await node.ask("GET", "/openapi.json")).json["paths"]["/v1/kv/{key}"]["put"]["parameters"]
    schema = next(one["schema"] for one in parameters if one["name"] == name)
    for text in texts:
        query, headers = (f"?{name}={text}", {}) if where == "query" else ("", {name: text})
        status = (await node.ask("PUT", f"/v1/kv/k{query}", data=b"v", headers=headers)).status
        assert (status in (200, 412)) is fits(schema, text), (text, status)


def fits(schema: dict[str, Any], text: str) -> bool:
    if "anyOf" in schema:
        return any(fits(one, text) for one in schema["anyOf"])
    if schema["type"] == "integer":
        return text.isdigit() and schema["minimum"] <= int(text) <= schema["maximum"]
    return text in schema["enum"] if "enum" in schema else re.search(schema["pattern"], text) is not None


async def test_one_version_is_told_everywhere(node: Node) -> None:
    version = importlib.metadata.version("kvstore")
    answer = await node.ask("GET", "/openapi.json")
    assert answer.json["info"]["version"] == version
    assert answer.headers["Server"] == f"kvstore/{version}"
    assert f'kvstore_build_info{{version="{version}"}} 1.0' in (await node.ask("GET", "/metrics")).body.decode()
