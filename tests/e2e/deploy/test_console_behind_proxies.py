"""The console behind nginx and HAProxy: its writes, and its page while two of three nodes are stopped."""

from pathlib import Path

import pytest
from playwright.sync_api import expect

from kvstore.tls.authority import Authority
from tests.e2e.deploy.production_guide import ADDRESSES
from tests.e2e.deploy.proxies import running_proxy, single_node
from tests.support.cluster_harness import ClusterHarness
from tests.support.console import call_as_root, card, click, cluster_with_tokens, create_token, launch_browser, sign_in
from tests.support.http_client import until_ok
from tests.support.tls_cluster import client_context
from tests.support.tokens import ROOT_TOKEN

pytestmark = [pytest.mark.cluster, pytest.mark.extended]


@pytest.mark.parametrize(("survivor", "user"), [("n3", "root"), ("n1", "root"), ("n3", "app")])
@pytest.mark.parametrize("proxy", ["nginx", "haproxy"])
def test_console_shows_the_lost_quorum_on_every_load(proxy: str, survivor: str, user: str, tmp_path: Path) -> None:
    authority = Authority(tmp_path / "certs")
    cluster = cluster_with_tokens(tmp_path)
    cluster.tls = client_context(authority.cert)
    for name in cluster.names:
        issued = authority.node(name)
        cluster.node_flags[name] = [f"--tls-cert={issued.cert}", f"--tls-key={issued.key}", "--allow-plaintext"]
    addresses = {f"{ip}:7001": cluster.http_address(name) for ip, name in zip(ADDRESSES, cluster.names, strict=True)}
    with (
        cluster,
        running_proxy(proxy, addresses, authority, tmp_path) as port,
        launch_browser() as browser,
        browser.new_context(ignore_https_errors=True) as context,
    ):
        page = context.new_page()
        page.goto(f"https://127.0.0.1:{port}/ui")
        sign_in(page, ROOT_TOKEN if user == "root" else create_token(cluster, user, "read:app/"))
        expect(page.get_by_role("banner")).to_contain_text("node n1")
        until_ok(lambda: call_as_root(cluster, "PUT", "/v1/kv/app/key?w=all", b"kept"))
        cluster.kill(*cluster.others(survivor))
        if user == "root":
            expect(page.get_by_role("banner")).to_contain_text(f"node {survivor}")
        else:  # The node accepts an ordinary token until its copy of the tokens is too old.
            expect(card(page, "No quorum")).to_contain_text("Quorum unavailable: this node", timeout=30_000)
        expect(card(page, "No quorum")).to_be_visible()
        for _ in range(10):
            assert page.reload().status == 200
            expect(card(page, "No quorum")).to_be_visible()
        for _ in range(10 if user == "root" else 0):
            page.goto(f"https://127.0.0.1:{port}/ui#key?key=app/key")
            expect(page.locator("section.value, section.bad")).to_contain_text("kept")
            expect(page.locator("section.warn")).to_contain_text("out of date")
            page.goto(f"https://127.0.0.1:{port}/ui#new")


@pytest.mark.parametrize("scheme", ["https", "http"])
@pytest.mark.parametrize("proxy", ["nginx", "haproxy"])
def test_console_writes_but_a_page_of_another_allowed_host_does_not(proxy: str, scheme: str, tmp_path: Path) -> None:
    authority = Authority(tmp_path / "certs")
    issued = authority.node("n1")
    flags = [f"--tls-cert={issued.cert}", f"--tls-key={issued.key}", "--allowed-hosts=kv.test,www.test"]
    cluster = ClusterHarness(tmp_path / "node", 1, replicas=1, flags=[*flags, "--allow-plaintext"])
    cluster.tls = client_context(authority.cert)
    changes = single_node(cluster.http_address("n1"))
    if scheme == "http":
        changes |= {" ssl crt /etc/haproxy/kvstore/proxy.pem": "", " ssl;": ";"}
    with (
        cluster,
        running_proxy(proxy, changes, authority, tmp_path) as port,
        launch_browser() as browser,
        browser.new_context(ignore_https_errors=True) as context,
    ):
        page, url = context.new_page(), f"{scheme}://kv.test:{port}"
        page.goto(f"{url}/ui#new?prefix=saved")
        click(page, "Save")
        expect(page.get_by_role("main")).to_contain_text("The value is empty.")
        for host in ("www.test", "kv.test"):
            page.goto(f"{scheme}://{host}:{port}/livez")
            page.evaluate("url => fetch(url, {method: 'POST', mode: 'no-cors'})", f"{url}/v1/incr/likes")
        assert page.evaluate("fetch('/v1/kv/likes').then(response => response.text())") == "1"
