"""The second half of a double tap never answers the question that the first half has opened."""

from collections.abc import Iterator

import pytest
from playwright.sync_api import Page, expect

from tests.e2e.server.console.test_locks import acquire
from tests.e2e.server.console.test_policies import change
from tests.support.cluster_harness import ClusterHarness
from tests.support.console import call_as_root, click, create_token, sign_in
from tests.support.http_client import kv_path, until_ok
from tests.support.tiers import extended

# A real second tap races with the question, and may miss its buttons. So this script runs in the moment at which the
# question appears, and records for each button whether a tap on it would reach it.
RECORD_REACHABLE_BUTTONS = """() => {
  window.reachable = {};
  const record = () => {
    for (const button of document.querySelectorAll(":is(dialog, [role=alert]) button")) {
      if (button.textContent in reachable) continue;
      button.scrollIntoView({ block: "center" });
      const { x, y, width, height } = button.getBoundingClientRect();
      reachable[button.textContent] = document.elementFromPoint(x + width / 2, y + height / 2) === button;
    }
  };
  new MutationObserver(record).observe(document.body, { childList: true, subtree: true });
}"""


@pytest.fixture(scope="module")
def cluster(cluster: ClusterHarness) -> Iterator[ClusterHarness]:
    change(cluster, "tap/", keep_versions=5)
    for value in (b"1", b"2"):
        until_ok(lambda value=value: call_as_root(cluster, "PUT", kv_path("tap/key"), value))
    create_token(cluster, "tapped")
    acquire(cluster, "tapped", "worker")
    yield cluster
    change(cluster, "tap/", "DELETE")


def open_page(page: Page, fragment: str) -> None:
    page.goto(f"/ui#{fragment}")
    sign_in(page)


def assert_question_waits(page: Page, opener: str, answer: str) -> None:
    """Assert that no button of a new question takes a tap at once, and that each does later."""
    page.evaluate(RECORD_REACHABLE_BUTTONS)
    page.get_by_role("button", name=opener, exact=True).first.click()
    page.get_by_role("button", name=answer, exact=True).click(trial=True)
    reachable = page.evaluate("reachable")
    assert answer in reachable
    assert not any(reachable.values()), reachable


@pytest.mark.parametrize(
    ("fragment", "opener", "answer"),
    [
        ("keys?prefix=tap/", "Delete folder", "Delete 1 key"),
        extended("key?key=tap/key", "Delete", "Delete the key"),
        extended("history?key=tap/key", "Restore this version", "Restore"),
        extended("policies?prefix=tap/", "Remove", "Remove the policy"),
        extended("tokens", "Revoke tapped", "Revoke token"),
        extended("tokens", "Rotate tapped", "Rotate token"),
        extended("locks", "Break tapped, held by worker", "Break lock"),
    ],
)
def test_new_question_ignores_taps(page: Page, fragment: str, opener: str, answer: str) -> None:
    open_page(page, fragment)
    assert_question_waits(page, opener, answer)


@pytest.mark.extended
def test_questions_of_the_editor_ignore_taps(page: Page) -> None:
    open_page(page, "new?prefix=tap/key")
    page.get_by_label("Expiry").select_option("after")
    page.get_by_role("textbox", name="Time to live").fill("1m")
    assert_question_waits(page, "Save", "Overwrite with my changes")
    assert_question_waits(page, "Overwrite with my changes", "Shorten its life")
    click(page.get_by_role("alertdialog"), "Cancel")
    expect(page.get_by_role("alertdialog")).to_have_count(0)
    assert_question_waits(page, "Cancel", "Discard changes")


@pytest.mark.extended
def test_question_of_the_consistency_page_ignores_taps(page: Page) -> None:
    open_page(page, "levels")
    page.get_by_label("Key", exact=True).fill("tap/key")
    assert_question_waits(page, "Delete strong", "Delete the key")


@pytest.mark.extended
@pytest.mark.parametrize(
    ("fragment", "opener"),
    [
        ("keys?prefix=tap/", "Delete folder"),
        ("key?key=tap/key", "Delete"),
        ("history?key=tap/key", "Restore this version"),
    ],
)
def test_second_tap_reaches_no_link_behind_a_question(page: Page, fragment: str, opener: str) -> None:
    open_page(page, fragment)
    page.get_by_role("button", name=opener, exact=True).first.click()
    expect(page.locator("dialog:modal[role=alertdialog]")).to_be_visible()
    click(page.get_by_role("alertdialog"), "Cancel")
    expect(page.get_by_role("button", name=opener, exact=True).first).to_be_visible()
