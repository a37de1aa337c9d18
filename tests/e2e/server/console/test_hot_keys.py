"""The requests page lists the busiest keys that the token may read."""

import pytest
from playwright.sync_api import Page, expect

from tests.support.cluster_harness import ClusterHarness
from tests.support.console import assert_fits_window, call_as_root, follow, sign_in
from tests.support.http_client import kv_path

KEY = "team/<img src=x>" + "long" * 30


@pytest.mark.extended
def test_hot_keys_are_text_and_only_readable_ones(page: Page, cluster: ClusterHarness, team_token: str) -> None:
    sign_in(page, team_token)
    follow(page, "Requests")
    expect(page.get_by_text("No report from n3")).to_be_visible()
    for key in ("other/secret", KEY):
        call_as_root(cluster, "GET", kv_path(key))
    expect(page.get_by_role("link", name=KEY)).to_be_visible()
    expect(page.get_by_role("link", name="team/", exact=True)).to_be_visible()
    assert "other/" not in page.locator("main").inner_text()
    assert_fits_window(page)
