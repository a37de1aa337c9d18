"""The console shows why the node refuses a prefix, a permission or a write."""

from collections.abc import Iterator

import pytest
from playwright.sync_api import Page, expect

from tests.e2e.server.console.test_policies import LABELS, action, change, expect_success, open_policies, save, stored
from tests.e2e.server.console.test_tokens import open_tokens
from tests.e2e.server.console.test_tokens import stored as stored_tokens
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.console import assert_fits_window, call_as_root, click, cluster_with_tokens
from tests.support.http_client import kv_path, until_ok

pytestmark = pytest.mark.extended


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterHarness]:
    with cluster_with_tokens(tmp_path_factory.mktemp("refusals")) as nodes:
        yield nodes


def test_policy_for_a_pattern_is_refused_unless_it_is_literal(page: Page, cluster: ClusterHarness) -> None:
    open_policies(page)
    click(page, "New policy")
    save(page, prefix="shop/*", keys_max="5")
    expect(page.get_by_role("alert")).to_contain_text("'shop/*' contains *, which is not a wildcard")
    assert "shop/*" not in stored(cluster)
    page.get_by_label("Literal prefix").check()
    save(page)
    expect_success(page)
    action(page, "shop/*", "Edit").press("Enter")
    save(page, keys_max="6")
    expect_success(page)
    assert stored(cluster)["shop/*"] == {"keys_max": 6}
    action(page, "shop/*", "Remove").press("Enter")
    click(page, "Remove the policy")
    expect_success(page, "Removed")


def test_permissions_on_one_line_are_refused_unless_they_are_literal(page: Page, cluster: ClusterHarness) -> None:
    open_tokens(page)
    click(page, "New token")
    page.get_by_label("Name", exact=True).fill("shop")
    page.get_by_label("Permissions", exact=True).fill("read:shop/ write:shop/")
    click(page, "Create token")
    expect(page.get_by_role("alert")).to_contain_text("contains several permissions")
    assert "shop" not in stored_tokens(cluster)
    assert_fits_window(page)
    page.get_by_label("Literal prefixes").check()
    click(page, "Create token")
    expect(page.locator(".secret")).to_be_visible()
    assert stored_tokens(cluster)["shop"]["allow"] == ["read:shop/ write:shop/"]


def test_error_has_backticks_only_where_the_user_typed_them(page: Page) -> None:
    open_policies(page)
    click(page, "New policy")
    save(page, prefix="a `b` *", keep_versions="5")
    expect(page.get_by_role("alert")).to_contain_text("'a `b` *' contains")
    expect(page.get_by_role("alert")).to_contain_text("the option “literal” if")


def test_bar_of_the_quota_that_refused_a_write_is_red(page: Page, cluster: ClusterHarness) -> None:
    change(cluster, "quota/", keys_max=2, bytes_max=1_000)
    until_ok(lambda: call_as_root(cluster, "PUT", kv_path("quota/small", w="all"), b"1"))
    assert call_as_root(cluster, "PUT", kv_path("quota/large"), bytes(980)).code == "quota-exceeded"
    open_policies(page)
    expect(page.get_by_text("1 of 2 keys")).to_be_visible()
    expect(page.get_by_role("meter", name="Maximum total size").locator(".bar")).to_have_class("bar bad")
    expect(page.get_by_role("meter", name="Maximum keys").locator(".bar")).to_have_class("bar ")
    assert_fits_window(page)


def test_writes_need_is_questioned_while_the_cluster_receives_weak_writes(page: Page, cluster: ClusterHarness) -> None:
    def is_counted() -> bool:
        call_as_root(cluster, "PUT", kv_path("stock/a", consistency="weak"), b"1")
        return b'"weak"' in call_as_root(cluster, "GET", "/v1/stats").body

    wait_until(is_counted, "the statistics to show a weak write")
    open_policies(page)
    click(page, "New policy")
    for need, refused in (("all", 'a w below "all"'), ("strong", "the weak or eventual level")):
        page.get_by_label(LABELS["writes_need"], exact=True).select_option(need)
        save(page, prefix="stock/")
        expect(page.get_by_role("alertdialog")).to_contain_text(f"name {refused} fail at once")
        assert "stock/" not in stored(cluster)
        click(page.get_by_role("alertdialog"), "Save anyway" if need == "strong" else "Cancel")
        expect(page.get_by_text("Saving…")).to_be_hidden()
    expect_success(page)
    assert stored(cluster)["stock/"] == {"writes_need": "strong"}
