"""The tables of tokens, policies and locks are sorted by the values of a column."""

import re

import pytest
from playwright.sync_api import Page, expect

from tests.e2e.server.console.test_locks import acquire, open_locks
from tests.e2e.server.console.test_policies import change, open_policies
from tests.e2e.server.console.test_tokens import open_tokens
from tests.support.cluster_harness import ClusterHarness
from tests.support.console import click, create_token


def expect_order(page: Page, *names: str) -> None:
    expect(page.locator("td:first-child bdi:first-child:not(.quiet *)")).to_have_text(list(names))


@pytest.mark.extended
def test_tokens_are_sorted_by_value_and_stay_so(page: Page, cluster: ClusterHarness) -> None:
    for name, rate in (("a", "1000/s"), ("b", "90/s"), ("c", "200/s")):
        create_token(cluster, name, rate=rate)
    open_tokens(page)
    header = page.get_by_role("columnheader", name="Rate limit")
    header.get_by_role("button").click()
    expect_order(page, "b", "c", "a")
    expect(header).to_have_attribute("aria-sort", "ascending")
    page.keyboard.press("Space")
    expect(header).to_have_attribute("aria-sort", "descending")
    create_token(cluster, "d", rate="500/s")
    click(page, "Search")  # This refreshes the list.
    expect_order(page, "a", "d", "c", "b")
    click(page, "Rate limit")
    expect_order(page, "a", "b", "c", "d")
    expect(header.get_by_role("button")).to_be_focused()


@pytest.mark.extended
def test_policies_are_sorted_by_amount_with_unset_values_last(page: Page, cluster: ClusterHarness) -> None:
    change(cluster, "a/", keys_max=5)
    change(cluster, "b/", bytes_max=2 << 30, keep_for="2d")
    change(cluster, "c/", bytes_max=900 << 10, keep_for="30h")
    open_policies(page)
    for label in ("Maximum total size", "Time to keep versions"):
        click(page, label)
        expect_order(page, "c/", "b/", "a/")
        click(page, label)
        expect_order(page, "b/", "c/", "a/")


@pytest.mark.extended
def test_locks_are_sorted_before_the_list_is_cut(page: Page, cluster: ClusterHarness) -> None:
    for number in range(101):
        acquire(cluster, f"job-{number}", "worker")
    open_locks(page)
    click(page, "Fencing token")
    expect_order(page, *(f"job-{number}" for number in range(100)))
    click(page, "Lock")
    click(page, "Lock")
    expect_order(page, *(f"job-{number}" for number in range(100, 0, -1)))
    expect(page.get_by_text("Showing the first 100 of 101 holders, in the chosen order.")).to_be_visible()

    def never_end(route) -> None:
        listing = route.fetch(url=re.sub("after=[^&]*", "after=", route.request.url)).json()
        route.fulfill(json={"locks": listing["locks"][:1] * 10_000, "next": "more"})

    page.route(re.compile(r"/v1/locks\?"), never_end)
    expect(page.get_by_text("The order covers only the loaded locks")).to_be_visible()
    page.unroute_all(behavior="wait")
