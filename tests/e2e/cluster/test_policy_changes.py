"""Tests policy changes on real nodes, of which one is paused."""

from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

import pytest

from tests.support.cli_runner import Cli
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.http_client import Client, until_ok


def wait_until_down(cluster: ClusterHarness, name: str) -> None:
    def is_down(observer: str) -> bool:
        with closing(Client(cluster.http_address(observer))) as client:
            members = client.call("GET", "/v1/cluster").json()["members"]
        return any(member["name"] == name and member["state"] in ("down", "suspect") for member in members)

    wait_until(lambda: all(map(is_down, cluster.others(name))), f"{name} to be down")


@pytest.mark.extended
@pytest.mark.parametrize("nodes", [3, pytest.param(5, marks=pytest.mark.extended)])
def test_write_that_waits_at_a_paused_member_follows_the_change_that_it_missed(tmp_path: Path, nodes: int) -> None:
    with ClusterHarness(tmp_path, nodes) as cluster, closing(Client(cluster.http_address("n3"))) as client:
        until_ok(lambda: client.put("pages/home", b"large"))
        cluster.pause("n3")
        wait_until_down(cluster, "n3")
        changed = Cli([cluster.url("n1")])("policy", "set", "pages/", "--value-bytes-max=1")
        assert (changed.code, "Weak writes may follow the earlier policy on n3" in changed.err) == (0, True)
        host, port = cluster.http_address("n3").rsplit(":", 1)
        with closing(HTTPConnection(host, int(port), timeout=30)) as connection:
            connection.request("PUT", "/v1/kv/pages/home", b"larger")
            cluster.resume("n3")
            assert connection.getresponse().status in (413, 503)
        wait_until(lambda: client.put("pages/home", b"larger").status == 413, "n3 to refuse the value")
        assert until_ok(lambda: client.get("pages/home")).body == b"large"
