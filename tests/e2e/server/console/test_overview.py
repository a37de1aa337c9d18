"""The overview shows the problems that `kvstore status` lists for the same token."""

import re
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from functools import partial

import pytest
from playwright.sync_api import Page, expect

import kvstore
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.console import (
    MARKUP,
    assert_fits_window,
    call_as_root,
    card,
    cluster_with_tokens,
    create_token,
    sign_in,
)
from tests.support.tokens import ROOT_TOKEN

PREFIX = f"team/{MARKUP}{'long' * 20}/"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterHarness]:
    """A new quota needs all members, so n3 stops only after that."""
    with cluster_with_tokens(tmp_path_factory.mktemp("overview")) as nodes:
        with kvstore.connect(nodes.endpoints, token=ROOT_TOKEN) as db:
            for prefix in (PREFIX, "payroll/"):
                db.set_policy(prefix, keys_max=1)
            db.put("payroll/a", "v")
        old = create_token(nodes, "team-app", "read:team/")
        call_as_root(nodes, "POST", "/v1/tokens/team-app", {"grace": "1h"})
        call_as_root(nodes, "PUT", "/v1/promotion")
        nodes.kill("n3")
        whoami = partial(Cli([nodes.url("n2")]), "token", "whoami", KVSTORE_TOKEN=old)
        wait_until(lambda: whoami().json()["old_secret"], "n2 to learn of the rotation")
        yield nodes


@pytest.mark.extended
def test_overview_shows_the_problems_of_status_until_they_are_mended(
    page: Page, cluster: ClusterHarness, admin_token: str
) -> None:
    cli = Cli([cluster.url("n2")], {"KVSTORE_TOKEN": admin_token})
    assert cli("put", f"{PREFIX}a", "v").code == 0
    sign_in(page, admin_token)
    expect(card(page, "Quota full").filter(has_text=PREFIX)).to_be_visible()
    expect(card(page, "Old secret in use")).to_contain_text("kvstore token extend team-app")
    expect(card(page, "Old secret in use")).to_contain_text(re.compile(r"ends by [\d-]+ [\d:]+ UTC\."))
    problems = cli("status").json()["problems"]
    for kind in ("quota-full", "member-down", "promoted"):
        problem = next(each for each in problems if each["kind"] == kind)
        shown = card(page, problem["title"]).filter(has_text=problem["cause"].partition(": ")[2])
        expect(shown).to_contain_text(problem["action"].replace("`", ""))
        assert shown.inner_text().count(problem["title"]) == 1
    assert ("payroll" in page.locator("main").inner_text()) == (admin_token == ROOT_TOKEN)
    assert_fits_window(page)

    (link := page.get_by_role("link", name="Show the token")).focus()
    assert cli("delete", f"{PREFIX}a").code == 0
    expect(card(page, "Quota full").filter(has_text=PREFIX)).to_have_count(0)
    expect(link).to_be_focused()


@pytest.mark.extended
def test_stopped_node_takes_one_card_whose_start_survives_a_reload(page: Page) -> None:
    sign_in(page)
    down = card(page, "Member down: n3")
    expect(down).to_contain_text(re.compile("Since .*The cluster still serves all keys.*docs/guides/"))
    expect(page.get_by_text("loading…")).to_have_count(0)
    expect(page.locator("section", has_text="n3")).to_have_count(1)
    expect(card(page, "Replicas not fully compared")).to_be_visible()
    start = down.locator("time").first.get_attribute("datetime") or ""
    page.reload()
    expect(down.locator("time").first).to_have_attribute("datetime", start)

    ticks = card(page, "Latency").locator(".axis time")
    expect(ticks).to_have_text([re.compile(r"^\d\d:\d[05]$")] * 3)
    recent = [f"{datetime.now(UTC) - timedelta(minutes=minutes):%H:%M}" for minutes in range(7)]
    assert ticks.last.inner_text() in recent
