"""The page of requests shows denied requests and reads of locks, and says when a restart has removed figures."""

import re
from contextlib import closing

import pytest
from playwright.sync_api import Page, expect

from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.console import assert_fits_window, call_as_root, card, follow, sign_in
from tests.support.http_client import Client

pytestmark = pytest.mark.extended


def test_page_shows_denied_reads_and_reads_of_locks_and_names_a_restarted_node(
    page: Page, cluster: ClusterHarness
) -> None:
    cluster.restart("n3")
    sign_in(page)
    follow(page, "Requests")

    def shows_new_requests() -> bool:  # The table shows only the last ten seconds.
        call_as_root(cluster, "GET", "/v1/locks/job")
        with closing(Client(cluster.http_address("n1"))) as client:
            assert client.get("k", consistency="weak").status == 401
        denied = page.get_by_role("row").filter(has_text="weak get").locator("td:last-child").all_text_contents()
        return page.get_by_role("cell", name="lock show").count() == 1 and any(map(int, denied))

    wait_until(shows_new_requests, "the page to show both requests", interval_s=0.25)
    expect(card(page, "Errors per 10 s")).to_contain_text(re.compile(r"0 failed requests and [1-9]\d* denied"))
    expect(page.get_by_text(re.compile("n3 started .* ago. A restart removes")).first).to_be_visible()
    assert_fits_window(page)
