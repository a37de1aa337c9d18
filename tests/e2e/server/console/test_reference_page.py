"""The examples of the API page work as they are shown, and its failures are explained."""

import subprocess

import pytest
from playwright.sync_api import Page, expect

from tests.support.cluster_harness import clean_environment
from tests.support.console import card, click, sign_in
from tests.support.relay import CUT, Relay, http_error
from tests.support.tokens import ROOT_TOKEN

pytestmark = pytest.mark.extended


def test_pasted_example_sends_the_token(page: Page) -> None:
    page.goto("/ui#api")
    sign_in(page)
    command = page.locator("pre", has_text="/v1/count").evaluate("example => example.childNodes[1].data")
    environment = clean_environment(KVSTORE_TOKEN=ROOT_TOKEN)
    output = subprocess.run(["sh", "-c", command], env=environment, capture_output=True, check=True, timeout=30).stdout
    assert output.startswith(b'{"count":'), output


@pytest.mark.parametrize(
    ("response", "text"), [(CUT, "Connection failed"), (http_error(502), "no response from a node")]
)
def test_failure_has_a_sentence_and_a_next_step(page: Page, relay: Relay, response: bytes, text: str) -> None:
    sign_in(page)
    expect(page.get_by_role("heading", name="Overview")).to_be_visible()
    relay.fail_all(response)
    page.goto("/ui#api")
    expect(card(page, "Cannot load the reference")).to_contain_text(text)
    relay.heal()
    click(page, "Try again")
    expect(page.locator(".reference")).to_be_visible()
