"""The console asks before a consistency setting makes present requests fail."""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Page, expect

from tests.e2e.server.console.test_policies import action, change, expect_success, is_n3_up, open_policies, save, stored
from tests.e2e.server.console.test_questions import decline, put
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.console import call_as_root, click, cluster_with_tokens

pytestmark = pytest.mark.extended


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ClusterHarness]:
    with cluster_with_tokens(tmp_path) as nodes:
        yield nodes


@pytest.mark.parametrize(("setting", "failing"), [("r", "reads"), ("w", "writes")])
def test_default_of_all_while_a_member_is_down(page: Page, cluster: ClusterHarness, setting: str, failing: str) -> None:
    cluster.kill("n3")
    wait_until(lambda: not is_n3_up(cluster), "n1 to miss n3")
    open_policies(page)
    click(page, "New policy")
    save(page, prefix="all/", **{setting: "all"})
    decline(page, re.compile(f"{failing} with the default {setting} fail at once.*n3"))
    assert stored(cluster) == {}


def test_clearing_a_nested_writes_need_under_a_stricter_one(page: Page, cluster: ClusterHarness) -> None:
    change(cluster, "outer/", writes_need="strong")
    change(cluster, "outer/inner/", writes_need="quorum", keys_max=100)
    open_policies(page)
    action(page, "outer/inner/", "Edit").press("Enter")
    page.get_by_label("Writes need").select_option("")
    put(cluster, "outer/inner/a", consistency="weak", w="quorum")
    click(page, "Save")
    decline(page, re.compile("name the weak or eventual level fail at once.*1 weak or eventual write "))


def test_weak_reads_are_not_taken_for_writes(page: Page, cluster: ClusterHarness) -> None:
    open_policies(page)
    click(page, "New policy")
    page.get_by_label("Writes need").select_option("strong")
    batch = {"operations": [{"op": "get", "key": "read/a"}]}
    assert call_as_root(cluster, "POST", "/v1/batch?consistency=weak", batch).status == 200
    assert call_as_root(cluster, "GET", "/v1/kv?consistency=weak").status == 200
    save(page, prefix="read/")
    expect_success(page)

    click(page, "New policy")
    page.get_by_label("Writes need").select_option("strong")
    batch = {"operations": [{"op": "put", "key": "write/a", "value": "1"}]}
    assert call_as_root(cluster, "POST", "/v1/batch?consistency=weak", batch).status == 200
    save(page, prefix="write/")
    expect(page.get_by_role("alertdialog")).to_contain_text("1 weak or eventual write ")
