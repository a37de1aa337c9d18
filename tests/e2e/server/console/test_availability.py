"""The console shows the node's judgement of whether all keys are served."""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Page, expect

from tests.support.cluster_harness import ClusterHarness
from tests.support.console import call_as_root, card, follow, sign_in
from tests.support.tokens import ROOT_TOKEN


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ClusterHarness]:
    (tmp_path / "root").write_text(ROOT_TOKEN)
    with ClusterHarness(tmp_path, 5, flags=["--root-token-file", str(tmp_path / "root")]) as nodes:
        yield nodes


@pytest.mark.extended
def test_keys_without_a_majority_take_one_card_although_the_node_is_ready(page: Page, cluster: ClusterHarness) -> None:
    sign_in(page)
    expect(page.get_by_text("The cluster serves all keys. 1 node may fail")).to_be_visible()
    sets = [set(each["replicas"]) for each in call_as_root(cluster, "GET", "/v1/cluster/homes").json()["partitions"]]
    pair = sorted(sets[0] - {"n1"})[:2]
    cluster.kill(*pair)
    outage = card(page, "Keys without a majority")
    expect(outage).to_contain_text(f"{sum(names >= set(pair) for names in sets)} of 64 partitions")
    expect(outage).to_contain_text(re.compile(f"Strong writes fail for about .*Member down: {pair[0]}"))
    follow(page, "Requests")
    expect(card(page, f"{', '.join(pair)} are unavailable")).to_contain_text("Strong writes fail for about")
