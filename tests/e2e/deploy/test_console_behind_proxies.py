"""The console behind nginx and HAProxy while two of three nodes are stopped."""

from __future__ import annotations

from pathlib import Path

import pytest
from playwright.sync_api import expect

from kvstore.tls.authority import Authority
from tests.e2e.deploy.production_guide import ADDRESSES
from tests.e2e.deploy.proxies import running_proxy
from tests.support.console import card, cluster_with_tokens, create_token, launch_browser, sign_in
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
        cluster.kill(*cluster.others(survivor))
        if user == "root":
            expect(page.get_by_role("banner")).to_contain_text(f"node {survivor}")
        else:  # The node accepts an ordinary token until its copy of the tokens is too old.
            expect(card(page, "No quorum")).to_contain_text("Quorum unavailable: this node", timeout=30_000)
        expect(card(page, "No quorum")).to_be_visible()
        for _ in range(10):
            assert page.reload().status == 200
            expect(card(page, "No quorum")).to_be_visible()
