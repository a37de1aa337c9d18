"""`kvstore status` and `replicas` on real nodes, and the exit codes of commands when nodes are down."""

import socket
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.cli_runner import Cli
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.faulty_links import ProxiedCluster
from tests.support.http_client import Client


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ClusterHarness]:
    with ClusterHarness(tmp_path, zones=["east", "west", "west"]) as cluster:
        yield cluster


def test_status_and_replicas_show_which_nodes_are_up_and_down(cluster: ClusterHarness) -> None:
    cli = Cli([cluster.url("n2")])  # the other nodes are discovered through n2
    status = cli("status")
    assert status.code == 0, status.err
    members = {member["name"]: member for member in status.json()["members"]}
    assert {name: (member["zone"], member["ready"]) for name, member in members.items()} == {
        "n1": ("east", "yes"),
        "n2": ("west", "yes"),
        "n3": ("west", "yes"),
    }
    version = cli("put", "where", "here", "-w", "all").json()["version"]
    placement = cli("replicas", "where").json()
    assert {replica["name"]: replica["version"] for replica in placement["replicas"]} == dict.fromkeys(members, version)
    assert [replica["name"] for replica in placement["replicas"] if replica["role"] == "primary"] == [
        placement["primary"]
    ]

    cluster.kill("n3")
    wait_until(lambda: "down" in cli("status", "-o", "table").out.decode(), "n3 to be seen as down")
    status = cli("status")
    assert status.code == 0
    assert {member["name"]: member["ready"] for member in status.json()["members"]}["n3"] == "no answer"
    result = Cli(cluster.endpoints)("status")
    assert result.code == 0
    assert f"{cluster.url('n3')} is unreachable" in result.err
    assert result.json()["unanswered"] == [cluster.url("n3")]
    versions = {replica["name"]: replica["version"] for replica in cli("replicas", "where").json()["replicas"]}
    assert versions == {"n1": version, "n2": version, "n3": "unreachable"}


@pytest.mark.extended
def test_status_shows_members_that_only_their_peers_reach_as_alive(tmp_path: Path) -> None:
    """As through a port-forward, the client reaches one node, and none of the addresses that the members advertise."""
    cluster = ClusterHarness(tmp_path)
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        port = refusing.getsockname()[1]
        for name, host in (("n2", "127.0.0.1"), ("n3", "localhost")):
            cluster.node_flags[name] = ["--http-advertise", f"{host}:{port}"]
        with cluster:
            cli = Cli([cluster.url("n1")])

            def states() -> list[tuple[str, str]]:
                return [(member["state"], member["ready"]) for member in cli("status").json()["members"]]

            healthy = ("alive", "healthy according to peers")
            wait_until(lambda: states() == [("alive", "yes"), healthy, healthy], "n1 to report its peers as healthy")
            status = cli("status")
            assert status.code == 0
            assert "is unreachable" not in status.err
            assert f"n2 is alive according to its peers. This client cannot query it at http://127.0.0.1:{port}" in (
                status.err
            )

            cluster.kill("n3")
            wait_until(lambda: states()[1:] == [healthy, ("down", "no answer")], "n3 to be shown as down")
            assert f"http://localhost:{port} is unreachable" in cli("status").err


class TwoMachines(ClusterHarness):
    def peer_address(self, name: str) -> str:
        return super().peer_address(name).replace("127.0.0.1", "127.0.0.2" if name == "n3" else "127.0.0.1")


def test_status_warns_if_replicas_share_a_machine(tmp_path: Path) -> None:
    with TwoMachines(tmp_path) as cluster:
        status = Cli(cluster.endpoints)("status")
    assert status.code == 0
    assert "Replicas share a machine: 64 of 64 partitions have several replicas on one of 127.0.0.1," in status.err


@pytest.mark.extended
def test_status_and_metrics_name_a_broken_link_until_it_is_repaired(tmp_path: Path) -> None:
    with ProxiedCluster(tmp_path) as cluster, closing(Client(cluster.http_address("n1"))) as n1:
        cli = Cli([cluster.url("n1")])

        def wait_for_links(*expected: tuple[str, str, str]) -> None:
            def links() -> list[tuple[str, str, str]]:
                return [(link["source"], link["target"], link["via"]) for link in cli("status").json()["broken_links"]]

            wait_until(lambda: links() == list(expected), f"the broken links to be {expected}", interval_s=0.25)

        cluster.cut_one_way("n1", "n2")
        wait_for_links(("n1", "n2", "n3"))
        assert "The link from n1 to n2 is broken in that direction only; n3 relays its traffic" in cli("status").err

        cluster.cut(["n1"], ["n2"])
        wait_for_links(("n1", "n2", "n3"), ("n2", "n1", "n3"))
        status = cli("status")
        assert (status.code, status.err.count("The link between n1 and n2 is broken; n3 relays its traffic")) == (0, 1)
        metrics = n1.call("GET", "/metrics").body.decode()
        assert 'kvstore_link_broken{peer="n2",source="n1"} 1' in metrics
        assert 'kvstore_link_broken{peer="n3",source="n1"} 0' in metrics

        cluster.heal()
        wait_for_links()


@pytest.mark.extended
def test_status_does_not_call_a_cut_off_member_down_while_it_responds(tmp_path: Path) -> None:
    with ProxiedCluster(tmp_path) as cluster:
        cli = Cli(cluster.endpoints)
        cluster.cut(["n1"], ["n2", "n3"])
        wait_until(lambda: "n1 responds to this client, but" in cli("status").err, "n1 to be listed as cut off")
        status = cli("status")
        assert status.json()["members"][0]["state"] == "alive"
        assert ("member-down", "n1") in [(each["kind"], each.get("member")) for each in status.json()["problems"]]
        assert "n1 is down" not in status.err
        assert "n1 is unresponsive" not in status.err

        cluster.kill("n1")
        wait_until(lambda: "n1 is down: its heartbeats" in cli("status").err, "n1 to be listed as down")


@pytest.mark.extended
def test_commands_exit_8_when_all_nodes_are_down(cluster: ClusterHarness) -> None:
    for name in cluster.names:
        cluster.kill(name)
    cli = Cli(cluster.endpoints)
    assert [cli(*command).code for command in (("status",), ("replicas", "k"), ("list",), ("put", "k", "v"))] == [8] * 4


@pytest.mark.extended
def test_write_exits_5_without_quorum_and_6_when_the_node_does_not_respond(cluster: ClusterHarness) -> None:
    via_n1 = Cli([cluster.url("n1")])
    assert via_n1("put", "k", "before").code == 0
    cluster.pause("n2")
    cluster.pause("n3")
    wait_until(lambda: via_n1("put", "k", "during", "--timeout", "500ms").code == 5, "n1 to notice the lost quorum")
    assert via_n1("get", "k", "--timeout", "500ms").code in {5, 6}
    assert via_n1("get", "k", "--consistency", "weak").code == 0

    cluster.pause("n1")  # n1 accepts the connection and never responds
    result = via_n1("put", "k", "never", "--timeout", "250ms")
    assert result.code == 6
    assert "may or may not have been applied" in result.err
    assert via_n1("get", "k", "--timeout", "250ms").code == 8
    for name in cluster.names:
        cluster.resume(name)
