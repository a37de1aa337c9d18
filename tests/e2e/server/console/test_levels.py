"""The console's page for trying the consistency levels."""

import re
from collections.abc import Iterator
from itertools import count
from pathlib import Path

import pytest
from playwright.sync_api import Browser, Locator, Page, expect

from tests.e2e.server.console.test_policies import change
from tests.support.cluster_harness import ClusterHarness
from tests.support.console import (
    MARKUP,
    assert_fits_window,
    call_as_root,
    click,
    cluster_with_tokens,
    follow,
    open_console,
    sign_in,
)
from tests.support.http_client import kv_path, until_ok

pytestmark = pytest.mark.extended


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterHarness]:
    with cluster_with_tokens(tmp_path_factory.mktemp("levels")) as nodes:
        yield nodes


def open_levels(page: Page, key: str) -> None:
    sign_in(page)
    follow(page, "Consistency levels")
    fill(page, "Key", key)


def fill(page: Page, label: str, text: str) -> None:
    page.get_by_label(label, exact=True).fill(text)


def send(page: Page, action: str, level: str, outcome: str = "ok") -> Locator:
    """Send a request, and return its row."""
    rows = page.locator(".attempts tbody tr")
    before = rows.count()
    click(page, f"{action} {level}")
    expect(rows).to_have_count(before + 1)
    expect(rows.first.locator(".badge")).to_have_text(outcome)
    return rows.first


def test_each_row_has_the_key_the_choices_and_the_whole_receipt(page: Page) -> None:
    open_levels(page, MARKUP)
    fill(page, "R", "2")
    fill(page, "W", "all")
    with page.expect_response(lambda response: response.request.method == "PUT") as written:
        row = send(page, "Write", "weak")
    expect(row.locator("td").nth(0)).to_contain_text("w=all")
    expect(row.locator("td").nth(1)).to_have_text(MARKUP)
    expect(row.locator("code")).to_have_text(written.value.headers["kv-receipt"].split(", "))
    expect(row).to_contain_text("needed=3 acks=3")
    expect(send(page, "Read", "weak")).to_contain_text(re.compile("r=2.*needed=2.*age=.*hello"))

    fill(page, "Maximum staleness", "1m")
    expect(send(page, "Read", "bounded")).to_contain_text(re.compile("max-staleness=1m.*consistency=bounded.*age="))
    fill(page, "Minimum version", version := written.value.json()["version"])
    expect(send(page, "Read", "eventual")).to_contain_text(f"at-least={version}")
    fill(page, "R", "4")
    send(page, "Read", "weak", "failed")
    assert_fits_window(page)


def test_request_without_a_level_follows_the_policy(page: Page, cluster: ClusterHarness) -> None:
    change(cluster, "cart/", consistency="eventual")
    open_levels(page, "cart/1")
    expect(send(page, "Read", "default", "not found")).to_contain_text("consistency=eventual")


def test_session_continues_from_the_last_response(page: Page) -> None:
    def session_headers(action: str) -> tuple[str | None, str | None]:
        with page.expect_response(re.compile("consistency=weak&timeout")) as sent:
            send(page, action, "weak")
        return sent.value.request.headers.get("kv-session"), sent.value.headers.get("kv-session")

    open_levels(page, "console/try")
    page.get_by_label("Use a session").check()
    first, after_write = session_headers("Write")
    assert (first, session_headers("Read")[0]) == ("new", after_write)
    page.get_by_label("Use a session").uncheck()
    assert session_headers("Read") == (None, None)


def test_write_that_reached_no_replica_is_not_shown_as_ok(browser: Browser, tmp_path: Path) -> None:
    with cluster_with_tokens(tmp_path, replicas=1) as nodes, open_console(browser, nodes.url("n1")) as page:

        def is_on_n3(key: str) -> bool:
            return (
                'replicas="n3"'
                in until_ok(lambda: call_as_root(nodes, "PUT", kv_path(key), b"1")).headers["kv-receipt"]
            )

        open_levels(page, next(filter(is_on_n3, map(str, count()))))
        nodes.kill("n3")
        click(page, "Write eventual")
        click(page, "Overwrite the key")
        row = page.locator(".attempts tbody tr")
        expect(row.locator(".badge.warn")).to_have_text("unreplicated")
        expect(row).to_contain_text(re.compile("hinted=1 unreplicated=1.*No replica has this write"))


@pytest.mark.extended
def test_result_of_a_read_is_in_view_on_a_phone(page: Page, cluster: ClusterHarness) -> None:
    until_ok(lambda: call_as_root(cluster, "PUT", "/v1/kv/console/try", b"on-the-phone"))
    sign_in(page)
    follow(page, "Consistency levels")
    page.get_by_role("button", name="Read strong").click()
    expect(page.get_by_text("on-the-phone").first).to_be_in_viewport(ratio=1)
