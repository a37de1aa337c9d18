"""Tests of the console's Tokens page."""

import re
from datetime import UTC, datetime, timedelta
from pathlib import Path
from secrets import token_hex
from typing import Any

import pytest
from playwright.sync_api import Browser, Page, expect

from tests.support.cluster_harness import ClusterHarness
from tests.support.console import (
    MARKUP,
    assert_fits_window,
    call_as_root,
    click,
    create_token,
    follow,
    open_console,
    sign_in,
    sign_out,
)
from tests.support.relay import CUT, Relay, http_error
from tests.support.tokens import ROOT_TOKEN, call_with_token


@pytest.fixture
def name() -> str:
    """Return an unused token name of the greatest length."""
    return f"t{token_hex(31)}"


def open_tokens(page: Page, token: str = ROOT_TOKEN) -> None:
    sign_in(page, token)
    follow(page, "Tokens")


def submit(page: Page, opener: str, **fields: str) -> None:
    """Open a dialog, fill in the fields with these labels, and submit it."""
    click(page, opener)
    dialog = page.locator("dialog")
    for label, text in fields.items():
        dialog.get_by_label(label).fill(text)
    assert_fits_window(page)
    dialog.get_by_role("button", name="token").press("Enter")


def shown_secret(page: Page) -> str:
    expect(page.locator(".secret")).to_be_focused()
    assert_fits_window(page)
    return page.locator(".secret").inner_text()


def assert_gone(page: Page, secret: str) -> None:
    expect(page.locator("dialog")).to_have_count(0)
    saved = page.evaluate("JSON.stringify([localStorage, sessionStorage, document.cookie, history.state, location])")
    assert secret not in saved + page.content()


def works(cluster: ClusterHarness, secret: str) -> bool:
    return call_with_token(cluster, "n1", secret, "GET", "/v1/whoami").status == 200


def stored(cluster: ClusterHarness) -> dict[str, Any]:
    return {token["name"]: token for token in call_as_root(cluster, "GET", "/v1/tokens").json()["tokens"]}


def wait_for_refresh(page: Page) -> None:
    page.wait_for_event("response", lambda response: "/v1/tokens?" in response.url)


@pytest.mark.extended
def test_token_is_created_extended_rotated_and_revoked(
    page: Page, cluster: ClusterHarness, relay: Relay, admin_token: str, name: str
) -> None:
    page.clock.set_fixed_time(datetime.now(UTC) + timedelta(days=400))
    open_tokens(page, admin_token)
    grants = [f"read:team/{MARKUP}", "lock:team/" + "long" * 200]
    submit(page, "New token", name=name, permissions="\n".join(grants), lifetime="2h", rate="500")
    first = shown_secret(page)
    row = page.locator("tr", has_text=name)
    expect(row).to_contain_text("expires soon")
    expect(row).to_contain_text(MARKUP)
    assert shown_secret(page) == first
    click(page, "Copy")
    expect(page.get_by_text("Copied.")).to_be_visible()
    click(page, "Done")
    assert_gone(page, first)
    assert stored(cluster)[name].items() >= {"allow": grants, "rate": "500/s"}.items()

    submit(page, f"Extend {name}", lifetime="90d")
    expect(row).to_contain_text(re.compile("in (89|90) d"))
    expect(row.locator(".badge")).to_have_count(0)

    submit(page, f"Rotate {name}")
    second = shown_secret(page)
    page.keyboard.press("Escape")
    assert_gone(page, second)
    assert (works(cluster, first), works(cluster, second)) == (True, True)
    expect(row).to_contain_text("An old secret works until")
    submit(page, f"Extend {name}", grace="0", lifetime="30d")
    expect(page.get_by_role("alertdialog")).to_contain_text(
        re.compile("expire in 30 d.*old secrets stop working at once")
    )
    click(page, "Shorten access")
    expect(page.get_by_role("status")).to_contain_text("Lifetime shortened")
    assert (works(cluster, first), works(cluster, second)) == (False, True)

    click(page, f"Revoke {name}")
    expect(page.get_by_role("alertdialog")).not_to_contain_text("signed in")
    page.keyboard.press("Enter")  # The focus starts on Cancel.
    expect(page.get_by_role("button", name=f"Revoke {name}")).to_be_focused()
    submit(page, f"Revoke {name}")
    expect(row).to_have_count(0)
    expect(page.get_by_role("status")).to_be_focused()
    assert not works(cluster, second)
    assert not re.search(f"{first}|{second}".encode(), relay.from_clients)


@pytest.mark.extended
def test_own_token_is_rotated_without_losing_the_secret_and_revoked_after_a_warning(
    page: Page, cluster: ClusterHarness, name: str
) -> None:
    open_tokens(page, create_token(cluster, name, "admin:own/"))
    expect(page.get_by_label("Pause")).to_be_visible()
    with page.expect_response(lambda response: response.status == 401):
        submit(page, f"Rotate {name}", grace="0")
        click(page, "Rotate token anyway")
    secret = shown_secret(page)
    click(page, "Done")
    expect(page.get_by_role("heading", name="Sign in")).to_be_visible()
    assert_gone(page, secret)
    open_tokens(page, secret)
    click(page, f"Revoke {name}")
    expect(page.get_by_role("alertdialog")).to_contain_text("You are signed in with this token")
    click(page, "Revoke token")
    expect(page.get_by_role("heading", name="Sign in")).to_be_visible()
    expect(page.get_by_label("Pause")).to_be_hidden()
    assert_gone(page, secret)


@pytest.mark.extended
def test_secret_is_gone_after_leaving_the_page(page: Page, cluster: ClusterHarness, name: str) -> None:
    create_token(cluster, name)
    open_tokens(page)
    for leave, come_back in (
        (page.go_back, page.go_forward),
        (lambda: page.goto("/ui/icon.svg"), page.go_back),
        (lambda: page.locator("#sign-out").dispatch_event("click"), lambda: open_tokens(page)),
    ):
        submit(page, f"Rotate {name}")
        secret = shown_secret(page)
        leave()
        assert_gone(page, secret)
        come_back()
        expect(page.locator("tr", has_text=name)).to_be_visible()
        assert_gone(page, secret)


@pytest.mark.extended
@pytest.mark.parametrize("response", [CUT, http_error(502)], ids=["cut", "proxy-error"])
def test_lost_response_is_an_unknown_outcome(
    page: Page, cluster: ClusterHarness, relay: Relay, name: str, response: bytes
) -> None:
    def lose_response(opener: str, advice: str, **fields: str) -> None:
        relay.fail_after_write(response)
        submit(page, opener, **fields)
        if "grace" in fields:
            click(page, "Rotate token anyway")
        expect(page.get_by_role("alert")).to_contain_text(re.compile(f"Outcome unknown.*{advice}"))
        click(page, "Cancel")

    own = f"own-{name[:8]}"
    open_tokens(page, create_token(cluster, own, "admin:lost/"))
    lose_response("New token", "may have been created", name=name, permissions="read:lost/")
    lose_response(f"Revoke {name}", "may have been revoked")
    assert name not in stored(cluster)
    lose_response(f"Rotate {own}", "may have been rotated", grace="0")
    expect(page.get_by_role("heading", name="Sign in")).to_be_visible()


@pytest.mark.extended
def test_refusal_keeps_the_form_and_a_repeated_submission_is_sent_once(
    page: Page, cluster: ClusterHarness, relay: Relay, name: str
) -> None:
    create_token(cluster, "taken")
    open_tokens(page)
    submit(page, "New token", name="taken", offline="24h", lifetime="never")
    expect(page.get_by_role("alert")).to_contain_text("already exists. No token was created")
    page.get_by_label("Name", exact=True).fill(name)
    wait_for_refresh(page)
    relay.is_open.clear()
    for key in ("Enter", "Enter", "Escape", "Escape"):
        page.keyboard.press(key)
    relay.is_open.set()
    assert works(cluster, shown_secret(page))
    assert relay.from_clients.count(name.encode()) == 1
    assert stored(cluster)[name]["offline"] == "1d"


@pytest.mark.extended
def test_token_that_has_taken_the_name_is_not_revoked(page: Page, cluster: ClusterHarness, name: str) -> None:
    create_token(cluster, name)
    open_tokens(page)
    click(page, f"Revoke {name}")
    call_as_root(cluster, "DELETE", f"/v1/tokens/{name}")
    successor = create_token(cluster, name)
    click(page, "Revoke token")
    expect(page.get_by_role("alert")).to_contain_text("Conflict")
    assert works(cluster, successor)


@pytest.mark.extended
def test_page_offers_only_what_the_token_allows(page: Page, cluster: ClusterHarness) -> None:
    parent = create_token(cluster, "parent", "admin:few/")
    child = call_with_token(
        cluster, "n1", parent, "POST", "/v1/tokens", name="child", allow=["admin:few/"], expires="9d"
    )
    create_token(cluster, "remote", "read:few/", expires="5d", offline="1h")
    create_token(cluster, "ended", "read:few/", expires="1ms")
    reader = create_token(cluster, "reader", "read")
    open_tokens(page, child.json()["token"])
    expect(page.locator("td:first-child")).to_contain_text(["ended", "child", "parent", "remote"])
    expect(page.locator("td:last-child")).to_have_text(["ExtendRotateRevoke"] * 2 + ["Revoke"] * 2)
    expect(page.locator(".badge")).to_have_text(["expired", "signed in"])
    submit(page, "Revoke parent")
    expect(page.locator("tbody tr")).to_have_count(3)
    click(page, "New token")
    expect(page.locator("dialog .field")).to_have_text(["Name", "Permissions", "Lifetime", "Rate limit"])
    click(page, "Cancel")
    sign_out(page)
    page.goto("/ui#tokens")
    sign_in(page, reader)
    expect(page.get_by_text("Your token does not cover this page")).to_be_visible()
    expect(page.get_by_role("link", name="Tokens")).to_be_hidden()


@pytest.mark.extended
def test_thousands_of_tokens_are_paginated_and_searched(page: Page, cluster: ClusterHarness, name: str) -> None:
    create_token(cluster, name, expires="9d")
    template = stored(cluster)[name]
    tokens = [template | {"name": f"t{index:04}", "needs_renewal": index == 4_000} for index in range(5_000)]
    page.route(re.compile("/v1/tokens"), lambda route: route.fulfill(response=route.fetch(), json={"tokens": tokens}))
    open_tokens(page)
    rows = page.locator("tbody tr")
    expect(rows).to_have_count(50)
    expect(rows.first).to_contain_text(re.compile("t4000.*expires soon"))
    click(page, "Next page")
    expect(rows.first).to_contain_text("t0049")
    page.keyboard.press("Enter")
    expect(rows.first).to_contain_text("t0099")
    click(page, "Name")
    click(page, "Name")
    expect(rows.first).to_contain_text("t4999")
    expect(page.get_by_text("The order covers all pages.")).to_be_visible()
    page.get_by_label("Name or permission").fill("t4999")
    page.keyboard.press("Enter")
    expect(rows).to_have_text([re.compile("t4999")])
    assert "t4999" not in page.url
    page.unroute_all(behavior="wait")


@pytest.mark.extended
def test_token_is_created_while_access_control_is_off(browser: Browser, tmp_path: Path) -> None:
    with ClusterHarness(tmp_path, 1, replicas=1) as node, open_console(browser, node.url("n1")) as page:
        page.goto("/ui#tokens")
        expect(page.get_by_text("Access control is off")).to_be_visible()
        submit(page, "New token", name="early")
        assert shown_secret(page).startswith("kvs_")


@pytest.mark.extended
def test_outcome_stays_unknown_after_a_refused_retry(page: Page, relay: Relay, name: str) -> None:
    open_tokens(page)
    relay.fail_after_write(http_error(504))
    submit(page, "New token", name=name)
    expect(page.get_by_role("alert")).to_contain_text("Outcome unknown")
    click(page, "Create token")
    expect(page.get_by_role("alert")).to_contain_text("already exists")
    assert re.match("Outcome unknown.*secret is lost", page.get_by_role("alert").inner_text(), re.DOTALL)


@pytest.mark.extended
def test_search_lists_the_token_with_the_exact_name_first(page: Page, cluster: ClusterHarness) -> None:
    create_token(cluster, "shop", "read:shop/")
    create_token(cluster, "cart", "read:shop/", expires="1h")
    page.goto("/ui#tokens?name=shop")
    sign_in(page)
    expect(page.locator("tbody tr")).to_have_count(2)
    assert page.locator("tbody tr").first.inner_text().split()[0] == "shop"
