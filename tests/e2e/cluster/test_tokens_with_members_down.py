"""Tokens work while any two of five members are down, and a revocation still takes effect within five seconds."""

import json
import shutil
import time
from collections.abc import Iterator
from itertools import combinations

import pytest

from kvstore.cluster.tokens.lease import LEASE_S
from tests.e2e.cluster.test_forced_recovery import TOKEN, cluster_with_tokens, is_listening
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.tokens import call_with_token

pytestmark = pytest.mark.extended


@pytest.fixture
def cluster(tmp_path) -> Iterator[ClusterHarness]:
    with cluster_with_tokens(tmp_path, 5) as cluster:
        yield cluster


def create(cluster: ClusterHarness, node: str, name: str) -> str:
    response = call_with_token(cluster, node, TOKEN, "POST", "/v1/tokens", name=name, allow=["read"])
    assert response.status == 201, response.body
    return json.loads(response.body)["token"]


def statuses(cluster: ClusterHarness, nodes: list[str], secret: str) -> set[int]:
    return {call_with_token(cluster, node, secret, "GET", "/v1/whoami").status for node in nodes}


def assert_status_lasts(cluster: ClusterHarness, nodes: list[str], secret: str, status: int) -> None:
    """Check the token until every lease that was granted before the call has expired."""
    until_s = time.monotonic() + LEASE_S + 0.5
    while time.monotonic() < until_s:
        assert statuses(cluster, nodes, secret) == {status}
        time.sleep(0.2)


def test_tokens_survive_each_pair_of_stopped_members(cluster: ClusterHarness) -> None:
    secret = create(cluster, "n1", "shop")
    pairs_of_replicas = []
    for number, stopped in enumerate(combinations(cluster.names, 2)):
        running = cluster.others(*stopped)
        leaked = create(cluster, stopped[0], f"leaked{number}")
        assert statuses(cluster, running, leaked) == {200}
        assert call_with_token(cluster, stopped[0], TOKEN, "DELETE", f"/v1/tokens/leaked{number}").status == 200
        cluster.kill(*stopped)
        assert_status_lasts(cluster, running, secret, 200)
        assert statuses(cluster, running, leaked) == {401}
        response = call_with_token(cluster, running[0], TOKEN, "POST", "/v1/tokens", name=f"late{number}")
        if response.status != 201:
            assert response.status == 503
            assert b"Nothing was changed" in response.body
            pairs_of_replicas.append(stopped)
        for node in stopped:
            cluster.spawn(node)
        cluster.wait_ready()
    assert len(pairs_of_replicas) == 3

    (replaced, down), running = pairs_of_replicas[0], cluster.others(*pairs_of_replicas[0])
    cluster.kill(replaced, down, running[0])
    shutil.rmtree(cluster.data(replaced))
    for node in replaced, running[0]:
        cluster.spawn(node)
        wait_until(lambda node=node: is_listening(cluster, node), f"{node} to respond")
    wait_until(lambda: statuses(cluster, [replaced, *running], secret) == {200}, "the token to work")
    assert_status_lasts(cluster, [replaced, *running], secret, 200)


def kill_two_replicas_of_the_table(cluster: ClusterHarness) -> list[str]:
    """Kill the first pair of members without which the tokens cannot be listed, and return the other members."""
    for pair in combinations(cluster.names, 2):
        running = cluster.others(*pair)
        cluster.kill(*pair)
        if call_with_token(cluster, running[0], TOKEN, "GET", "/v1/tokens").status != 200:
            return running
        for node in pair:
            cluster.spawn(node)
        cluster.wait_ready()
    raise AssertionError("every pair left the table a majority")


def test_tokens_work_throughout_a_join_and_expire_in_a_forced_recovery(tmp_path) -> None:
    with cluster_with_tokens(tmp_path, 3) as cluster:
        cli = Cli([cluster.url("n1")], {"KVSTORE_TOKEN": TOKEN})
        secrets = [create(cluster, "n1", "first")]
        assert cli("cluster", "join", "--wait", "60s", cluster.add(), cluster.add()).code == 0
        with cli.started("cluster", "commit") as command:
            while command.poll() is None:
                secrets.append(create(cluster, "n2", f"during{len(secrets)}"))
                assert statuses(cluster, ["n1", "n2", "n3"], secrets[-1]) == {200}
        assert command.returncode == 0
        cluster.wait_ready()

        running = kill_two_replicas_of_the_table(cluster)
        assert_status_lasts(cluster, running, secrets[-1], 200)

        cli = Cli([cluster.url(running[0])], {"KVSTORE_TOKEN": TOKEN})
        assert cli("cluster", "recover", "--accept-data-loss").code == 0
        wait_until(lambda: statuses(cluster, running, secrets[0]) == {401}, "the token to expire")
        assert cli("token", "extend", "first", "--expires", "90d").code == 0
        wait_until(lambda: statuses(cluster, running, secrets[0]) == {200}, "the token to work")
