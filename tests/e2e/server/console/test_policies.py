"""Tests of the console's Policies page. A change waits for an absent member, so each test starts with n3 up."""

import re
from typing import Any
from urllib.parse import urlencode

import pytest
from playwright.sync_api import Locator, Page, expect

from kvstore.cluster.model.policies import POLICIES_MAX
from kvstore.cluster.model.policy_settings import SETTINGS
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.console import (
    MARKUP,
    assert_fits_window,
    call_as_root,
    card,
    click,
    create_token,
    follow,
    sign_in,
)
from tests.support.http_client import kv_path, until_ok
from tests.support.relay import Relay, http_error
from tests.support.tokens import ROOT_TOKEN

LABELS = {"prefix": "Prefix", **{setting.name: setting.label for setting in SETTINGS}}


@pytest.fixture(autouse=True)
def all_members_and_no_policies(cluster: ClusterHarness) -> None:
    if not is_n3_up(cluster):
        cluster.restart("n3")
        wait_until(lambda: is_n3_up(cluster), "n3 to be up")
    for prefix in stored(cluster):
        change(cluster, prefix, "DELETE")


def is_n3_up(cluster: ClusterHarness) -> bool:
    return call_as_root(cluster, "GET", "/v1/cluster").json()["members"][2]["state"] not in ("down", "suspect")


def change(cluster: ClusterHarness, prefix: str, method: str = "PATCH", **settings: Any) -> None:
    until_ok(lambda: call_as_root(cluster, method, "/v1/policies?" + urlencode({"prefix": prefix}), settings or None))


def stored(cluster: ClusterHarness) -> dict[str, dict[str, Any]]:
    policies = until_ok(lambda: call_as_root(cluster, "GET", "/v1/policies")).json()["policies"]
    names = [setting.name for setting in SETTINGS]
    return {policy["prefix"]: {name: policy[name] for name in names if policy.get(name)} for policy in policies}


def open_policies(page: Page, token: str = ROOT_TOKEN) -> None:
    sign_in(page, token)
    follow(page, "Policies")


def action(page: Page, prefix: str, name: str) -> Locator:
    return page.locator("tr").filter(has=page.get_by_text(prefix, exact=True)).get_by_role("button", name=name)


def save(page: Page, **texts: str) -> None:
    for name, text in texts.items():
        page.get_by_role("dialog").get_by_label(LABELS.get(name, name), exact=True).fill(text)
    click(page, "Save")


def expect_success(page: Page, text: str = "Saved") -> None:
    expect(page.get_by_role("dialog")).to_have_count(0)
    expect(page.get_by_role("status")).to_contain_text(text)
    expect(page.get_by_role("status")).to_be_focused()


@pytest.mark.extended
def test_policy_is_created_changed_and_removed(page: Page, cluster: ClusterHarness, admin_token: str) -> None:
    prefix = f"team/{admin_token == ROOT_TOKEN}/{MARKUP}?#%+&"
    open_policies(page, admin_token)
    click(page, "New policy")
    expect(page.locator("dialog label")).to_contain_text([*LABELS.values()])
    save(page, prefix=prefix, keep_versions="9", keep_for="30", value_bytes_max="1.5kib", bytes_max=str(2**52 - 1))
    expect(page.get_by_role("alert")).to_contain_text("Time to keep versions must be a number with a unit")
    save(page, keep_for="86400001ms")
    expect_success(page)

    action(page, prefix, "Edit").press("Enter")
    change(cluster, prefix, keys_max=7)
    save(page, keep_versions="3")
    expect(page.get_by_role("alertdialog")).to_contain_text("discards the history")
    page.keyboard.press("Enter")  # The focus starts on Cancel.
    expect(page.get_by_text("Saving…")).to_be_hidden()
    expect(page.get_by_role("button", name="Save")).to_be_focused()
    assert stored(cluster)[prefix]["keep_versions"] == 9
    page.get_by_role("button", name="Save").dblclick()
    click(page, "Keep less history")
    expect_success(page)
    untouched = {"keep_for": "86400001ms", "value_bytes_max": 1536, "keys_max": 7, "bytes_max": 2**52 - 1}
    assert stored(cluster) == {prefix: {"keep_versions": 3, **untouched}}
    assert_fits_window(page)

    action(page, prefix, "Remove").press("Enter")
    expect(page.get_by_role("alertdialog")).to_contain_text("turns history off")
    click(page, "Remove the policy")
    expect_success(page, f"Removed the policy of {prefix}")
    assert stored(cluster) == {}


@pytest.mark.extended
def test_question_covers_a_hidden_parent_and_is_repeated_if_that_changes(page: Page, cluster: ClusterHarness) -> None:
    change(cluster, "org/", keep_versions=20)
    open_policies(page, create_token(cluster, "child", "admin:org/child"))
    click(page, "New policy")
    save(page, prefix="org/child", keep_versions="5")
    expect(page.get_by_role("alert")).to_contain_text("must start with org/child/")
    save(page, prefix="org/child/")
    expect(page.get_by_role("alertdialog")).to_contain_text("now keeps 20 versions")
    change(cluster, "org/", keep_versions=50)
    click(page, "Keep less history")
    expect(page.get_by_role("alertdialog")).to_contain_text("now keeps 50 versions")
    assert [*stored(cluster)] == ["org/"]
    click(page, "Keep less history")
    expect(page.locator("td:first-child")).to_have_text(["org/child/"])
    change(cluster, "org/", keep_versions=2)
    click(page, "Remove")
    expect(page.get_by_role("alertdialog")).to_contain_text("will keep 2 versions")


@pytest.mark.extended
def test_concurrent_changes_keep_the_focus_and_are_not_overwritten(page: Page, cluster: ClusterHarness) -> None:
    change(cluster, "b/", keys_max=5)
    open_policies(page)
    action(page, "b/", "Edit").focus()
    change(cluster, "a/", keys_max=1)
    expect(page.locator("tbody tr")).to_have_count(2)
    page.keyboard.press("Enter")
    change(cluster, "b/", keys_max=50)
    save(page, keys_max="6")
    expect(page.get_by_role("alert")).to_contain_text("changed meanwhile")
    page.keyboard.press("Escape")
    expect(action(page, "b/", "Edit")).to_be_focused()
    click(page, "New policy")
    save(page, prefix="b/", keys_max="7")
    expect(page.get_by_role("alert")).to_contain_text("already exists")
    assert stored(cluster)["b/"] == {"keys_max": 50}
    save(page)
    expect_success(page)
    action(page, "b/", "Remove").press("Enter")
    expect(page.get_by_role("alertdialog")).to_be_visible()
    change(cluster, "b/", keys_max=8)
    click(page, "Remove the policy")
    expect(page.get_by_role("alertdialog")).to_contain_text("changed meanwhile")


@pytest.mark.extended
def test_lost_response_is_unknown_until_a_repetition_succeeds(
    page: Page, cluster: ClusterHarness, relay: Relay
) -> None:
    open_policies(page)
    click(page, "New policy")
    relay.fail_after(lambda request: request.startswith(b"PATCH "), http_error(502))
    save(page, keys_max="5")
    expect(card(page, "Outcome unknown")).to_be_focused()
    assert stored(cluster) == {"": {"keys_max": 5}}
    save(page)
    expect_success(page, "Saved the policy of all keys")
    click(page, "Remove")
    relay.fail_after(lambda request: request.startswith(b"DELETE "), http_error(504))
    click(page, "Remove the policy")
    expect(card(page, "Outcome unknown")).to_be_focused()
    click(page, "Try again")
    expect_success(page, "Removed")


@pytest.mark.extended
def test_form_has_a_field_for_a_setting_of_a_later_release(page: Page) -> None:
    def add_setting(route) -> None:
        listing = route.fetch().json()
        listing["settings"].append(listing["settings"][1] | {"name": "ttl_max", "label": "Lifetime"})
        route.fulfill(json=listing)

    page.route(re.compile(r"/v1/policies\?details"), add_setting)
    open_policies(page)
    click(page, "New policy")
    with page.expect_request(lambda request: "/policies/harms" in request.url):
        save(page, Lifetime="1.5h")
    expect(card(page, "The policy was not saved")).to_contain_text("ttl_max")
    page.unroute_all(behavior="wait")


@pytest.mark.extended
def test_quota_that_refuses_writes_below_its_limit_is_marked(page: Page, cluster: ClusterHarness) -> None:
    change(cluster, "small/", bytes_max=1000)
    until_ok(lambda: call_as_root(cluster, "PUT", kv_path("small/a"), bytes(600)))
    assert call_as_root(cluster, "PUT", kv_path("small/b"), bytes(600)).json()["code"] == "quota-exceeded"
    open_policies(page)
    expect(page.get_by_text("Quota full", exact=True)).to_be_visible()
    change(cluster, "small/", bytes_max=10_000)
    expect(page.get_by_text("Quota full", exact=True)).to_be_hidden()


@pytest.mark.extended
def test_page_is_offered_only_to_administrators(page: Page, cluster: ClusterHarness) -> None:
    sign_in(page, create_token(cluster, "reader", "read:"))
    page.goto("/ui#policies")
    expect(page.get_by_text("Your token does not cover this page")).to_be_visible()
    expect(page.get_by_role("link", name="Policies")).to_be_hidden()
    expect(page.get_by_role("button", name="New policy")).to_be_hidden()


@pytest.mark.extended
def test_policies_can_be_changed_with_a_member_down(page: Page, cluster: ClusterHarness, admin_token: str) -> None:
    change(cluster, "team/history/", keep_versions=5)
    change(cluster, "team/quota/", keys_max=1)
    until_ok(lambda: call_as_root(cluster, "PUT", kv_path("team/quota/key"), b"1"))
    cluster.kill("n3")
    open_policies(page, admin_token)
    expect(card(page, "n3 cannot be reached")).to_be_visible()
    expect(page.locator("td", has_text="1 of 1 keys")).to_contain_text("Quota full")

    action(page, "team/history/", "Edit").press("Enter")
    save(page, keep_versions="6")
    expect_success(page, "Weak writes may follow the earlier policy on n3")
    assert stored(cluster)["team/history/"] == {"keep_versions": 6}

    action(page, "team/quota/", "Edit").press("Enter")
    save(page, keys_max="4")
    expect_success(page, "The earlier quota may apply on n3")
    expect(page.get_by_role("meter")).to_have_attribute("aria-valuenow", "25")
    action(page, "team/quota/", "Remove").press("Enter")
    click(page, "Remove the policy")
    expect_success(page, "Removed the policy of team/quota/. The earlier quota may apply on n3")
    assert [*stored(cluster)] == ["team/history/"]


@pytest.mark.extended
@pytest.mark.alone
def test_change_that_is_not_in_force_yet_is_reported_as_stored(page: Page, cluster: ClusterHarness) -> None:
    def shorten_timeout(route) -> None:
        """The lease of n3 outlasts the request."""
        route.continue_(url=re.sub(r"timeout=[^&]*", "timeout=1s", route.request.url))

    cluster.kill("n3")
    wait_until(lambda: not is_n3_up(cluster), "n3 to be down")
    open_policies(page)
    click(page, "New policy")
    page.route(re.compile("accept_loss"), shorten_timeout, times=1)
    save(page, prefix="missed/", keep_versions="5")
    expect(card(page, "Outcome unknown")).to_contain_text("is stored, but may not be in force yet on n3")
    assert stored(cluster) == {"missed/": {"keep_versions": 5}}
    cluster.kill("n2")
    save(page)
    expect(card(page, "Outcome unknown")).to_contain_text(re.compile(r"is stored.*A later attempt failed"))
    cluster.restart("n2")


@pytest.mark.extended
def test_page_works_with_the_most_policies_and_the_longest_prefixes(page: Page, cluster: ClusterHarness) -> None:
    prefixes = [f"{index:03}".ljust(1_024, "x") for index in range(POLICIES_MAX)]
    for prefix in prefixes:
        change(cluster, prefix, keep_versions=5)
    open_policies(page)
    expect(page.locator("tbody tr")).to_have_count(POLICIES_MAX)
    assert_fits_window(page)
    action(page, prefixes[-1], "Edit").press("Enter")
    save(page, keys_max="5")
    expect_success(page)
    page.get_by_label("Starts with").fill("255")
    click(page, "Filter")
    expect(page.locator("tbody tr")).to_have_count(1)
    click(page, "New policy")
    save(page, prefix="one-more/", keys_max="5")
    expect(page.get_by_role("alert")).to_contain_text(f"already has {POLICIES_MAX} policies")


def test_consistency_settings_are_set_shown_and_removed(page: Page, cluster: ClusterHarness) -> None:
    change(cluster, "config/", keep_versions=10, keys_max=1_000)
    open_policies(page)
    click(page, "New policy")
    dialog = page.get_by_role("dialog")
    dialog.get_by_label(LABELS["consistency"], exact=True).select_option("weak")
    dialog.get_by_label(LABELS["writes_need"], exact=True).select_option("quorum")
    save(page, prefix="carts/", r="most", w="2")
    expect(dialog.get_by_role("alert")).to_contain_text("one of these words: one, local, quorum, all")
    save(page, r="quorum")
    expect_success(page)
    assert stored(cluster)["carts/"] == {"consistency": "weak", "r": "quorum", "w": 2, "writes_need": "quorum"}
    expect(page.locator("tr", has_text="carts/")).to_contain_text(
        re.compile("weak.*r: quorum.*w: 2.*writes need: quorum")
    )
    assert_fits_window(page)

    action(page, "carts/", "Edit").click()
    expect(dialog.get_by_label(LABELS["consistency"], exact=True)).to_have_value("weak")
    dialog.get_by_label(LABELS["writes_need"], exact=True).select_option("")
    save(page, w="")
    expect_success(page)
    assert stored(cluster)["carts/"] == {"consistency": "weak", "r": "quorum"}


@pytest.mark.extended
def test_weaker_level_of_a_shorter_prefix_takes_over_only_after_a_question(page: Page, cluster: ClusterHarness) -> None:
    change(cluster, "cart/", consistency="weak")
    change(cluster, "cart/paid/", consistency="strong", keys_max=9)
    open_policies(page)
    action(page, "cart/paid/", "Edit").click()
    page.get_by_role("combobox", name=LABELS["consistency"]).select_option("")
    click(page, "Save")
    expect(page.get_by_role("alertdialog")).to_contain_text("get the default level weak from a shorter prefix")
    assert stored(cluster)["cart/paid/"]["consistency"] == "strong"
    click(page, "Change the settings")
    expect_success(page, "Saved the policy of cart/paid/")
    assert stored(cluster)["cart/paid/"] == {"keys_max": 9}
