"""The cards of problems after a restart, without a quorum and during an upgrade. n3 is down in these tests."""

import re

import pytest
from playwright.sync_api import Page, expect

from tests.support.cluster_harness import ClusterHarness
from tests.support.console import card, follow, sign_in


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
