"""A browser silently resends a request if a reused connection fails. The guides and the console apply it once."""

import re
from pathlib import Path
from secrets import token_hex

import pytest
from playwright.sync_api import Browser, Page, expect

from tests.e2e.cluster.test_disk_full import DISK_BYTES, SmallDiskCluster
from tests.e2e.server.console.test_levels import open_levels, send
from tests.e2e.server.console.test_questions import put
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.console import call_as_root, click, open_console
from tests.support.http_client import kv_path
from tests.support.relay import Relay
from tests.support.repository import ROOT
from tests.support.tokens import ROOT_TOKEN


def lose_response(relay: Relay, request_start: bytes) -> None:
    relay.fail_after(lambda request: request.startswith(request_start))


@pytest.mark.parametrize("operation", ["incr", "append"])
def test_weak_change_of_the_guide_counts_once(page: Page, relay: Relay, operation: str) -> None:
    (code,) = re.findall(r"^```js\n(.*?)^```", (ROOT / "docs/guides/weak-data.md").read_text("utf-8"), re.M | re.S)
    key = token_hex(4)
    code = code.replace("incr/shop/clicks", f"{operation}/{key}")
    if operation == "append":
        code = code.replace("headers }", 'headers, body: "1" }')
    read = f"(await fetch(`${{node}}/v1/kv/{key}?consistency=weak`, {{ headers }})).text()"
    page.goto("/livez")  # This leaves an open connection.
    lose_response(relay, b"POST ")
    arguments = [relay.address, {"Authorization": f"Bearer {ROOT_TOKEN}"}]
    assert page.evaluate(f"async ([node, headers]) => {{ {code} return {read}; }}", arguments) == "1"
    assert relay.from_clients.count(f"POST /v1/{operation}/".encode()) == 2


@pytest.mark.extended
def test_strong_write_of_the_consistency_page_is_applied_once(
    page: Page, cluster: ClusterHarness, relay: Relay
) -> None:
    page.clock.set_system_time(0)
    open_levels(page, key := token_hex(4))
    send(page, "Read", "strong", "not found")
    lose_response(relay, b"PUT ")
    send(page, "Write", "strong")
    stored = call_as_root(cluster, "GET", kv_path(key)).version
    versions = re.findall(rf'"key":"{key}","version":"(\w+)"', relay.from_server.decode("latin-1"))
    assert versions == [stored, stored]


@pytest.mark.extended
def test_delete_on_a_full_disk_does_not_conflict_with_itself(browser: Browser, tmp_path: Path) -> None:
    node = SmallDiskCluster(tmp_path, nodes=1, replicas=1)
    node.mount()
    with node, Relay(node.url("n1")) as relay, open_console(browser, relay.address) as page:
        put(node, "key", b"old")
        page.goto("/ui#key?key=key")
        click(page, "Delete")
        node.fill(leave=DISK_BYTES // 100)
        wait_until(lambda: call_as_root(node, "PUT", kv_path("probe"), b"v").status == 507, "the disk to be full")
        relay.fail_after(lambda request: request.startswith(b"POST ") and b"Idempotency-Key" not in request)
        click(page, "Delete the key")
        expect(page.get_by_label("Key prefix")).to_be_visible()
        assert (relay.failures_left, call_as_root(node, "GET", kv_path("key")).status) == (0, 404)
