"""The reference of the HTTP interface: what a node says at `/`, docs/reference/http.md, and every command on it."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest

from kvstore.api.limits import LIST_LIMIT_MAX
from kvstore.cluster.model.keys import KEY_BYTES_MAX
from kvstore.cluster.model.locks.state import NAME_BYTES_MAX, OWNER_BYTES_MAX, PERMITS_MAX
from kvstore.server.http.handlers.reference.body_schemas import BODY_TYPES
from kvstore.server.http.handlers.reference.document import JsonObject as Document
from kvstore.server.http.handlers.reference.document import build_document, documented_routes
from kvstore.server.http.parsing.parameters import LIST_LIMIT
from tests.integration.kvstore.server.http.conftest import Node
from tests.support.cluster_harness import ClusterHarness
from tests.support.repository import ROOT

PAGE = ROOT / "docs/reference/http.md"
BROWSER = {"Accept": "text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8"}
EXAMPLE = re.compile(r"^\$ (curl .*?) +# (\d+)\n(.*?)```", re.MULTILINE | re.DOTALL)


async def test_the_committed_page_is_what_a_node_says(node: Node) -> None:
    answer = await node.ask("GET", "/", headers={"Accept": "text/markdown"})
    again = "regenerate the page with `make http-reference`"

    assert PAGE.read_text("utf-8") == answer.body.decode(), again


async def test_a_browser_is_shown_the_node_and_the_reference(node: Node) -> None:
    node.view.reasons = ["the disk is <full>"]
    answer = await node.ask("GET", "/", headers=BROWSER)
    page = answer.body.decode()

    assert answer.headers["Content-Type"] == "text/html; charset=utf-8"
    assert answer.headers["X-Content-Type-Options"] == "nosniff"
    assert answer.headers["Content-Security-Policy"].startswith("default-src 'none'; style-src 'sha256-")
    assert "the disk is &lt;full&gt;" in page
    assert '<a href="//db2.example:7001/">n2</a>' in page
    assert f"curl -X PUT http://127.0.0.1:{node.port}/v1/kv/greeting" in page
    assert all(f'id="{anchor}"' in page for anchor in re.findall(r'href="#([^"]+)"', page))
    assert re.findall(r"<(?:script|img|link)|\b(?:src|on\w+)=|url\(", page) == []


async def test_others_are_told_in_short(node: Node) -> None:
    for headers in ({}, {"Accept": "*/*"}, {"Accept": "application/json"}):
        answer = await node.ask("GET", "/", headers=headers)
        assert (answer.status, answer.json["node"], answer.json["status"]) == (200, "n1", "ready")
    refused = await node.ask("GET", "/?page=2")
    assert refused.json["code"] == "bad-parameter"


def described() -> Document:
    paths = {"/v1/kv": ("GET",), "/v1/kv/{key}": ("GET",), "/v1/locks": ("GET",), "/v1/locks/{name}": ("POST",)}
    return build_document(paths, 1 << 20, 3, 64)


def test_every_json_request_body_has_a_generated_schema() -> None:
    document = build_document(documented_routes(), 1 << 20, 3, 64)
    operations = [one for item in document["paths"].values() for method, one in item.items() if method != "parameters"]
    contents = [operation["requestBody"]["content"] for operation in operations if "requestBody" in operation]
    refs = {content["application/json"]["schema"]["$ref"] for content in contents if "application/json" in content}

    nested = {"Operation", "Comparison", "TxnOperation", "Call", "SnapshotEntry"}
    assert {ref.rpartition("/")[2] for ref in refs} == BODY_TYPES.keys() - nested


def test_limits_are_those_of_the_code() -> None:
    document = described()
    paths = document["paths"]
    wish = document["components"]["schemas"]["Acquire"]["properties"]

    assert paths["/v1/kv/{key}"]["parameters"][0]["schema"]["maxLength"] == KEY_BYTES_MAX
    assert paths["/v1/locks/{name}"]["parameters"][0]["schema"]["maxLength"] == NAME_BYTES_MAX
    assert (wish["owner"]["maxLength"], wish["permits"]["maximum"]) == (OWNER_BYTES_MAX, PERMITS_MAX)
    for path, default in (("/v1/kv", LIST_LIMIT), ("/v1/locks", LIST_LIMIT_MAX)):
        limit = next(one["schema"] for one in paths[path]["get"]["parameters"] if one["name"] == "limit")
        assert (limit["maximum"], limit["default"]) == (LIST_LIMIT_MAX, default)


@pytest.mark.parametrize(
    ("field", "texts"),
    [
        ("ttl", ["999ms", "1000ms", "3600000ms", "3600001ms", "1s", "3600s", "3601s", "60m", "61m", "1h", "2h", "0"]),
        ("wait", ["0", "1ms", "600000ms", "600001ms", "600s", "601s", "10m", "11m", "1h", "soon"]),
    ],
)
async def test_times_of_a_lock_are_taken_as_described(node: Node, field: str, texts: list[str]) -> None:
    schema = described()["components"]["schemas"]["Acquire"]["properties"][field]
    for text in texts:
        answer = await node.ask("POST", f"/v1/locks/{text}", json={"owner": "me", field: text})
        assert (answer.status == 201) is (re.search(schema["pattern"], text) is not None), text


@pytest.mark.cluster
def test_every_command_of_the_page_is_answered_as_it_says(tmp_path: Path) -> None:
    """In the order of the page, against a fresh cluster; answers in JSON have the fields that are shown."""
    shell = shutil.which("sh")
    body = tmp_path / "body"
    token = ""
    assert shell is not None
    (tmp_path / ".curlrc").write_text(f'silent\noutput = "{body}"\nwrite-out = "%{{http_code}}"\n')
    examples = EXAMPLE.findall(PAGE.read_text("utf-8"))
    assert len(examples) == len(re.findall(r"^### ", PAGE.read_text("utf-8"), re.MULTILINE))
    with ClusterHarness(tmp_path / "nodes") as cluster:
        for command, status, shown in examples:
            here = command.replace("http://127.0.0.1:7001", cluster.endpoints[0])
            here = here.replace("curl -N", "curl --head")  # a stream has no end
            environment = {"PATH": "/usr/local/bin:/usr/bin:/bin", "CURL_HOME": str(tmp_path), "TOKEN": token}
            told = subprocess.run([shell, "-c", here], env=environment, capture_output=True, text=True, check=True)
            assert told.stdout == status, f"{command}\n{body.read_text()}"
            answer = fields_of(body.read_text())
            token = answer.get("token", token)
            if "..." not in shown:
                assert answer.keys() == fields_of(shown).keys() or not shown, command


def fields_of(text: str) -> dict[str, Any]:
    """Of a JSON object; none of anything else."""
    return json.loads(text) if text.startswith("{") else {}
