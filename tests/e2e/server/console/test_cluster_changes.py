"""Tests of what the console says while nodes join and leave."""

import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Browser, expect

from tests.support.cluster_harness import ClusterHarness, clean_environment, kvstore_command, wait_until
from tests.support.console import call_as_root, card, cluster_with_tokens, create_token, follow, open_console, sign_in
from tests.support.http_client import until_ok
from tests.support.tokens import ROOT_TOKEN

pytestmark = pytest.mark.extended


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[ClusterHarness]:
    with cluster_with_tokens(tmp_path) as started:
        yield started


def run(nodes: ClusterHarness, command: str) -> None:
    environment = clean_environment(KVSTORE_ENDPOINTS=nodes.url("n1"), KVSTORE_TOKEN=ROOT_TOKEN)
    subprocess.run(kvstore_command(*command.split()[1:]), env=environment, check=True, timeout=100)


@pytest.mark.alone  # The writes of other tests can slow a node's commits enough for a warning about its disk.
def test_commands_of_the_card_admit_a_new_node_without_a_warning(browser: Browser, nodes: ClusterHarness) -> None:
    nodes.add()
    with open_console(browser, nodes.url("n1")) as page:
        sign_in(page)
        commands = card(page, "New node").locator("code")
        join, plan, commit = "kvstore cluster join n4", "kvstore cluster plan", "kvstore cluster commit"
        expect(commands).to_have_text([join, plan, commit])
        run(nodes, join)
        expect(commands).to_have_text([plan, commit])
        until_ok(lambda: call_as_root(nodes, "POST", "/v1/cluster/commit"))
        warnings = set()

        def has_joined() -> bool:
            status = call_as_root(nodes, "GET", "/v1/cluster?problems=true").json()
            warnings.update(each["cause"] for each in status["problems"] if each["severity"] != "info")
            return call_as_root(nodes, "GET", "/v1/cluster/progress").json()["state"] == "done"

        wait_until(has_joined, "n4 to join")
        expect(card(page, "All nodes are healthy")).to_contain_text("4 members up")
        assert warnings == set()


def test_removed_node_says_so_and_calls_no_member_down(browser: Browser, nodes: ClusterHarness) -> None:
    token = create_token(nodes, "reader", "read")
    until_ok(lambda: call_as_root(nodes, "POST", "/v1/cluster/replicas", {"replicas": 2}))
    until_ok(lambda: call_as_root(nodes, "POST", "/v1/cluster/leave", {"name": "n3"}))
    with open_console(browser, nodes.url("n3")) as page:
        sign_in(page)
        until_ok(lambda: call_as_root(nodes, "POST", "/v1/cluster/commit"))
        expect(card(page, "This node was removed")).to_contain_text("n3 serves no keys")
        expect(page.locator(".problem")).to_have_count(1)
        expect(card(page, "All nodes are healthy")).to_have_count(0)
        for name in ("Placement", "Requests", "Consistency levels", "Overview"):
            follow(page, name)
            expect(page.get_by_role("main")).to_contain_text("This node was removed")
            expect(page.get_by_role("main")).not_to_contain_text("loading…")
            expect(page.get_by_role("main")).not_to_contain_text(re.compile(r"\bdown\b"))
    with open_console(browser, nodes.url("n3")) as page:
        sign_in(page, token)
        expect(page.get_by_role("main")).to_contain_text("This node was removed")


def test_members_show_a_staged_leave_and_say_that_the_removed_node_can_be_stopped(
    browser: Browser, nodes: ClusterHarness
) -> None:
    until_ok(lambda: call_as_root(nodes, "POST", "/v1/cluster/replicas", {"replicas": 2}))
    until_ok(lambda: call_as_root(nodes, "POST", "/v1/cluster/leave", {"name": "n3"}))
    with open_console(browser, nodes.url("n1")) as page:
        sign_in(page)
        expect(card(page, "Staged membership change")).to_contain_text("leave n3")
        until_ok(lambda: call_as_root(nodes, "POST", "/v1/cluster/commit"))
        expect(card(page, "Removed, and can be stopped")).to_contain_text("n3")
        expect(card(page, "New node")).to_have_count(0)
        expect(card(page, "Staged membership change")).to_have_count(0)


def test_polling_of_the_console_does_not_count_as_failed_requests(browser: Browser, nodes: ClusterHarness) -> None:
    with open_console(browser, nodes.url("n1")) as page:
        sign_in(page)
        expect(card(page, "All nodes are healthy")).to_be_visible()
        nodes.kill("n2", "n3")
        expect(page.get_by_text("Locks: unavailable")).to_be_visible()
        metrics = call_as_root(nodes, "GET", "/metrics").body.decode()
        assert re.search(r'kvstore_requests_total{.*status="50[34]"', metrics)
        assert re.findall(r'kvstore_operations_total{.*status="50.*', metrics) == []
