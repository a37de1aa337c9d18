"""A cluster with access tokens and one member down, whose console a browser reaches through a relay."""

from collections.abc import Iterator

import pytest
from playwright.sync_api import Browser, Page

from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.console import call_as_root, cluster_with_tokens, create_token, launch_browser, open_console
from tests.support.relay import Relay
from tests.support.tiers import extended
from tests.support.tokens import ROOT_TOKEN


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterHarness]:
    with cluster_with_tokens(tmp_path_factory.mktemp("console")) as nodes:

        def state_of_n3() -> str:
            members = call_as_root(nodes, "GET", "/v1/cluster").json()["members"]
            return next(member["state"] for member in members if member["name"] == "n3")

        wait_until(lambda: state_of_n3() == "alive", "n1 to see n3")
        nodes.kill("n3")
        wait_until(lambda: state_of_n3() == "down", "n1 to miss n3")
        yield nodes


@pytest.fixture(scope="package")
def browser() -> Iterator[Browser]:
    with launch_browser() as launched:
        yield launched


@pytest.fixture
def relay(cluster: ClusterHarness) -> Iterator[Relay]:
    with Relay(cluster.url("n1")) as started:
        yield started


@pytest.fixture
def page(browser: Browser, relay: Relay) -> Iterator[Page]:
    with open_console(browser, relay.address) as opened:
        yield opened


@pytest.fixture(scope="module")
def team_token(cluster: ClusterHarness) -> str:
    return create_token(cluster, "team-admin", "admin:team/", "read:team/", "write:team/", "lock:team/")


@pytest.fixture(params=["prefix-admin", extended("root")])
def admin_token(request: pytest.FixtureRequest, team_token: str) -> str:
    return ROOT_TOKEN if request.param == "root" else team_token
