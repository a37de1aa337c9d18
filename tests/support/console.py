"""Drives the web console in Chromium, with the keyboard and at the width of a phone."""

import json
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

from playwright.sync_api import Browser, Locator, Page, expect, sync_playwright

from tests.support.cluster_harness import ClusterHarness
from tests.support.headless_browser import FLAGS, require_chromium
from tests.support.http_client import Client, HttpResponse
from tests.support.tokens import ROOT_TOKEN

expect.set_options(timeout=40_000)

AS_ROOT = {"Authorization": f"Bearer {ROOT_TOKEN}", "Content-Type": "application/json"}
MARKUP = '<img src=x onerror="alert(1)">'


def cluster_with_tokens(directory: Path, replicas: int = 3) -> ClusterHarness:
    (directory / "root").write_text(ROOT_TOKEN)
    return ClusterHarness(directory, replicas=replicas, flags=["--root-token-file", str(directory / "root")])


def call_as_root(cluster: ClusterHarness, method: str, path: str, body: Any = None) -> HttpResponse:
    with closing(Client(cluster.http_address("n1"))) as client:
        return client.call(method, path, json.dumps(body).encode() if isinstance(body, dict) else body, AS_ROOT)


def create_token(cluster: ClusterHarness, name: str, *allow: str, **fields: str) -> str:
    return str(call_as_root(cluster, "POST", "/v1/tokens", {"name": name, "allow": allow, **fields}).json()["token"])


@contextmanager
def launch_browser() -> Iterator[Browser]:
    chromium = require_chromium()
    with sync_playwright() as playwright:
        yield playwright.chromium.launch(executable_path=chromium, args=FLAGS)


@contextmanager
def open_console(browser: Browser, url: str) -> Iterator[Page]:
    """Open the console of the node at `url`. Fail on script errors, CSP violations and requests to other hosts."""
    errors: list[object] = []
    with browser.new_context(viewport={"width": 360, "height": 740}, base_url=url) as context:
        page = context.new_page()
        page.on("pageerror", lambda error: errors.append(error.message))
        page.on(
            "console",
            lambda message: "Failed to load" in message.text or message.type != "error" or errors.append(message),
        )
        page.on("request", lambda request: request.url.startswith(f"{url}/") or errors.append(request.url))
        page.goto("/ui")
        yield page
    assert errors == []


def sign_in(page: Page, token: str = ROOT_TOKEN) -> None:
    expect(page.get_by_label("Token", exact=True)).to_be_focused()
    page.keyboard.insert_text(token)
    page.keyboard.press("Enter")


def sign_out(page: Page) -> None:
    click(page, "Sign out")
    expect(page.get_by_role("heading", name="Sign in")).to_be_visible()


def card(page: Page, title: str) -> Locator:
    return page.locator("section").filter(has=page.get_by_role("heading", name=title))


def assert_fits_window(page: Page) -> None:
    assert page.evaluate("[...document.querySelectorAll('html, dialog')].every(e => e.scrollWidth <= e.clientWidth)")


def follow(page: Page, name: str) -> None:
    """Assert that the current page fits the window, and then follow a link."""
    expect(page.get_by_label("Token", exact=True)).to_be_hidden()  # The end of a sign-in moves the focus.
    assert_fits_window(page)
    page.get_by_role("link", name=name, exact=True).press("Enter")


def click(within: Page | Locator, name: str) -> None:
    within.get_by_role("button", name=name, exact=True).press("Enter")
