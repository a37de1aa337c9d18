"""The console says truthfully what has become of a write, and loses neither a failure nor the user's text."""

import json
import time
from collections.abc import Callable
from pathlib import Path
from secrets import token_hex

import pytest
from playwright.sync_api import Browser, Page, Request, Route, expect

from tests.e2e.cluster.test_disk_full import DISK_BYTES, SmallDiskCluster
from tests.e2e.server.console.test_policies import change
from tests.e2e.server.console.test_questions import decline, put
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.console import (
    assert_fits_window,
    call_as_root,
    card,
    click,
    create_token,
    follow,
    open_console,
    sign_in,
)
from tests.support.http_client import HttpResponse, kv_path
from tests.support.relay import CUT, Relay, http_error

PROXY_ERROR = http_error(502)


@pytest.fixture
def key(cluster: ClusterHarness) -> str:
    """Return a key with the value `old`, which is alone in its folder."""
    name = f"{token_hex(4)}/key"
    put(cluster, name, b"old")
    return name


def stored(cluster: ClusterHarness, key: str) -> HttpResponse:
    return call_as_root(cluster, "GET", kv_path(key))


def lose_next_response(relay: Relay, response: bytes = PROXY_ERROR) -> None:
    relay.fail_after(lambda request: request.startswith((b"POST /v1/txn", b"DELETE ")), response)


def edit(page: Page, key: str) -> None:
    page.goto(f"/ui#key?key={key}")
    sign_in(page)
    click(page, "Edit")
    page.get_by_label("Content type").fill("text/plain")
    page.get_by_label("Value").fill("mine")


def expect_unknown(page: Page, text: str = "may have been") -> None:
    expect(card(page, "Outcome unknown")).to_contain_text(text)


def ask_to_delete(page: Page, _: ClusterHarness, key: str) -> str:
    """Lead up to a change, and return the label of the button that sends it. The next functions do the same."""
    page.goto(f"/ui#key?key={key}")
    sign_in(page)
    click(page, "Delete")
    return "Delete the key"


def ask_to_delete_folder(page: Page, _: ClusterHarness, key: str) -> str:
    page.goto(f"/ui#delete-folder?prefix={key.removesuffix('key')}")
    sign_in(page)
    return "Delete 1 key"


def ask_to_restore(page: Page, cluster: ClusterHarness, key: str) -> str:
    change(cluster, key, keep_versions=9)
    put(cluster, key, b"restored", ttl="1h")
    put(cluster, key, b"mistake")
    page.goto(f"/ui#history?key={key}")
    sign_in(page)
    page.get_by_role("button", name="Restore this version").first.press("Enter")
    return "Restore"


def ask_to_remove_policy(page: Page, cluster: ClusterHarness, key: str) -> str:
    change(cluster, key, keys_max=9)
    page.goto(f"/ui#policies?prefix={key}")
    sign_in(page)
    click(page.locator("tr", has_text=key), "Remove")
    return "Remove the policy"


@pytest.mark.extended
def test_retry_of_a_save_recognises_its_write_and_spares_a_later_one(
    page: Page, cluster: ClusterHarness, relay: Relay, key: str
) -> None:
    edit(page, key)
    lose_next_response(relay)
    click(page, "Save")
    expect_unknown(page)
    assert stored(cluster, key).body == b"mine"

    relay.fail_all(http_error(503, json.dumps({"detail": "No quorum.", "outcome": "not-applied"})))
    click(page, "Save")
    expect_unknown(page, "A later attempt failed too. No quorum.")
    relay.heal()
    put(cluster, key, b"later")
    click(page, "Save")
    expect(page.get_by_role("status")).to_have_text("Saved.")
    assert stored(cluster, key).body == b"later"


@pytest.mark.extended
def test_retry_of_a_creation_needs_no_read_permission(page: Page, cluster: ClusterHarness, relay: Relay) -> None:
    page.goto("/ui#new?prefix=inbox/new")
    sign_in(page, create_token(cluster, "write-only", "write:inbox/"))
    lose_next_response(relay)
    click(page, "Save")
    expect_unknown(page)
    click(page, "Save")
    expect(page.get_by_role("status")).to_have_text("Saved inbox/new.")


@pytest.mark.extended
def test_retry_of_an_overwrite_recognises_its_write(
    page: Page, cluster: ClusterHarness, relay: Relay, key: str
) -> None:
    edit(page, key)
    put(cluster, key, b"theirs")
    click(page, "Save")
    expect(card(page, "Conflict")).to_contain_text("Nothing was saved")
    lose_next_response(relay)
    click(page, "Overwrite with my changes")
    expect_unknown(page)
    click(page, "Save")
    expect(page.get_by_role("status")).to_have_text("Saved.")


@pytest.mark.extended
def test_retry_of_a_save_that_never_arrived_reports_a_real_conflict(
    page: Page, cluster: ClusterHarness, relay: Relay, key: str
) -> None:
    edit(page, key)
    relay.fail_all(PROXY_ERROR)
    click(page, "Save")
    expect_unknown(page)
    relay.heal()
    put(cluster, key, b"theirs")
    click(page, "Save")
    expect(card(page, "Conflict")).to_contain_text("Nothing was saved")
    assert stored(cluster, key).body == b"theirs"


@pytest.mark.extended
def test_retry_that_comes_too_late_does_not_deny_the_first_write(
    page: Page, cluster: ClusterHarness, relay: Relay, key: str
) -> None:
    edit(page, key)
    relay.fail_all(PROXY_ERROR)
    click(page, "Save")
    expect_unknown(page)
    relay.heal()
    put(cluster, key, b"mine")  # This leaves the same state as a write whose idempotency record has expired.
    page.clock.set_system_time(time.time() + 600)
    click(page, "Save")
    expect(card(page, "Conflict")).to_contain_text("may come from an earlier attempt of yours")


@pytest.mark.parametrize("text", ["old", "edited again"])
@pytest.mark.extended
def test_other_text_after_an_unknown_outcome_does_not_deny_the_first_write(
    page: Page, cluster: ClusterHarness, relay: Relay, key: str, text: str
) -> None:
    edit(page, key)
    lose_next_response(relay)
    click(page, "Save")
    expect_unknown(page)
    page.get_by_label("Value").fill(text)
    click(page, "Save")
    expect(card(page, "Conflict")).to_contain_text("may come from an earlier attempt of yours")
    click(page, "Overwrite with my changes")
    expect(page.get_by_role("status")).to_have_text("Saved.")
    assert stored(cluster, key).body == text.encode()


@pytest.mark.extended
def test_requests_that_the_browser_resends_get_their_first_result(
    page: Page, cluster: ClusterHarness, relay: Relay, key: str
) -> None:
    edit(page, key)
    lose_next_response(relay, CUT)
    click(page, "Save")
    expect(page.get_by_role("status")).to_have_text("Saved.")
    page.goto(f"/ui#delete-folder?prefix={key.removesuffix('key')}")
    lose_next_response(relay, CUT)
    click(page, "Delete 1 key")
    expect(page.get_by_role("status")).to_have_text("Deleted 1 key.")
    assert (relay.failures_left, stored(cluster, key).status) == (0, 404)


def test_retry_of_a_delete_recognises_its_write_and_spares_a_later_one(
    page: Page, cluster: ClusterHarness, relay: Relay, key: str
) -> None:
    lose_next_response(relay)
    click(page, ask_to_delete(page, cluster, key))
    expect_unknown(page)
    assert stored(cluster, key).status == 404
    put(cluster, key, b"later")
    click(page, "Try again")
    expect(page.get_by_label("Key prefix")).to_be_visible()
    assert stored(cluster, key).body == b"later"


@pytest.mark.extended
def test_retry_of_a_restore_succeeds(page: Page, cluster: ClusterHarness, relay: Relay, key: str) -> None:
    lose_next_response(relay)
    click(page, ask_to_restore(page, cluster, key))
    expect_unknown(page)
    click(page, "Try again")
    expect(page.get_by_role("status")).to_have_text("Restored.")


HALF_DELETED = http_error(504, json.dumps({"code": "outcome-unknown", "outcome": "unknown", "deleted": 1}))


@pytest.mark.parametrize(
    ("response", "result"),
    [(PROXY_ERROR, "Deleted 1 key."), (HALF_DELETED, "Deleted at least 1 key.")],
    ids=["lost", "half"],
)
@pytest.mark.extended
def test_folder_delete_goes_on_after_a_failed_request(
    page: Page, cluster: ClusterHarness, relay: Relay, key: str, response: bytes, result: str
) -> None:
    lose_next_response(relay, response)
    click(page, ask_to_delete_folder(page, cluster, key))
    expect(page.get_by_role("status")).to_have_text(result)


def is_change(request: Request) -> bool:
    return "/v1/txn" in request.url or request.method == "DELETE"


def fail_after_leaving(page: Page, label: str) -> None:
    """Press a button, leave the page while its request is on its way, and then let the request fail."""
    held: list[Route] = []
    page.route("**/v1/**", lambda route: held.append(route) if is_change(route.request) else route.continue_())
    with page.expect_request(is_change):
        click(page, label)
    follow(page, "API")
    expect(page.get_by_role("heading", name="HTTP reference").first).to_be_visible()
    (route,) = held
    route.abort()
    expect(page.get_by_role("dialog")).to_contain_text("Outcome unknown")
    assert_fits_window(page)
    page.unroute("**/v1/**")


@pytest.mark.extended
def test_save_that_fails_after_leaving_is_reported_and_keeps_the_text(
    page: Page, cluster: ClusterHarness, key: str
) -> None:
    edit(page, key)
    fail_after_leaving(page, "Save")
    expect(page.get_by_role("dialog")).to_contain_text(key)
    click(page, "Go back")
    click(page, "Save")
    expect(page.get_by_role("status")).to_have_text("Saved.")
    assert stored(cluster, key).body == b"mine"


@pytest.mark.parametrize("ask", [ask_to_delete, ask_to_delete_folder, ask_to_restore, ask_to_remove_policy])
@pytest.mark.extended
def test_other_change_that_fails_after_leaving_is_reported(
    page: Page, cluster: ClusterHarness, key: str, ask: Callable[..., str]
) -> None:
    fail_after_leaving(page, ask(page, cluster, key))
    expect(page.get_by_role("dialog").get_by_role("button")).to_have_text(["Close", "Go back"])


@pytest.mark.extended
def test_overwrite_asks_before_the_stored_version_expires_sooner(page: Page, cluster: ClusterHarness, key: str) -> None:
    put(cluster, key, ttl="10m")
    edit(page, key)
    page.get_by_label("Expiry").select_option("after")
    page.get_by_role("textbox", name="Time to live").fill("1h")
    put(cluster, key, b"permanent")
    click(page, "Save")
    click(page, "Overwrite with my changes")
    decline(page, "At present, the key never expires")
    assert stored(cluster, key).body == b"permanent"
    click(page, "Overwrite with my changes")
    click(page, "Shorten its life")
    expect(page.get_by_role("status")).to_have_text("Saved.")
    assert 600 < float(stored(cluster, key).headers["kv-expires-in"]) <= 3_600


@pytest.mark.extended
def test_cancel_asks_only_after_an_edit(page: Page, key: str) -> None:
    edit(page, key)
    click(page, "Cancel")
    decline(page, "Discard your changes?")
    expect(page.get_by_label("Value")).to_have_value("mine")
    click(page, "Cancel")
    click(page, "Discard changes")
    expect(page.locator("pre")).to_have_text("old")
    click(page, "Edit")
    click(page, "Cancel")
    expect(page.locator("pre")).to_have_text("old")
    page.goto("/ui#new")
    click(page, "Cancel")
    expect(page.get_by_label("Key prefix")).to_be_visible()


@pytest.mark.extended
def test_key_and_folder_are_deleted_on_a_disk_that_is_too_full_for_an_idempotency_record(
    browser: Browser, tmp_path: Path
) -> None:
    node = SmallDiskCluster(tmp_path, nodes=1, replicas=1)
    node.mount()
    with node, Relay(node.url("n1")) as relay, open_console(browser, relay.address) as page:
        for name in ("full/a", "..", "changed", "lost"):
            operation = {"op": "put", "key": name, "value": "old"}
            assert call_as_root(node, "POST", "/v1/txn", {"operations": [operation]}).status == 200
        page.goto("/ui#key?key=changed")
        click(page, "Delete")
        put(node, "changed", b"new")
        node.fill(leave=DISK_BYTES // 100)
        wait_until(lambda: call_as_root(node, "PUT", kv_path("probe"), b"v").status == 507, "the disk to be full")
        click(page, "Delete the key")
        expect(card(page, "Conflict")).to_contain_text("Nothing was deleted")
        assert stored(node, "changed").body == b"new"

        page.goto("/ui#key?key=..")
        click(page, "Delete")
        click(page, "Delete the key")
        expect(page.get_by_label("Key prefix")).to_be_visible()

        page.goto("/ui#key?key=lost")
        click(page, "Delete")
        relay.fail_after(lambda request: request.startswith(b"POST /v1/batch"), PROXY_ERROR)
        click(page, "Delete the key")
        expect_unknown(page)
        click(page, "Try again")
        expect(page.get_by_label("Key prefix")).to_be_visible()
        assert [stored(node, name).status for name in ("..", "lost")] == [404, 404]

        page.goto("/ui#delete-folder?prefix=full/")
        click(page, "Delete 1 key")
        expect(page.get_by_role("status")).to_have_text("Deleted 1 key.")
