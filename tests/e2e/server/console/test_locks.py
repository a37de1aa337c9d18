"""Tests of breaking a lock in the console."""

import re
from secrets import token_hex
from urllib.parse import quote

import pytest
from playwright.sync_api import Page, Route, expect

from tests.support.cluster_harness import ClusterHarness
from tests.support.console import (
    MARKUP,
    assert_fits_window,
    call_as_root,
    card,
    click,
    create_token,
    follow,
    sign_in,
    sign_out,
)
from tests.support.relay import Relay, http_error
from tests.support.tokens import ROOT_TOKEN


@pytest.fixture
def name() -> str:
    return f"team/../{MARKUP}?#%+&{token_hex(40)}"


def acquire(cluster: ClusterHarness, name: str, owner: str, permits: int = 1) -> int:
    body = {"owner": owner, "ttl": "10m", "permits": permits, "wait": "20s"}
    return call_as_root(cluster, "POST", f"/v1/locks/{quote(name, safe='')}", body).json()["fence"]


def fences(cluster: ClusterHarness, name: str) -> list[int]:
    lock = call_as_root(cluster, "GET", f"/v1/locks/{quote(name, safe='')}").json()
    return [holder["fence"] for holder in lock.get("holders", [])]


def open_locks(page: Page, token: str = ROOT_TOKEN) -> None:
    sign_in(page, token)
    follow(page, "Locks")


def break_lock(page: Page, name: str, owner: str) -> None:
    click(page, f"Break {name}, held by {owner}")
    click(page, "Break lock")
    expect(page.get_by_role("status")).to_contain_text(f"Broke the lock {name} of {owner}")


@pytest.mark.extended
def test_lock_is_taken_only_from_the_holder_that_the_confirmation_names(
    page: Page, cluster: ClusterHarness, admin_token: str, name: str
) -> None:
    first = acquire(cluster, name, MARKUP)
    open_locks(page, admin_token)
    click(page, f"Break {name}, held by {MARKUP}")
    call_as_root(cluster, "POST", f"/v1/break-lock/{quote(name, safe='')}", {"fences": [first]})
    second = acquire(cluster, name, MARKUP)
    expect(page.locator("td", has_text=str(second))).to_be_visible()
    expect(page.get_by_role("alertdialog")).to_contain_text(f"{MARKUP} (fencing token {first})")
    assert_fits_window(page)
    click(page, "Break lock")
    expect(card(page, "The lock has changed hands")).to_contain_text(f"{second}) keeps the lock")
    assert fences(cluster, name) == [second]

    break_lock(page, name, MARKUP)
    expect(page.locator("tr", has_text=name)).to_be_hidden()
    expect(page.get_by_role("status")).to_be_focused()
    assert fences(cluster, name) == []


@pytest.mark.extended
def test_one_holder_of_a_semaphore_and_a_leader_are_removed(page: Page, cluster: ClusterHarness, name: str) -> None:
    first, _, third = (acquire(cluster, name, owner, permits=3) for owner in "abc")
    call_as_root(cluster, "POST", "/v1/elections/scheduler", {"candidate": "leader", "ttl": "10m"})
    open_locks(page)
    break_lock(page, name, "b")
    assert fences(cluster, name) == [first, third]
    break_lock(page, "scheduler", "leader")
    assert call_as_root(cluster, "GET", "/v1/elections/scheduler").status == 404


@pytest.mark.extended
def test_retry_after_an_unknown_outcome_spares_the_next_holder(
    page: Page, cluster: ClusterHarness, relay: Relay, name: str
) -> None:
    acquire(cluster, name, "worker")
    open_locks(page)
    relay.fail_after_write(http_error(504))
    click(page, f"Break {name}, held by worker")
    click(page, "Break lock")
    expect(page.get_by_role("alert")).to_contain_text("Outcome unknown")
    successor = acquire(cluster, name, "worker")
    click(page, "Break lock")
    expect(card(page, "The lock has changed hands")).to_be_focused()
    assert fences(cluster, name) == [successor]


@pytest.mark.extended
def test_breaking_needs_the_admin_permission_and_no_other(page: Page, cluster: ClusterHarness) -> None:
    for name in ("app/job", "apple"):
        acquire(cluster, name, "worker")
    open_locks(page, create_token(cluster, "viewer", "lock", "admin:app"))
    expect(page.locator("tr", has_text="apple")).to_be_visible()
    expect(page.get_by_role("button", name="Break")).to_have_accessible_name("Break app/job, held by worker")
    sign_out(page)
    open_locks(page, create_token(cluster, "only-admin", "admin:app"))
    page.get_by_label("Lock to break").fill("app/job")
    page.keyboard.press("Enter")
    break_lock(page, "app/job", "worker")
    assert fences(cluster, "app/job") == []


@pytest.mark.extended
def test_large_fencing_token_keeps_all_its_digits(page: Page, cluster: ClusterHarness, relay: Relay, name: str) -> None:
    large = 2**53 + 1
    owner = f'"fence":{large}'
    fence = acquire(cluster, name, owner)

    def enlarge(route: Route) -> None:
        route.fulfill(body=route.fetch().text().replace(str(fence), str(large)))

    page.route(re.compile(r"/v1/locks\?"), enlarge)
    open_locks(page)
    click(page, f"Break {name}, held by {owner}")
    click(page, "Break lock")
    expect(card(page, "The lock has changed hands")).to_contain_text(f"(fencing token {large}) no longer holds")
    assert b'{"fences":[%d]}' % large in relay.from_clients
    page.unroute_all(behavior="wait")


@pytest.mark.extended
@pytest.mark.parametrize(("permission", "is_offered"), [("read", False), ("lock", True), ("admin", True)])
def test_tab_is_offered_only_to_tokens_that_can_use_it(
    page: Page, cluster: ClusterHarness, permission: str, is_offered: bool
) -> None:
    sign_in(page, create_token(cluster, f"tab-{permission}", f"{permission}:team/"))
    expect(page.get_by_role("heading", name="Overview")).to_be_visible()
    assert page.get_by_role("link", name="Locks", exact=True).is_visible() == is_offered
