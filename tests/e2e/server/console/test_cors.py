"""In a real browser, pages from `--cors-origins` can use the whole API, and pages from other origins nothing."""

import http.server
import json
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http import HTTPMethod

import pytest

from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.console import call_as_root, create_token
from tests.support.http_client import Client
from tests.support.tokens import ROOT_TOKEN

CALL = """async ([url, options]) => {
  try {
    const response = await fetch(url, options);
    return {status: response.status, headers: Object.fromEntries(response.headers), body: await response.text()};
  } catch (error) {
    return {error: error.name};
  }
}"""
FIRST_EVENT = """async ([url, headers]) => {
  const reader = (await fetch(url + "/v1/watch?prefix=app/", {headers})).body.getReader();
  await fetch(url + "/v1/kv/app/watched", {method: "PUT", body: "1", headers});
  let text = "";
  while (!text.includes("app/watched")) text += new TextDecoder().decode((await reader.read()).value);
  await reader.cancel();
  return text;
}"""
BLOCKED = {"error": "TypeError"}


class EmptyPage(http.server.BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.wfile.write(b"HTTP/1.0 200 OK\r\nContent-Type: text/html\r\n\r\n<title>Application</title>")


@pytest.fixture(scope="module")
def site_port() -> Iterator[int]:
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), EmptyPage) as server:
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        yield server.server_port
        server.shutdown()


@contextmanager
def node_for(directory, origins: str) -> Iterator[ClusterHarness]:
    (directory / "root").touch(0o600)
    (directory / "root").write_text(ROOT_TOKEN)
    flags = ["--root-token-file", str(directory / "root"), "--audit-log", str(directory / "audit")]
    with ClusterHarness(directory, 1, replicas=1, flags=[*flags, "--cors-origins", origins]) as node:
        yield node


@pytest.fixture(scope="module")
def node(tmp_path_factory, site_port) -> Iterator[ClusterHarness]:
    with node_for(tmp_path_factory.mktemp("cors"), f"https://other.test,HTTP://App.test:{site_port}/") as started:
        yield started


@contextmanager
def page_at(browser, origin: str, node: ClusterHarness):
    with browser.new_context() as context:
        page = context.new_page()
        page.goto(origin)
        yield page, lambda path, **options: page.evaluate(CALL, [node.url("n1", path), options])


@pytest.mark.extended
def test_listed_origin_uses_the_whole_api_and_reads_headers_and_errors(browser, site_port, node) -> None:
    token = {"Authorization": f"Bearer {create_token(node, 'page', 'read:app/', 'write:app/', 'lock:app/')}"}
    as_json = token | {"Content-Type": "application/json"}
    with page_at(browser, f"http://app.test:{site_port}", node) as (page, call):
        for _ in range(2):  # Repeated headers bypass aiohttp's parser.
            assert call("/v1/kv/app/a", method="PUT", body="1", headers=token)["status"] == 200
            read = call("/v1/kv/app/a", headers=token)
            assert (read["body"], "kv-receipt" in read["headers"]) == ("1", True)
        condition = token | {"If-Match": read["headers"]["etag"]}
        assert [call("/v1/kv/app/a", method="DELETE", headers=condition)["status"] for _ in range(2)] == [200, 412]
        once = [call("/v1/incr/app/n", method="POST", headers=token | {"Idempotency-Key": "a"}) for _ in range(2)]
        assert [each["headers"].get("idempotent-replayed") for each in once] == [None, "true"]
        assert call("/v1/locks/app/l", method="POST", body='{"owner": "page"}', headers=as_json)["status"] == 201
        assert "app/n" in call("/v1/kv?prefix=app/", headers=token)["body"]
        assert '"kind":"put"' in page.evaluate(FIRST_EVENT, [node.url("n1"), token])
        errors = [call("/v1/kv/app/a"), call("/v1/kv/private", headers=token), call("/v1/nothing", headers=token)]
        assert [json.loads(each["body"])["status"] for each in errors] == [401, 403, 404]
        assert call("/v1/kv/app/n", headers=token, credentials="include") == BLOCKED
    wait_until(lambda: '"DELETE"' in (node.directory / "audit").read_text(), "the audit log")
    assert "OPTIONS" not in (node.directory / "audit").read_text()


def test_listed_origin_may_use_every_method_of_the_api(browser, site_port, node) -> None:
    paths = call_as_root(node, "GET", "/openapi.json").json()["paths"]
    methods = {name.upper() for path in paths.values() for name in path} & set(HTTPMethod)
    assert "PATCH" in methods
    with page_at(browser, f"http://app.test:{site_port}", node) as (_, call):
        assert [method for method in methods if call("/v1/tokens/nobody", method=method) == BLOCKED] == []


@pytest.mark.extended
@pytest.mark.parametrize("host", ["elsewhere.test", "other.test"])
def test_other_origin_can_neither_read_nor_write(browser, site_port, node, host) -> None:
    root = {"Authorization": f"Bearer {ROOT_TOKEN}"}
    with page_at(browser, f"http://{host}:{site_port}", node) as (_, call):
        assert call("/livez") == BLOCKED
        assert call("/v1/kv?prefix=", headers=root) == BLOCKED
        assert call("/v1/incr/shut-out", method="POST", headers=root) == BLOCKED
    assert call_as_root(node, "GET", "/v1/kv/shut-out").status == 404


@pytest.mark.extended
def test_any_origin_may_send_a_token_but_cannot_use_a_stored_password(browser, site_port, tmp_path) -> None:
    with node_for(tmp_path, "*") as node, page_at(browser, f"http://any.test:{site_port}", node) as (page, call):
        root = {"Authorization": f"Bearer {ROOT_TOKEN}"}
        assert call("/v1/incr/visits", method="POST", headers=root)["status"] == 200
        page.goto(f"http://admin:{ROOT_TOKEN}@{node.http_address('n1')}/v1/whoami")  # The browser stores the password.
        page.goto(f"http://any.test:{site_port}")
        page.set_content(f'<form method="post" action="{node.url("n1", "/v1/incr/visits")}"><button></form>')
        with page.expect_response("**/v1/incr/visits") as posted:
            page.click("button")
        assert posted.value.request.all_headers()["authorization"].startswith("Basic")
        assert posted.value.status == 403
        assert call_as_root(node, "GET", "/v1/kv/visits").body == b"1"


def test_response_without_an_origin_is_not_cached_for_pages(node) -> None:
    with closing(Client(node.http_address("n1"))) as client:
        headers = client.call("GET", "/livez").headers
    assert (headers["vary"], "access-control-allow-origin" in headers) == ("Origin", False)
