"""The cards of problems after a restart, without a quorum and during an upgrade. n3 is down in these tests."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from playwright.sync_api import Browser, Page, expect

from tests.e2e.cluster.mixed_cluster import MixedCluster, unpack_release
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.console import call_as_root, card, follow, open_console, sign_in
from tests.support.http_client import kv_path, until_ok


@pytest.mark.extended
def test_lost_quorum_takes_one_card_and_a_restarted_node_does_not_know_the_start(
    page: Page, cluster: ClusterHarness
) -> None:
    cluster.kill("n1")
    cluster.restart("n1")
    page.reload()
    sign_in(page)
    expect(card(page, "Member down: n3")).to_contain_text("At least since")
    cluster.kill("n2")
    try:
        expect(card(page, "No quorum")).to_contain_text(re.compile("Member down: n2.*Member down: n3"))
        expect(page.locator("section", has_text=re.compile("n2|n3"))).to_have_count(1)
    finally:
        cluster.restart("n2")
        cluster.wait_ready("n1")


@pytest.mark.extended
def test_page_that_is_opened_during_a_read_of_the_last_one_does_not_fail(page: Page) -> None:
    sign_in(page)
    expect(card(page, "Member down")).to_be_visible()
    script = """async () => {
        const { cancelReads } = await import('/ui/api.js');
        const { fetchProblems } = await import('/ui/problems.js');
        fetchProblems().catch(() => {});
        cancelReads();
        return (await fetchProblems()).map(({ kind }) => kind);
    }"""
    assert "member-down" in page.evaluate(script)


@pytest.mark.extended
def test_console_works_during_an_upgrade_from_release_0_5(browser: Browser, tmp_path: Path) -> None:
    with MixedCluster(tmp_path, unpack_release("ac93259", tmp_path), "kvstore") as mixed:
        until_ok(lambda: call_as_root(mixed, "PUT", "/v1/policies?prefix=q/", {"keys_max": 1}))
        until_ok(lambda: call_as_root(mixed, "PUT", kv_path("q/a"), b"1"))
        mixed.switch_release("n1")
        mixed.kill("n3")
        wait_until(lambda: b"member-down" in call_as_root(mixed, "GET", "/v1/cluster?problems=true").body, "n3")

        def answer_from_older_node(route) -> None:
            """Do what a load balancer may do."""
            route.fulfill(response=route.fetch(url=route.request.url.replace(mixed.url("n1"), mixed.url("n2"))))

        with open_console(browser, mixed.url("n1")) as page:
            expect(card(page, "Quota full")).to_contain_text("ince 20")
            page.route(re.compile("/v1/"), answer_from_older_node)
            expect(card(page, "Quota full")).not_to_contain_text("ince 20")
            expect(card(page, "Member down: n3")).to_contain_text("No more nodes may fail")
            follow(page, "Show the policy")
            expect(page.get_by_role("columnheader", name="Maximum keys")).to_be_visible()
            expect(page.locator("td .badge")).to_have_text("Quota full")
            page.unroute_all(behavior="wait")
