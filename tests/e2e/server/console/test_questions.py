"""The console asks before a change that harms at once, and before no other."""

import re
from collections.abc import Iterator

import pytest
from playwright.sync_api import Page, expect

from tests.e2e.server.console.test_policies import action, change, expect_success, open_policies, save, stored
from tests.e2e.server.console.test_tokens import open_tokens, submit
from tests.e2e.server.console.test_tokens import stored as stored_tokens
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.console import MARKUP, call_as_root, click, cluster_with_tokens, create_token, follow, sign_in
from tests.support.http_client import kv_path, until_ok

pytestmark = pytest.mark.extended


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterHarness]:
    with cluster_with_tokens(tmp_path_factory.mktemp("questions")) as nodes:
        yield nodes


def put(cluster: ClusterHarness, key: str, value: bytes = b"v", **query: str) -> None:
    until_ok(lambda: call_as_root(cluster, "PUT", kv_path(key, **query), value))


def decline(page: Page, text: str | re.Pattern[str]) -> None:
    question = page.get_by_role("alertdialog")
    expect(question).to_contain_text(text)
    expect(question.get_by_role("button", name="Cancel")).to_be_focused()
    page.keyboard.press("Enter")
    expect(question).to_have_count(0)


def test_quota_is_questioned_only_if_it_is_lowered_to_the_usage(page: Page, cluster: ClusterHarness) -> None:
    for name in "abcd":
        put(cluster, f"quota/{name}", w="all")
    open_policies(page)
    click(page, "New policy")
    save(page, prefix="quota/", keys_max="3")
    decline(page, "Maximum keys will be 3, but the prefix already holds 4 keys")
    assert "quota/" not in stored(cluster)
    save(page, keys_max="5")
    expect_success(page)

    expect(page.get_by_text("4 of 5 keys")).to_be_visible()
    expect(page.get_by_text("Quota nearly full")).to_be_visible()
    action(page, "quota/", "Edit").press("Enter")
    save(page, keys_max="2", bytes_max="10")
    expect(page.get_by_role("alertdialog")).to_contain_text("Maximum total size will be 10 B, but the prefix already")
    click(page, "Save anyway")
    expect_success(page)
    expect(page.get_by_text("4 of 2 keys")).to_be_visible()
    action(page, "quota/", "Edit").press("Enter")
    save(page, keys_max="3")
    expect_success(page)


@pytest.mark.parametrize(
    ("name", "label", "answer"),
    [("keys_max", "Maximum keys", "Save anyway"), ("keep_versions", "Versions to keep", "Keep less history")],
)
def test_policy_that_changes_during_a_question_is_not_overwritten(
    page: Page, cluster: ClusterHarness, name: str, label: str, answer: str
) -> None:
    prefix = f"race-{name}/"
    put(cluster, f"{prefix}a", w="all")
    put(cluster, f"{prefix}b", w="all")
    change(cluster, prefix, **{name: 10})
    open_policies(page)
    if name == "keys_max":
        expect(page.get_by_text("2 of 10 keys")).to_be_visible()
    action(page, prefix, "Edit").press("Enter")
    save(page, **{name: "2"})
    expect(page.get_by_role("alertdialog")).to_be_visible()
    change(cluster, prefix, **{name: 70})
    click(page, answer)
    expect(page.get_by_role("alert")).to_contain_text(re.compile(f"changed meanwhile.*{label}.*70"))
    assert stored(cluster)[prefix] == {name: 70}
    change(cluster, prefix, "DELETE")


def test_size_limit_is_questioned_only_if_a_value_exceeds_it(page: Page, cluster: ClusterHarness) -> None:
    put(cluster, f"size/{MARKUP}", bytes(500))
    put(cluster, "size/own/large", bytes(5_000))
    change(cluster, "size/own/", value_bytes_max=8_000)
    open_policies(page)
    click(page, "New policy")
    save(page, prefix="size/", value_bytes_max="100")
    decline(page, f"size/{MARKUP} already has 500 B")
    save(page, value_bytes_max="500")
    expect_success(page)
    action(page, "size/own/", "Remove").press("Enter")
    decline(page, "Maximum value size will be 500 B, but size/own/large")


def test_question_has_the_usage_that_the_quota_then_counts(page: Page, cluster: ClusterHarness) -> None:
    change(cluster, "blind/", keep_versions=3)
    for _ in range(5):
        put(cluster, "blind/a", bytes(93), w="all")
    open_policies(page, create_token(cluster, "blind", "admin:blind/"))
    action(page, "blind/", "Edit").press("Enter")
    save(page, bytes_max="100")
    expect(page.get_by_role("alertdialog")).to_contain_text("the prefix already holds 400 B")
    click(page, "Save anyway")
    expect(page.get_by_text("400 B of 100 B")).to_be_visible()


def test_shown_numbers_and_durations_are_accepted(page: Page, cluster: ClusterHarness) -> None:
    open_policies(page)
    click(page, "New policy")
    save(page, prefix="typed/", keys_max="12,000", bytes_max="1.2 MiB", keep_versions="3", keep_for="1 h 30 min")
    expect_success(page)
    expected = {"keys_max": 12_000, "bytes_max": 1_258_292, "keep_versions": 3, "keep_for": "90m"}
    assert stored(cluster)["typed/"] == expected
    follow(page, "Tokens")
    submit(page, "New token", name="typed", lifetime="2 d 3 h", **{"Rate limit": "1,000/s"})
    expect(page.get_by_role("dialog").locator(".secret")).to_be_visible()
    assert stored_tokens(cluster)["typed"]["rate"] == "1000/s"


def test_new_key_without_a_name_or_with_broken_json_is_questioned(page: Page, cluster: ClusterHarness) -> None:
    page.goto("/ui#new?prefix=odd/")
    sign_in(page)
    page.get_by_label("Value", exact=True).fill('{"a": 1,}')
    click(page, "Save")
    decline(page, "The key has no name")
    page.get_by_label("Key", exact=True).fill("odd/a")
    click(page, "Save")
    decline(page, "starts like JSON, but is not valid")
    assert call_as_root(cluster, "GET", "/v1/count?prefix=odd/").json()["count"] == 0
    click(page, "Save")
    click(page, "Store as text")
    expect(page.locator("section.value")).to_contain_text("text/plain")


def test_administrator_of_a_prefix_is_asked_before_a_hidden_size_limit_applies(
    page: Page, cluster: ClusterHarness
) -> None:
    change(cluster, "outer/", value_bytes_max=1_024)
    change(cluster, "outer/team/", value_bytes_max=4_096)
    open_policies(page, create_token(cluster, "team", "admin:outer/team/"))
    action(page, "outer/team/", "Edit").press("Enter")
    save(page, value_bytes_max="")
    decline(page, "the size limit of any enclosing policy")
    assert stored(cluster)["outer/team/"] == {"value_bytes_max": 4_096}


def test_history_is_questioned_while_the_cluster_receives_weak_writes(page: Page, cluster: ClusterHarness) -> None:
    def is_counted() -> bool:
        put(cluster, "weak/a", consistency="weak")
        return b'"weak"' in call_as_root(cluster, "GET", "/v1/stats").body

    open_policies(page)
    click(page, "New policy")
    wait_until(is_counted, "the statistics to show a weak write")
    save(page, prefix="weak/", keep_versions="5")
    decline(page, "weak and eventual writes to these keys fail at once")


def test_renewal_is_questioned_only_if_a_secret_ends_sooner(page: Page, cluster: ClusterHarness) -> None:
    create_token(cluster, "app", "read:app/")
    open_tokens(page)
    submit(page, "Extend app", lifetime="30d")
    decline(page, "At present, the token never expires. It will expire in 30 d")
    assert stored_tokens(cluster)["app"]["expires_at"] is None
    click(page, "Extend token")
    click(page, "Shorten access")
    expect(page.get_by_role("status")).to_contain_text("Lifetime shortened")
    submit(page, "Extend app", lifetime="30d")
    expect(page.get_by_role("status")).to_contain_text("Saved")

    for fields, text in (({"grace": "0"}, "stop working at once"), ({"lifetime": "1h"}, "It will expire in 1 h")):
        submit(page, "Rotate app", **fields)
        decline(page, text)
        click(page, "Cancel")
    submit(page, "Extend app", lifetime="soon")
    expect(page.get_by_role("alert")).to_contain_text("Invalid lifetime")


def test_own_token_is_questioned_and_a_refusal_advises_no_wider_token(page: Page, cluster: ClusterHarness) -> None:
    open_tokens(page, create_token(cluster, "own", "admin:own/", expires="9d"))
    submit(page, "Rotate own")
    decline(page, "will be signed out in 1 d")
    click(page, "Cancel")
    submit(page, "Extend own", lifetime="1d")
    decline(page, "cannot give itself a longer lifetime again")
    page.get_by_label("Lifetime").fill("90d")
    click(page, "Extend token")
    expect(page.get_by_role("alert")).to_contain_text(re.compile(r"a later expiry time than its own \(\d{4}-"))
    expect(page.get_by_role("alert")).not_to_contain_text("--allow")


def test_editor_asks_before_a_key_expires_sooner(page: Page, cluster: ClusterHarness) -> None:
    put(cluster, "lease", b"1", ttl="1h")
    page.goto("/ui#key?key=lease")
    sign_in(page)
    click(page, "Edit")
    page.get_by_label("Expiry").select_option("after")
    page.get_by_role("textbox", name="Time to live").fill("90")
    click(page, "Save")
    decline(page, "it is deleted in 1 min 30 s")
    click(page, "Save")
    click(page, "Shorten its life")
    expect(page.get_by_role("status")).to_have_text("Saved.")
    assert float(call_as_root(cluster, "GET", kv_path("lease")).headers["kv-expires-in"]) <= 90


def test_consistency_page_asks_before_it_changes_an_existing_key(page: Page, cluster: ClusterHarness) -> None:
    put(cluster, "needed")
    sign_in(page)
    follow(page, "Consistency levels")
    click(page, "Write strong")
    expect(page.get_by_role("status")).to_have_text("strong write: ok")
    page.get_by_label("Key", exact=True).fill("needed")
    click(page, "Delete strong")
    decline(page, "This key has a value")
    assert call_as_root(cluster, "GET", kv_path("needed")).body == b"v"


def test_destructive_buttons_differ_in_colour_and_come_last(page: Page, cluster: ClusterHarness) -> None:
    create_token(cluster, "styled")
    change(cluster, "styled/", keys_max=5)
    put(cluster, "styled/a", b"1")
    sign_in(page)
    expect(page.get_by_role("heading", name="Overview")).to_be_visible()
    script = """(button) => [
        button.nextElementSibling,
        getComputedStyle(button).color === getComputedStyle(button.parentNode.querySelector('button')).color,
    ]"""
    for fragment, label in {
        "tokens": "Revoke",
        "policies": "Remove",
        "keys?prefix=styled/": "Delete folder",
        "key?key=styled/a": "Delete",
        "delete-folder?prefix=styled/": "Delete 1 key",
    }.items():
        page.goto(f"/ui#{fragment}")
        assert page.locator("button").get_by_text(label, exact=True).first.evaluate(script) == [None, False]
