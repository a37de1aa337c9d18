"""Tests of the web console in real Chromium, against nodes with token authentication and without anti-entropy."""

import json
import re
from base64 import b64encode
from collections.abc import Iterator
from contextlib import closing
from datetime import UTC, datetime, timedelta
from http.client import HTTPConnection
from pathlib import Path
from urllib.parse import urlencode

import pytest
from playwright.sync_api import Browser, Page, expect

import kvstore
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.console import (
    AS_ROOT,
    MARKUP,
    call_as_root,
    card,
    click,
    create_token,
    follow,
    launch_browser,
    open_console,
    sign_in,
    sign_out,
)
from tests.support.cut_off_site import FAULTS, cut_off_n1, sites_with_offline_token
from tests.support.faulty_links import ProxiedCluster
from tests.support.http_client import Client, HttpResponse, kv_path, until_ok
from tests.support.tokens import ROOT_TOKEN

ODD_KEY = f"app/../{MARKUP}?#%+&" + "long" * 30
VALUES = {ODD_KEY: MARKUP.encode(), "app/binary": b"\xff\x00\x01", "app/large": "€".encode() * 300_000, "secret": b"s"}


def put(cluster: ProxiedCluster, key: str, value: bytes, w: str = "all") -> None:
    until_ok(lambda: call_as_root(cluster, "PUT", kv_path(key, w=w), value))


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProxiedCluster]:
    directory = tmp_path_factory.mktemp("console")
    (directory / "root").write_text(ROOT_TOKEN)
    with ProxiedCluster(
        directory, flags=["--root-token-file", str(directory / "root"), "--anti-entropy-interval-s", "3600"]
    ) as nodes:
        for key, value in VALUES.items():
            put(nodes, key, value)
        yield nodes


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with launch_browser() as launched:
        yield launched


@pytest.fixture
def page(browser: Browser, cluster: ProxiedCluster) -> Iterator[Page]:
    with open_console(browser, cluster.url("n1")) as opened:
        yield opened


@pytest.mark.extended
def test_limited_token_sees_only_its_keys_as_escaped_text_until_it_is_revoked(
    page: Page, cluster: ProxiedCluster
) -> None:
    token = create_token(cluster, "app", "read:app/")
    page.goto("/")  # Without a token, the home page leads to the sign-in form.
    expect(page.get_by_label("Token")).to_be_visible()
    with page.expect_response(re.compile("whoami")) as rejection:
        sign_in(page, "wrong")
    assert "Basic" not in rejection.value.all_headers()["www-authenticate"]
    expect(page.get_by_role("alert")).to_contain_text("invalid, revoked or expired")
    sign_in(page, token)
    expect(page.get_by_role("heading", name="Overview")).to_be_visible()
    assert token not in page.url + json.dumps(page.context.storage_state())

    for key, shown in {
        ODD_KEY: MARKUP,
        "app/binary": "ff 00 01",
        "app/large": "€Showing the first 64 KiB of 879 KiB",
    }.items():
        follow(page, "Keys")
        expect(page.locator("td a")).to_have_text(["app/"])
        follow(page, "app/")
        expect(page.locator("td a")).to_have_text(["../", "binary", "large"])
        if key == ODD_KEY:
            follow(page, "../")
            expect(page.locator("td").nth(1)).to_have_text(MARKUP)
        follow(page, key.rpartition("/")[2])
        expect(page.locator("pre")).to_contain_text(shown.partition("Showing")[0])
        expect(page.get_by_role("button")).to_have_text(["Sign out", "Download", "Reload"])
        follow(page, "Compare its replicas")
        expect(card(page, "has a value")).to_contain_text([shown] * 3)

    follow(page, "Keys")
    page.get_by_label("Key prefix").fill("app/b")
    page.keyboard.press("Enter")
    expect(page.locator("td a")).to_have_text(["binary"])
    expect(page.get_by_label("Key prefix")).to_be_focused()

    follow(page, "API")
    page.get_by_role("heading", name="Keys and values").click()
    expect(page.get_by_role("heading", name="PUT /v1/kv/{key}")).to_be_visible()

    wait_until(lambda: call_as_root(cluster, "DELETE", "/v1/tokens/app").status < 500, "the token to be revoked")
    follow(page, "Keys")
    expect(page.get_by_label("Token")).to_be_visible()


def open_key(page: Page, key: str) -> None:
    page.goto("/ui#key?" + urlencode({"key": key}))
    expect(page.get_by_role("heading", name=key, exact=True)).to_be_visible()


def save(page: Page, result: str = "Saved.") -> None:
    click(page, "Save")
    expect(page.get_by_role("status")).to_have_text(result)


def stored(cluster: ProxiedCluster, key: str) -> HttpResponse:
    return until_ok(lambda: call_as_root(cluster, "GET", kv_path(key)))


@pytest.mark.extended
def test_keys_that_are_not_valid_url_paths_are_created_and_deleted(page: Page, cluster: ProxiedCluster) -> None:
    sign_in(page)
    follow(page, "Keys")
    for key in ("a//b", "..", "a/", "%2F", " #?+&"):
        click(page, "New key")
        page.get_by_label("Key", exact=True).fill(key)
        page.get_by_label("Value").fill(f"value of {key}")
        click(page, "Save")
        if key.endswith("/"):
            click(page, "Create the key")
        expect(page.locator("pre")).to_have_text(f"value of {key}")
        assert stored(cluster, key).body.decode() == f"value of {key}"
        click(page, "Delete")
        click(page, "Delete the key")
        expect(page.get_by_label("Key prefix")).to_have_value(key[: key.rfind("/") + 1])
        assert call_as_root(cluster, "GET", kv_path(key)).status == 404


@pytest.mark.extended
def test_new_key_keeps_the_invisible_characters_of_its_folder(page: Page, cluster: ProxiedCluster) -> None:
    sign_in(page)
    page.goto("/ui#new?" + urlencode({"prefix": "two\nlines/"}))
    page.get_by_label("Key", exact=True).press("End")
    page.keyboard.insert_text("a ")
    page.get_by_label("Load a file").set_input_files({"name": "f", "mimeType": "text/plain", "buffer": b"loaded"})
    expect(page.get_by_label("Value")).to_have_value("loaded")
    click(page, "Save")
    expect(page.locator("h2.key")).to_have_text(r"two\u{a}lines/a\u{20}")
    assert stored(cluster, "two\nlines/a ").body == b"loaded"


@pytest.mark.extended
def test_editing_changes_only_what_the_user_changed(page: Page, cluster: ProxiedCluster) -> None:
    document = b'{"id":12345678901234567890,"price":1.10,"note":"a, \\"b\\": {}","tags":[]}'
    until_ok(lambda: call_as_root(cluster, "PUT", kv_path("edit/json", ttl="1h"), document))
    version = stored(cluster, "edit/json").headers["etag"]
    sign_in(page)
    open_key(page, "edit/json")
    assert page.locator("pre").text_content() == (
        '{\n  "id": 12345678901234567890,\n  "price": 1.10,\n  "note": "a, \\"b\\": {}",\n  "tags": []\n}'
    )
    click(page, "Edit")
    save(page, "Nothing was changed.")
    assert stored(cluster, "edit/json").headers["etag"] == version
    click(page, "Edit")
    page.get_by_label("Expiry").select_option("after")
    page.get_by_role("textbox", name="Time to live").fill("2h")
    save(page)
    assert stored(cluster, "edit/json").body == document
    click(page, "Edit")
    page.get_by_label("Value").fill("{")
    click(page, "Save")
    expect(page.get_by_role("alert")).to_contain_text("Invalid JSON")
    page.get_by_label("Value").fill("{}")
    save(page)
    edited = stored(cluster, "edit/json")
    assert (edited.body, edited.headers["content-type"]) == (b"{}", "application/json")
    assert 3_600 < float(edited.headers["kv-expires-in"]) <= 7_200

    for key, value, typed, added in (
        ("edit/crlf", b"\xef\xbb\xbfa\r\nb", "\nc", b"\r\nc"),
        ("edit/mixed", b"\na\r\nb\rc", "\nd", b"\nd"),
        ("edit/binary", b"\xff\x00\r\n", "80", b"\x80"),
    ):
        put(cluster, key, value)
        open_key(page, key)
        click(page, "Edit")
        page.get_by_label("Content type").fill("application/x-test")
        page.get_by_label("Value").press("Control+End")
        page.keyboard.insert_text(typed)
        save(page)
        assert stored(cluster, key).body == value + added


@pytest.mark.extended
def test_conflict_keeps_the_stored_value_and_the_text_of_the_user(page: Page, cluster: ProxiedCluster) -> None:
    put(cluster, "edit/shared", b"1")
    sign_in(page)
    open_key(page, "edit/shared")
    click(page, "Edit")
    page.get_by_label("Value").fill("2")
    put(cluster, "edit/shared", b"3")
    click(page, "Save")
    expect(card(page, "Conflict: the key was changed").locator("pre")).to_have_text("3")
    follow(page, "Keys")
    page.context.set_offline(True)
    page.go_back()
    expect(page.get_by_label("Value")).to_have_value("2")
    page.context.set_offline(False)
    assert stored(cluster, "edit/shared").body == b"3"
    click(page, "Overwrite with my changes")
    expect(page.get_by_role("status")).to_have_text("Saved.")
    assert stored(cluster, "edit/shared").body == b"2"

    click(page, "Delete")
    put(cluster, "edit/shared", b"4")
    click(page, "Delete the key")
    expect(page.get_by_role("alert")).to_contain_text("Nothing was deleted")

    page.goto("/ui#new?prefix=edit/shared")
    click(page, "Save")
    expect(card(page, "Conflict: the key already exists").locator("pre")).to_have_text("4")


@pytest.mark.extended
def test_folder_is_deleted_only_after_a_confirmation(page: Page, cluster: ProxiedCluster) -> None:
    folder = f"old/{MARKUP}&all=true/"
    for key in (f"{folder}a", f"{folder}b", f"{folder}sub/c", folder[:-1]):
        put(cluster, key, b"v")
    # With a limit of two keys, counting and deleting both have to continue with `next`.
    page.route(re.compile(r"/v1/(count|kv)\?(?!.*limit)"), lambda to: to.continue_(url=f"{to.request.url}&limit=2"))
    sign_in(page)
    follow(page, "Keys")
    expect(page.locator("form button")).to_have_text(["Search", "New key"])
    page.goto("/ui#keys?" + urlencode({"prefix": folder}))
    click(page, "Delete folder")
    expect(page.get_by_role("alertdialog", name="Delete 3 keys?")).to_contain_text(folder)
    expect(page.get_by_role("alertdialog", name="Delete 3 keys?")).to_contain_text("This folder has no history")
    click(page, "Cancel")
    click(page, "Delete folder")
    expect(page.get_by_role("alertdialog").get_by_role("button", name="Cancel")).to_be_focused()
    page.context.set_offline(True)
    click(page, "Delete 3 keys")
    expect(page.get_by_role("alert")).to_contain_text("Connection failed")
    page.context.set_offline(False)
    click(page, "Try again")
    click(page, "Delete 3 keys")
    expect(page.get_by_role("status")).to_have_text("Deleted 3 keys.")
    assert [item["key"] for item in call_as_root(cluster, "GET", "/v1/kv?prefix=old/").json()["keys"]] == [folder[:-1]]


def keep_history(cluster: ProxiedCluster, prefix: str, **fields: int) -> None:
    until_ok(lambda: call_as_root(cluster, "PUT", f"/v1/policies?prefix={prefix}", {"keep_versions": 20, **fields}))


def restore(page: Page, index: int, confirmation: str = "Restore") -> None:
    page.locator("section:has(dl)").nth(index).get_by_role("button", name="Restore this version").press("Enter")
    click(page, confirmation)


@pytest.mark.extended
def test_folder_lists_its_changes_and_says_before_a_delete_whether_it_has_history(
    page: Page, cluster: ProxiedCluster
) -> None:
    keep_history(cluster, "shop/kept/")
    for key in ("shop/plain", "shop/kept/a", f"shop/kept/{MARKUP}\u202e"):
        put(cluster, key, b"value")
    until_ok(lambda: call_as_root(cluster, "DELETE", kv_path(key)))
    sign_in(page, create_token(cluster, "shop", "read:shop/", "write:shop/"))
    follow(page, "Keys")
    follow(page, "shop/")
    changes = page.get_by_role("region", name="Changes")
    shown = f"kept/{MARKUP}" + r"\u{202e}"
    expect(changes.locator("td a")).to_have_text([shown, shown, "kept/a"])
    expect(changes.locator("td:nth-child(3)")).to_have_text(["deleted", "written, 5 B", "written, 5 B"])
    expect(changes).to_contain_text("Keys under shop/: history was off for some or all of them.")
    assert page.locator("main img").count() == 0
    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")
    click(page, "Delete folder")
    expect(page.get_by_role("alertdialog", name="Delete 2 keys?")).to_contain_text(
        "History is off for some or all keys"
    )
    click(page, "Cancel")
    follow(page, "kept/")
    expect(changes.locator("td a").last).to_have_text("a")
    expect(changes).not_to_contain_text("Changes may be missing")
    click(page, "Delete folder")
    expect(page.get_by_role("alertdialog", name="Delete 1 key?")).to_contain_text("This folder has history")
    click(page, "Cancel")

    writes = [{"op": "put", "key": f"shop/kept/{number}", "value": ""} for number in range(50)]
    expect(changes.locator("tbody tr")).to_have_count(3)
    until_ok(lambda: call_as_root(cluster, "POST", "/v1/txn?timeout=30s", {"operations": writes}))
    click(page, "Reload changes")
    expect(changes).to_contain_text("Showing the newest 50 of 53 changes.")
    click(page, "Show older changes")
    changes.get_by_role("link", name=MARKUP).first.press("Enter")
    expect(page.locator("section").first).to_contain_text("deleted current")

    page.go_back()
    expect(changes.locator("tbody tr")).to_have_count(50)
    page.clock.set_fixed_time(datetime.now(UTC) + timedelta(hours=2))
    changes.get_by_label("Period").select_option("Last hour")
    expect(changes).to_contain_text("No changes are recorded for this period.")
    changes.get_by_label("Period").select_option("Last 24 hours")
    expect(changes.locator("tbody tr")).to_have_count(50)


@pytest.mark.extended
def test_history_shows_changes_as_text_and_restores_a_deleted_key(page: Page, cluster: ProxiedCluster) -> None:
    key = f"undo/../{MARKUP}?#%+&"
    binary = b"\xff\x00\r\n" * 200
    keep_history(cluster, "undo/")
    first = {"op": "put", "key": key, "value_base64": b64encode(binary).decode(), "content_type": MARKUP}
    until_ok(lambda: call_as_root(cluster, "POST", "/v1/txn", {"operations": [first]}))
    put(cluster, key, b'{"id":12345678901234567890,"note":"old"}')
    sign_in(page, create_token(cluster, "editor", "read:undo/", "write:undo/"))
    open_key(page, key)
    click(page, "Edit")
    page.get_by_label("Value").fill(json.dumps({"id": 12345678901234567890, "note": MARKUP}))
    save(page)
    click(page, "Delete")
    click(page, "Delete the key")
    page.get_by_label("Key prefix").fill(key)
    page.keyboard.press("Enter")
    follow(page, f"History of the key {key}")
    entries = page.locator("section")
    expect(entries).to_contain_text([re.compile(r"UTC deleted current"), "Tokeneditor", "Binary data: 800 B", MARKUP])
    expect(entries.nth(1).locator("del, ins")).to_have_text(['- "note": "old"', f'+ "note": {json.dumps(MARKUP)}'])
    assert page.locator("main img").count() == 0
    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")

    restore(page, 3)
    expect(page.get_by_role("status")).to_have_text("Restored.")
    restored = stored(cluster, key)
    assert (restored.body, restored.headers["content-type"]) == (binary, MARKUP)

    put(cluster, key, b"newer")
    restore(page, 1, "Delete the key")
    expect(page.get_by_role("alert")).to_contain_text("Conflict")
    assert stored(cluster, key).body == b"newer"
    restore(page, 2, "Delete the key")
    expect(page.get_by_text("The key does not exist now.")).to_be_visible()
    assert call_as_root(cluster, "GET", kv_path(key)).status == 404

    put(cluster, key, b"created again")
    restore(page, 1)
    expect(page.get_by_role("alert")).to_contain_text("Conflict")
    assert stored(cluster, key).body == b"created again"


@pytest.mark.extended
def test_history_restores_the_expiry_time_and_leaves_a_registration_alone(page: Page, cluster: ProxiedCluster) -> None:
    key = "owned/worker"
    keep_history(cluster, "owned/")
    with kvstore.connect(cluster.endpoints, token=ROOT_TOKEN, timeout=30) as client:
        client.put(key, "earlier", ttl=600)
        sign_in(page)
        with client.register(key, "address", ttl=600):
            page.goto("/ui#history?" + urlencode({"key": key}))
            click(page, "Restore this version")
            expect(page.get_by_role("alert")).to_contain_text("a live registration or Consul session owns the key")
            assert client.get(key).text == "address"

        page.reload()
        expect(page.locator("section:has(dl)")).to_have_count(3)
        page.get_by_role("button", name="Restore this version").first.press("Enter")
        expect(page.get_by_role("alert")).to_contain_text("no longer owns the key")
        assert client.get(key) is None

        restore(page, 2)
        expect(page.get_by_role("status")).to_have_text("Restored.")
        assert (client.get(key).text, 500 < client.get(key).expires_in <= 600) == ("earlier", True)


@pytest.mark.extended
def test_history_is_paginated_and_explains_what_is_not_possible(page: Page, cluster: ProxiedCluster) -> None:
    keep_history(cluster, "paged/")
    for number in range(12):
        put(cluster, "paged/a", b"%d" % number)
    sign_in(page, create_token(cluster, "reader", "read:paged/", "read:app/"))
    open_key(page, "paged/a")
    follow(page, "History")
    expect(page.locator("del")).to_have_text([f"- {number}" for number in range(10, 0, -1)])
    expect(page.get_by_text("Restoring a version needs the write permission")).to_be_visible()
    expect(page.get_by_role("button")).to_have_text(["Sign out"])
    follow(page, "Older versions")
    expect(page.locator("pre")).to_have_text(["- 0+ 1", "0"])
    page.goto("/ui#history?key=app/binary")
    expect(card(page, "No history")).to_contain_text("policy")
    page.goto("/ui#history?key=secret")
    expect(page.get_by_text("Your token does not cover this page")).to_be_visible()

    keep_history(cluster, "paged/", value_bytes_max=1)
    sign_out(page)
    page.goto("/ui#history?key=paged/a")
    sign_in(page)
    restore(page, 1)
    expect(card(page, "Cannot restore the version")).to_contain_text("too large")
    follow(page, "Consistency levels")
    page.get_by_label("Key", exact=True).fill("paged/a")
    page.get_by_label("Value").fill("1")
    click(page, "Write weak")
    click(page, "Overwrite the key")
    expect(page.locator("tbody tr").first).to_contain_text(re.compile("failed.*history"))


@pytest.mark.extended
def test_diff_is_minimal_and_stays_short_for_large_values(page: Page) -> None:
    def diff(before: str, after: str) -> list[str]:
        script = """async (texts) => {
          const view = (await import('/ui/diff.js')).diffView(...texts.map((text) => new TextEncoder().encode(text)));
          const { h } = await import('/ui/dom.js');
          return [...h('div', {}, view).querySelectorAll('pre > *, p')].map((line) => line.textContent);
        }"""
        return list(page.evaluate(script, [before, after]))

    assert diff("a\nb\nc", "b\nc\r\nd") == ["- a", "  b", "- c", r"+ c\u{d}", "+ d"]
    assert diff('{"a":1}', '{ "a": 1 }') == ["Only the white space of the JSON differs."]
    lines = "".join(f"{number}\n" for number in range(150_000))
    assert diff(lines, "new\n" + lines.replace("\n99999\n", "\n")) == [
        *("+ new", "  0", "  1", "⋯ 99,995 unchanged lines"),
        *("  99997", "  99998", "- 99999", "  100000", "  100001"),
    ]
    rewritten = diff(lines, lines.replace("\n", "x\n"))
    assert (len(rewritten), rewritten[200], rewritten[-1]) == (401, "+ 0x", "Showing only the first changes.")
    long = "x" * 500_000
    assert diff(f"{long}a{long}", f"{long}b{long}") == [
        f"{s}…{long[:100]}{c}{long[:99]}…" for s, c in (("- ", "a"), ("+ ", "b"))
    ]


@pytest.mark.extended
def test_only_administrators_see_requests_and_rejections_by_token(page: Page, cluster: ProxiedCluster) -> None:
    token = create_token(cluster, "noisy", "read:app/", rate="2/s")
    with closing(Client(cluster.http_address("n1"))) as client:
        headers = {"Authorization": f"Bearer {token}"}
        wait_until(lambda: client.call("GET", kv_path("app/binary"), None, headers).status == 429, "a rejection")
    sign_in(page, token)  # The console waits when the limit rejects one of its requests.
    open_key(page, "app/binary")
    expect(page.locator("pre")).to_contain_text("ff 00 01")
    follow(page, "Requests")
    expect(page.get_by_role("heading", name="Now")).to_be_visible()
    expect(page.get_by_role("heading", name="By token")).to_be_hidden()
    sign_out(page)
    sign_in(page)
    follow(page, "Requests")
    cells = page.get_by_role("row").filter(has_text="noisy").locator("td")
    expect(cells).to_have_text(["noisy", "2/s", re.compile(r"^[1-9]"), re.compile(r"^[1-9]")])


def test_replica_comparison_is_paginated_and_omits_deleted_keys(cluster: ProxiedCluster) -> None:
    until_ok(lambda: call_as_root(cluster, "DELETE", kv_path("app/gone", w="all")))

    found = []
    after = ""
    while after is not None:
        result = call_as_root(
            cluster,
            "GET",
            "/v1/replicas?" + urlencode({"prefix": "app/", "limit": 1, "after": after, "timeout": "30s"}),
        ).json()
        found += [(entry["key"], entry["agreement"]) for entry in result["keys"]]
        after = result.get("next")
    assert found == [(ODD_KEY, "same"), ("app/binary", "same"), ("app/large", "same")]


@pytest.mark.extended
def test_overview_shows_a_slow_node_a_contended_lock_and_a_stale_replica(page: Page, cluster: ProxiedCluster) -> None:
    put(cluster, "price", b"old")
    cluster.cut(["n3"], ["n1", "n2"])
    put(cluster, "price", b"new", w="quorum")
    cluster.heal()
    put(cluster, "healed", b"")
    lock_request = {"owner": MARKUP, "ttl": "10m"}
    responses = []

    def is_granted() -> bool:
        responses.append(call_as_root(cluster, "POST", "/v1/locks/nightly", lock_request))
        return responses[-1].status == 201

    wait_until(is_granted, "the lock")
    token = responses[-1].json()["token"]
    cluster.change([("n1", "n2"), ("n2", "n1"), ("n2", "n3"), ("n3", "n2")], delay_s=0.06)
    with closing(HTTPConnection(cluster.http_address("n1"))) as waiter:
        waiter.request("POST", "/v1/locks/nightly", json.dumps({"owner": "worker-8", "wait": "10m"}), AS_ROOT)
        sign_in(page)
        follow(page, "price")
        expect(card(page, "n3 has a value behind").locator("pre")).to_have_text("old")
        expect(card(page, "n1").locator("pre")).to_have_text("new")

        follow(page, "Overview")
        expect(card(page, "Replicas differ for 1 key")).to_contain_text(
            "price is out of date on n3"
        )  # Viewing does not repair.
        page.get_by_role("link", name="price").focus()
        expect(card(page, "Slow member")).to_contain_text("n2 has a slow link")
        expect(card(page, "Clients are waiting for 1 lock")).to_contain_text(f"nightly has been held by {MARKUP}")
        expect(page.get_by_role("link", name="price")).to_be_focused()
        follow(page, "nightly")
        expect(page.locator("tbody td")).to_contain_text(["nightly", MARKUP, "worker-8"])

        call_as_root(cluster, "PUT", "/v1/locks/nightly", {"token": token})
        follow(page, "Overview")
        expect(card(page, "Clients are waiting for 1 lock")).to_contain_text("renews its lease on time")
    cluster.heal()


@pytest.mark.extended
def test_overview_names_a_broken_link(page: Page, cluster: ProxiedCluster) -> None:
    sign_in(page)
    cluster.cut(["n1"], ["n2"])
    expect(page.get_by_text("The link between n1 and n2 is broken; n3 relays its traffic.")).to_be_visible()
    cluster.heal()
    expect(page.get_by_text("is broken")).to_be_hidden()


@pytest.mark.extended
def test_consistency_page_shows_which_levels_work_during_a_partition(page: Page, cluster: ProxiedCluster) -> None:
    sign_in(page)
    follow(page, "Consistency levels")
    cluster.cut(["n1"], ["n2", "n3"])
    wait_until(lambda: call_as_root(cluster, "GET", "/readyz").status == 503, "n1 to lose its quorum")
    for level, outcome in (("strong", "failed"), ("weak", "ok")):
        page.get_by_role("button", name=f"Write {level}").press("Enter")
        expect(page.get_by_role("status")).to_have_text(f"{level} write: {outcome}")
    expect(card(page, "n1 has a value")).to_contain_text("hello")
    expect(card(page, "is unreachable")).to_have_count(2)
    follow(page, "Keys")
    expect(card(page, "This list may be out of date")).to_be_visible()
    follow(page, "Requests")
    expect(card(page, "n2, n3 are unavailable")).to_contain_text("Strong writes fail for all keys.")

    def shows_new_writes() -> bool:  # The page shows only the last ten seconds.
        for level in ("strong", "weak"):
            call_as_root(cluster, "PUT", kv_path("console/try", consistency=level), b"again")
        return {"strong put", "weak put"} <= set(page.locator("td:first-child").all_text_contents())

    wait_until(shows_new_writes, "the page to show both kinds of write", interval_s=0.25)
    expect(card(page, "Errors per 10 s")).to_contain_text(re.compile(r"[1-9]\d* failed request"))
    expect(card(page, "Requests per second").locator("path")).to_have_attribute("d", re.compile(r"^M\d"))
    expect(page.get_by_text("The charts do not include n2, n3")).to_be_visible()
    cluster.heal()
    cluster.cut(["n3"], ["n1", "n2"])
    follow(page, "Overview")
    expect(card(page, "Member down: n3")).to_contain_text("The cluster still serves all keys. No more nodes may fail.")
    expect(page.get_by_text("The charts do not include n3,")).to_be_visible()
    cluster.heal()
    put(cluster, "console/try", b"the same everywhere")


@pytest.mark.extended
@pytest.mark.parametrize("fault", FAULTS)
def test_keys_are_shown_with_an_offline_token_at_a_site_that_is_cut_off(
    browser: Browser, tmp_path: Path, fault: str
) -> None:
    with sites_with_offline_token(tmp_path) as (cluster, token), browser.new_context() as context:
        until_ok(lambda: call_as_root(cluster, "PUT", kv_path("greeting", w="all"), b"hello"))
        page = context.new_page()
        cut_off_n1(cluster, fault)
        page.goto(cluster.url("n1", "/ui"))
        sign_in(page, token)
        follow(page, "Keys")
        expect(card(page, "This list may be out of date")).to_be_visible()
        expect(page.locator("tbody tr")).to_contain_text("hello")
        follow(page, "greeting")
        expect(card(page, "This key may be out of date")).to_be_visible()
        expect(page.locator("pre")).to_have_text("hello")


@pytest.mark.extended
def test_overview_names_a_sick_member_and_the_cause(browser: Browser, tmp_path: Path) -> None:
    with ClusterHarness(tmp_path, disk_faults=True) as nodes, browser.new_context() as context:
        page = context.new_page()
        page.goto(nodes.url("n1", "/ui"))
        nodes.disks["n2"].hang()
        expect(card(page, ": n2")).to_contain_text(re.compile(r"Sick member: n2.*Stepped aside as primary \(hung disk"))
        nodes.disks["n2"].heal()


@pytest.mark.extended
def test_placement_page_follows_a_join_on_a_cluster_without_tokens(browser: Browser, tmp_path: Path) -> None:
    with ClusterHarness(tmp_path, 1, replicas=1) as cluster, browser.new_page() as page:
        joining = cluster.add()
        until_ok(lambda: call_as_root(cluster, "POST", "/v1/cluster/join", {"name": joining}))
        page.goto(cluster.url("n1", "/ui/#placement"))
        expect(page.locator(".strip").first.locator(".first")).to_have_count(64)
        until_ok(lambda: call_as_root(cluster, "POST", "/v1/cluster/commit"))
        expect(card(page, "Last membership change done: join n2")).to_be_visible()
        expect(page.locator(".strip").last.locator(".first")).to_have_count(32)


@pytest.mark.extended
def test_usage_page_draws_folders_opens_them_and_names_a_member_that_is_down(
    page: Page, cluster: ProxiedCluster
) -> None:
    keep_history(cluster, "space/config/", keep_versions=5)
    for key, size in {f"space/{MARKUP}/in/k": 60_000, "space/config/k": 10_000, "space/k": 5_000}.items():
        put(cluster, key, b"x" * size)
    sign_in(page)
    follow(page, "Usage")
    follow(page, "space/")
    rows = page.locator("tbody tr")
    expect(rows.get_by_role("link")).to_have_text([f"{MARKUP}/", "config/", "Keys at this level"])
    expect(rows.nth(1).get_by_role("img")).to_have_accessible_name(
        re.compile(r"Keys: 9\.8 KiB, History: (9\.9|10) KiB")
    )
    widths = rows.get_by_role("img").evaluate_all("bars => bars.map(bar => bar.offsetWidth)")
    assert widths[0] / widths[1] == pytest.approx(3, rel=0.1)
    follow(page, f"{MARKUP}/")
    expect(rows.get_by_role("link")).to_have_text(["in/"])

    cluster.kill("n3")
    try:
        wait_until(lambda: b"n3" in call_as_root(cluster, "GET", "/v1/usage?prefix=space/").body, "n3 to be missed")
        follow(page, "space/")
        expect(card(page, "Tombstones are held back")).to_contain_text("Bring back n3")
    finally:
        cluster.restart("n3")


@pytest.mark.extended
def test_usage_page_adds_up_a_folder_that_spans_two_pages(page: Page, cluster: ProxiedCluster) -> None:
    keys = [f"wide/{number:04}/k" for number in range(1_999)] + [f"wide/last/{number}" for number in range(501)]
    for first in range(0, len(keys), 500):
        puts = [{"op": "put", "key": key, "value": "v"} for key in keys[first : first + 500]]
        assert call_as_root(cluster, "POST", "/v1/batch?w=all", {"operations": puts}).status == 200
    sign_in(page)
    follow(page, "Usage")
    follow(page, "wide/")
    expect(page.get_by_text("the largest 100 of 2,000 folders")).to_be_visible()
    expect(page.locator("tbody tr").first).to_contain_text("last/501")


@pytest.mark.extended
def test_editor_shows_a_full_quota_and_keeps_the_text(page: Page, cluster: ProxiedCluster) -> None:
    put(cluster, "quota/key", b"1")
    until_ok(lambda: call_as_root(cluster, "PUT", "/v1/policies?prefix=quota/", {"bytes_max": 10}))
    sign_in(page)
    open_key(page, "quota/key")
    click(page, "Edit")
    page.get_by_label("Value").fill("1000")
    click(page, "Save")
    expect(page.get_by_role("alert")).to_contain_text("the prefix 'quota/' uses 10 of 10 bytes")
    expect(page.get_by_label("Value")).to_have_value("1000")
