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
        card(page, "No quorum").get_by_role("link", name="Show the placement").click()
        expect(page.get_by_role("cell", name="n2 down")).to_be_visible()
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
def test_start_stays_steady_if_the_nodes_behind_a_proxy_disagree(page: Page) -> None:
    sign_in(page)
    follow(page, "API")  # This page does not read the list of problems.
    expect(page.get_by_role("heading", name="HTTP reference", level=1)).to_be_visible()

    def shown(now_s: int, start_s: int | None, is_exact: bool = False) -> list[tuple[int, bool, int]]:
        """Let a node report a problem, or none. Return the start, its exactness and the duration on the card."""
        fields = {"id": "quota-full:a/", "since": f"2027-01-01T00:00:{start_s or 0:02}Z", "since_is_exact": is_exact}
        problems = [] if start_s is None else [fields | {"lasted_s": now_s - start_s}]
        page.route(re.compile("problems=true"), lambda route: route.fulfill(json={"problems": problems}), times=1)
        listed = page.evaluate("import('/ui/problems.js').then((module) => module.fetchProblems())")
        return [(int(each["since"][-3:-1]), each["since_is_exact"], each["lasted_s"]) for each in listed]

    assert shown(10, 10) == [(10, False, 0)]
    assert shown(12, 12) == [(10, False, 2)]
    assert shown(14, 5) == [(5, False, 9)]
    assert shown(16, 3, is_exact=True) == [(3, True, 13)]
    assert shown(18, 5, is_exact=True) == [(3, True, 15)]
    assert shown(20, 20) == [(3, True, 17)]
    # One node has seen the problem end and begin again, and another has missed that.
    assert shown(22, 21, is_exact=True) == [(21, True, 1)]
    assert shown(24, 3, is_exact=True) == [(21, True, 3)]
    assert shown(26, None) == []
    assert shown(28, 28) == [(28, False, 0)]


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
