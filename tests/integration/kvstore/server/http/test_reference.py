"""Tests of the HTTP API reference: the page that a node serves at `/`, docs/reference/http.md, and its examples."""

import json
import re
import shutil
import subprocess
from pathlib import Path
from typing import Any
from urllib.parse import urljoin

import pytest

from kvstore.api.limits import LIST_LIMIT_MAX
from kvstore.cluster.model.keys import KEY_BYTES_MAX
from kvstore.cluster.model.locks.outcomes import LockGranted
from kvstore.cluster.model.locks.state import NAME_BYTES_MAX, OWNER_BYTES_MAX, PERMITS_MAX
from kvstore.server.http.handlers.reference.body_schemas import BODY_TYPES
from kvstore.server.http.handlers.reference.document import build_document
from kvstore.server.http.parsing.parameters import LIST_LIMIT
from tests.integration.kvstore.server.http.in_process_node import HttpNode
from tests.support.cluster_harness import ClusterHarness
from tests.support.repository import ROOT

PAGE = ROOT / "docs/reference/http.md"
BROWSER = {"Accept": "text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8"}
EXAMPLE = re.compile(r"^\$ (curl .*?) +# (\d+)\n(.*?)```", re.MULTILINE | re.DOTALL)


async def test_committed_reference_equals_the_page_that_a_node_serves(node_without_quorum: HttpNode) -> None:
    response = await node_without_quorum.request("GET", "/", headers={"Accept": "text/markdown"})
    advice = "regenerate the page with `make http-reference`"

    assert PAGE.read_text("utf-8") == response.body.decode(), advice


def test_reference_has_one_section_for_each_route() -> None:
    paths = build_document(1 << 20, 3, 64)["paths"]
    routes = [f"{method.upper()} {path}" for path in paths for method in paths[path].keys() - {"head", "parameters"}]

    assert sorted(re.findall(r"^### ([A-Z]+ /.*)", PAGE.read_text("utf-8"), re.MULTILINE)) == sorted(routes)


async def test_browser_gets_an_html_page_with_the_node_status_and_the_reference(
    node_with_one_peer_down: HttpNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = node_with_one_peer_down
    monkeypatch.setattr(node.view, "not_ready_reasons", lambda: ["the disk is <full>"])
    response = await node.request("GET", "/", headers=BROWSER)
    page = response.body.decode()

    assert response.headers["Content-Type"] == "text/html; charset=utf-8"
    assert response.headers["X-Content-Type-Options"] == "nosniff"
    assert response.headers["Content-Security-Policy"].startswith("default-src 'none'; style-src 'sha256-")
    assert "the disk is &lt;full&gt;" in page
    assert f'<a href="//{node.view.members[1].http}/">n2</a>' in page
    assert f"curl -X PUT http://127.0.0.1:{node.port}/v1/kv/greeting" in page
    assert all(f'id="{anchor}"' in page for anchor in re.findall(r'href="#([^"]+)"', page))
    without_own_script = page.replace('<script type="module" src="ui/home.js"></script>', "", 1)
    assert re.findall(r"<(?:script|img|link)|\b(?:src|on\w+)=|url\(", without_own_script) == []


async def test_links_and_the_server_url_stay_below_the_path_of_a_proxy(node: HttpNode) -> None:
    base = "https://proxy.test/kvstore/"
    page = (await node.request("GET", "/", headers=BROWSER)).body.decode()
    links = [link for link in re.findall(r'href="?([^">]+)', page) if not link.startswith("//")]
    (server,) = (await node.request("GET", "/openapi.json")).json["servers"]

    assert "openapi.json" in links
    assert [link for link in links if not urljoin(base, link).startswith(base)] == []
    assert urljoin(f"{base}openapi.json", server["url"]) == base


async def test_other_clients_get_a_short_json_summary(node: HttpNode) -> None:
    for headers in ({}, {"Accept": "*/*"}, {"Accept": "application/json"}):
        response = await node.request("GET", "/", headers=headers)
        assert (response.status, response.json["node"], response.json["status"]) == (200, "n1", "ready")
    rejected = await node.request("GET", "/?page=2")
    assert rejected.json["code"] == "bad-parameter"


def test_every_json_request_body_has_a_generated_schema() -> None:
    document = build_document(1 << 20, 3, 64)
    operations = [
        operation for item in document["paths"].values() for method, operation in item.items() if method != "parameters"
    ]
    contents = [operation["requestBody"]["content"] for operation in operations if "requestBody" in operation]
    refs = {content["application/json"]["schema"]["$ref"] for content in contents if "application/json" in content}

    nested = {"Operation", "Comparison", "TxnOperation", "Call", "SnapshotEntry", "Mark", "TokenMark"}
    assert {ref.rpartition("/")[2] for ref in refs} == BODY_TYPES.keys() - nested


def test_described_limits_equal_the_constants_in_the_code() -> None:
    document = build_document(1 << 20, 3, 64)
    paths = document["paths"]
    acquire = document["components"]["schemas"]["Acquire"]["properties"]

    assert paths["/v1/kv/{key}"]["parameters"][0]["schema"]["maxLength"] == KEY_BYTES_MAX
    assert paths["/v1/locks/{name}"]["parameters"][0]["schema"]["maxLength"] == NAME_BYTES_MAX
    assert (acquire["owner"]["maxLength"], acquire["permits"]["maximum"]) == (OWNER_BYTES_MAX, PERMITS_MAX)
    for path, default in (("/v1/kv", LIST_LIMIT), ("/v1/locks", LIST_LIMIT_MAX)):
        limit = next(item["schema"] for item in paths[path]["get"]["parameters"] if item["name"] == "limit")
        assert (limit["maximum"], limit["default"]) == (LIST_LIMIT_MAX, default)


@pytest.mark.parametrize(
    ("field", "texts"),
    [
        ("ttl", ["999ms", "1000ms", "3600000ms", "3600001ms", "1s", "3600s", "3601s", "60m", "61m", "1h", "2h", "0"]),
        ("wait", ["0", "1ms", "600000ms", "600001ms", "600s", "601s", "10m", "11m", "1h", "soon"]),
    ],
)
async def test_lock_ttl_and_wait_accept_exactly_the_described_values(
    node: HttpNode, field: str, texts: list[str]
) -> None:
    schema = build_document(1 << 20, 3, 64)["components"]["schemas"]["Acquire"]["properties"][field]
    node.locks.every_outcome = LockGranted("me", 1, 10_000, 1)  # A real grant can take longer than a wait of 1 ms.
    for text in texts:
        response = await node.request("POST", f"/v1/locks/{text}", json={"owner": "me", field: text})
        assert (response.status == 201) is (re.search(schema["pattern"], text) is not None), text


@pytest.mark.extended
@pytest.mark.cluster
def test_every_example_in_the_reference_gets_the_documented_response(tmp_path: Path) -> None:
    """The examples run in page order against a new cluster. Each JSON response must have the documented fields."""
    shell = shutil.which("sh")
    body = tmp_path / "body"
    token = ""
    assert shell is not None
    (tmp_path / ".curlrc").write_text(f'silent\noutput = "{body}"\nwrite-out = "%{{http_code}}"\n')
    examples = EXAMPLE.findall(PAGE.read_text("utf-8"))
    assert len(examples) == len(re.findall(r"^### [A-Z]+ /", PAGE.read_text("utf-8"), re.MULTILINE))
    with ClusterHarness(tmp_path / "nodes") as cluster:
        for command, status, shown in examples:
            local_command = command.replace("http://127.0.0.1:7001", cluster.endpoints[0])
            local_command = local_command.replace("curl -N", "curl --head")  # A watch stream would never end.
            environment = {"PATH": "/usr/local/bin:/usr/bin:/bin", "CURL_HOME": str(tmp_path), "TOKEN": token}
            completed = subprocess.run(
                [shell, "-c", local_command], env=environment, capture_output=True, text=True, check=True
            )
            assert completed.stdout == status, f"{command}\n{body.read_text()}"
            response = fields_of(body.read_text())
            token = response.get("token", token)
            if "..." not in shown:
                assert response.keys() == fields_of(shown).keys() or not shown, command


def fields_of(text: str) -> dict[str, Any]:
    """Return the fields of a JSON object, or an empty dict if the text is not a JSON object."""
    return json.loads(text) if text.startswith("{") else {}
