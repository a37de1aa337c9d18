"""The next user of a browser tab sees nothing of the previous one."""

import re
from contextlib import suppress

import pytest
from playwright.sync_api import Error, Page, expect

from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.console import call_as_root, card, click, create_token, follow, sign_in, sign_out
from tests.support.tiers import extended


@pytest.mark.parametrize("ending", ["revocation", extended("expiry"), extended("sign-out")])
def test_next_user_sees_no_draft_conflict_or_address(page: Page, cluster: ClusterHarness, ending: str) -> None:
    key = f"payroll/{ending}"
    assert call_as_root(cluster, "PUT", f"/v1/kv/{key}", b"stored-secret").status < 300
    next_token = create_token(cluster, f"after-{ending}", "read:other/", "write:other/")
    sign_in(page, create_token(cluster, ending, "read:payroll/", "write:payroll/"))
    expect(page.get_by_role("heading", name="Overview")).to_be_visible()
    page.goto("/ui#new")
    page.get_by_label("Key", exact=True).fill(key)
    page.get_by_label("Value", exact=True).fill("draft-secret")
    click(page, "Save")
    expect(card(page, "Conflict")).to_contain_text("stored-secret")
    page.goto(f"/ui#key?key={key}")
    expect(page.locator("pre")).to_have_text("stored-secret")
    page.get_by_label("Pause").check()
    page.evaluate("window.stateOfFirstUser = true")

    if ending == "sign-out":
        sign_out(page)
    else:
        if ending == "revocation":
            assert call_as_root(cluster, "DELETE", f"/v1/tokens/{ending}").status < 300
        else:
            assert call_as_root(cluster, "PATCH", f"/v1/tokens/{ending}", {"expires": "1s"}).status < 300
        expect(page.get_by_role("alert")).to_contain_text("invalid, revoked or expired")

    sign_in(page, next_token)
    expect(page.get_by_role("heading", name="Overview")).to_be_visible()
    assert page.url.endswith("/ui")
    assert page.evaluate("window.stateOfFirstUser") is None
    expect(page.get_by_label("Pause")).not_to_be_checked()
    while not page.url.endswith("#new"):
        page.go_back()
    expect(page.get_by_label("Key", exact=True)).to_have_value("")
    expect(page.get_by_label("Value", exact=True)).to_have_value("")
    assert not re.search("payroll|-secret", page.content())


@pytest.mark.extended
def test_open_dialog_does_not_delay_the_sign_out(page: Page, cluster: ClusterHarness) -> None:
    sign_in(page, create_token(cluster, "in-dialog", "admin:dialog/"))
    follow(page, "Tokens")
    page.get_by_label("Pause").check()
    click(page, "New token")
    page.get_by_label("Name", exact=True).fill("not valid")
    page.get_by_label("Permissions", exact=True).fill("admin:dialog/")
    click(page, "Create token")
    expect(page.get_by_role("alert")).to_contain_text("Create token failed")
    assert call_as_root(cluster, "DELETE", "/v1/tokens/in-dialog").status < 300
    expect(page.get_by_role("heading", name="Sign in")).to_be_visible()


@pytest.mark.extended
def test_tab_checks_its_token_when_it_gets_the_focus(page: Page, cluster: ClusterHarness) -> None:
    page.clock.install()
    page.goto("/ui#new")
    page.reload()
    sign_in(page, create_token(cluster, "unfocused", "write"))
    page.get_by_label("Value", exact=True).fill("draft-secret")
    page.clock.pause_at(page.evaluate("Date.now() / 1000 + 60"))
    assert call_as_root(cluster, "DELETE", "/v1/tokens/unfocused").status < 300

    def is_signed_out() -> bool:
        with suppress(Error):  # The document is being replaced.
            page.evaluate("dispatchEvent(new Event('focus'))")
        return page.get_by_role("heading", name="Sign in").is_visible()

    wait_until(is_signed_out, "the tab to sign out without a timer")
