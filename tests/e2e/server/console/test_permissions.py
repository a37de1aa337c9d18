"""The console offers each kind of token only what the node allows it."""

import re

import pytest
from playwright.sync_api import Page, expect

from tests.support.cluster_harness import ClusterHarness
from tests.support.console import call_as_root, click, create_token, follow, sign_in
from tests.support.http_client import kv_path, until_ok
from tests.support.tiers import extended
from tests.support.tokens import ROOT_TOKEN

FOR_ALL = {"Overview", "Requests", "Placement", "API"}
WRITING = {"Keys", "Consistency levels"}
READING = {*WRITING, "Usage"}
ADMINISTERING = {"Locks", "Policies", "Tokens"}
UNWANTED = re.compile(
    r"permission denied|--allow|root token|admin token|kill -|pause (a|one)|kvstore dev", re.IGNORECASE
)


def assert_loaded_without_unwanted_advice(page: Page) -> None:
    expect(page.get_by_text(re.compile("loading…|Measuring", re.IGNORECASE))).to_have_count(0)
    assert UNWANTED.findall(page.locator("main").inner_text()) == []


@pytest.mark.extended
@pytest.mark.parametrize(
    ("name", "allow", "tabs"),
    [
        ("prefix-admin", ["admin:shop/"], ADMINISTERING),
        extended("monitoring", [], set()),
        extended("reader", ["read:shop"], READING),
        extended("writer", ["write:shop/"], WRITING),
        extended("locker", ["lock:shop/"], {"Locks"}),
        extended("several", ["read:shop/", "write:cart/", "lock:job/", "admin:team/"], READING | ADMINISTERING),
        extended("root", [], READING | ADMINISTERING),
    ],
)
def test_every_offered_page_opens_without_a_refusal(
    page: Page, cluster: ClusterHarness, name: str, allow: list[str], tabs: set[str]
) -> None:
    refused: list[str] = []
    page.on("response", lambda response: refused.append(response.url) if response.status == 403 else None)
    sign_in(page, ROOT_TOKEN if name == "root" else create_token(cluster, name, *allow))
    expect(page.get_by_role("heading", name="Overview")).to_be_visible()
    assert set(page.locator("nav a:visible").all_inner_texts()) == FOR_ALL | tabs
    for tab in sorted((FOR_ALL | tabs) - {"API"}):
        follow(page, tab)
        expect(page.locator("nav [aria-current=page]")).to_have_text(tab)
        assert_loaded_without_unwanted_advice(page)
    assert refused == []


@pytest.mark.extended
def test_address_outside_the_permissions_says_what_the_token_covers(page: Page, cluster: ClusterHarness) -> None:
    sign_in(page, create_token(cluster, "narrow", "read:app", "lock:app/"))
    expect(page.get_by_role("heading", name="Overview")).to_be_visible()
    for fragment, text in {
        "keys?prefix=other/": "read permission covers only app",
        "key?key=apple": "does not cover this page",
        "usage?prefix=other/": "read permission covers only app",
        "delete-folder?prefix=app/": "does not cover this page",
        "locks?prefix=other/": "lock permission covers only app/",
        "keys?prefix=app": "No keys found",
    }.items():
        page.goto(f"/ui#{fragment}")
        expect(page.locator("main")).to_contain_text(text)
        assert_loaded_without_unwanted_advice(page)


@pytest.mark.extended
def test_buttons_follow_the_permissions_for_the_key(page: Page, cluster: ClusterHarness) -> None:
    until_ok(lambda: call_as_root(cluster, "PUT", kv_path("inbox/taken"), b"1"))
    sign_in(page, create_token(cluster, "split", "read:shown/", "write:inbox/"))
    follow(page, "Consistency levels")
    buttons = page.locator("main section").first.get_by_role("button")
    expect(buttons).to_have_text(["Write", "Delete"])
    page.get_by_label("Key", exact=True).fill("shown/a")
    expect(buttons).to_have_text(["Read"])
    page.goto("/ui#keys?prefix=shown/")
    expect(page.locator("main button")).to_have_text(["Search"])
    follow(page, "Keys")
    click(page, "New key")
    key = page.get_by_label("Key", exact=True)
    expect(key).to_have_value("inbox/")
    key.fill("inbox/taken")
    click(page, "Save")
    expect(page.get_by_role("alert")).to_contain_text("the key already exists")
    key.fill("inbox/new")
    click(page, "Save")
    expect(page.get_by_role("status")).to_have_text("Saved inbox/new.")
