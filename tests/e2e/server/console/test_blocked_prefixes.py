"""The console reports a prefix that needs a missing replica, and still lists the folder that contains it."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Page, expect

from tests.support.cluster_harness import ClusterHarness
from tests.support.console import call_as_root, card, cluster_with_tokens, follow, sign_in


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ClusterHarness]:
    with cluster_with_tokens(tmp_path) as nodes:
        yield nodes


@pytest.mark.extended
def test_blocked_prefix_is_a_problem_and_blocks_no_folder(page: Page, cluster: ClusterHarness) -> None:
    assert call_as_root(cluster, "PUT", "/v1/kv/title", "hello").status == 200
    assert call_as_root(cluster, "PUT", "/v1/policies?prefix=shop/", {"r": "all"}).status == 200
    sign_in(page)
    cluster.kill("n3")
    expect(card(page, "Prefix blocked")).to_contain_text("'shop/' has r=all")
    follow(page, "Keys")
    expect(page.get_by_role("link", name="title")).to_be_visible()
