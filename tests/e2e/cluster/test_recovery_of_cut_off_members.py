"""A forced recovery gives up no member that still responds to the node or to the command."""

import shutil
from contextlib import closing

import pytest

from kvstore.backends.cluster.nodes import Nodes
from kvstore.backends.credentials import Credentials
from kvstore.cli.commands.cluster.member_search import find_running
from kvstore.cli.common.admin.overview import ClusterOverview
from kvstore.tls.authority import Authority
from tests.support.cli_runner import Cli, run_cluster_commands
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.faulty_links import ProxiedCluster
from tests.support.http_client import JSON, Client
from tests.support.relay import Relay
from tests.support.tiers import extended
from tests.support.tls_cluster import enable_tls

REFUSAL = "a response came from n2, n3,"


def restart_n1(cluster, *flags):
    cluster.kill("n1")
    cluster.node_flags["n1"] = [*cluster.node_flags.get("n1", ()), *flags]
    cluster.spawn("n1")
    wait_until(lambda: "no response yet" not in str(cluster.unready_reason("n1")), "n1 to respond")


def force_recovery(cluster):
    with closing(Client(cluster.http_address("n1"), cluster.tls)) as client:
        return client.call("POST", "/v1/cluster/recover", b'{"accept_data_loss": true}', JSON)


@pytest.mark.parametrize("asks_for_certificate", [False, extended(True)])
def test_restarted_node_finds_the_members_at_their_https_ports(tmp_path, asks_for_certificate):
    """n1 trusts another CA on its peer port, so no peer handshake gets as far as a name."""
    authority, other = Authority(tmp_path / "ca"), Authority(tmp_path / "other")
    flags = ["--tls-client-ca", str(authority.cert)] if asks_for_certificate else []
    with enable_tls(ClusterHarness(tmp_path, flags=flags), authority) as cluster:
        own = other.node("n1")
        restart_n1(cluster, f"--peer-tls-ca={other.cert}", f"--peer-tls-cert={own.cert}", f"--peer-tls-key={own.key}")
        refusal = force_recovery(cluster)
        assert (refusal.status, REFUSAL in refusal.json()["detail"]) == (409, True)


@pytest.mark.extended
def test_node_finds_members_with_another_secret_at_their_peer_ports(tmp_path):
    cluster = ClusterHarness(tmp_path)
    cluster.node_flags = {name: ["--http-advertise", cluster.http_address("n1")] for name in ("n2", "n3")}
    with cluster:
        (tmp_path / "secret").write_text("a secret that only n1 knows")
        restart_n1(cluster, f"--cluster-secret-file={tmp_path}/secret")
        assert REFUSAL in force_recovery(cluster).json()["detail"]

        cluster.kill("n2", "n3")  # n1 itself responds at the address that they have advertised.
        assert run_cluster_commands(Cli([cluster.url("n1")]), "recover --accept-data-loss")["forgotten"] == ["n2", "n3"]


@pytest.mark.extended
def test_new_data_directories_cannot_force_a_cluster_of_their_own(tmp_path):
    with ClusterHarness(tmp_path) as cluster:
        cluster.kill(*cluster.names)
        shutil.rmtree(cluster.data("n1"))
        restart_n1(cluster)
        assert "Nothing to recover" in force_recovery(cluster).json()["detail"]


@pytest.mark.extended
def test_command_finds_slow_members_that_the_node_cannot_reach(tmp_path):
    """Only the command's endpoints lead to n2 and n3, and they respond two seconds after n1."""
    cluster = ProxiedCluster(tmp_path)
    cluster.node_flags = {name: ["--http-advertise", cluster.http_address("n1")] for name in ("n2", "n3")}
    with cluster, Relay(cluster.url("n2"), 2.0) as n2, Relay(cluster.url("n3"), 2.0) as n3:
        cluster.cut(["n1"], ["n2", "n3"])
        restart_n1(cluster)
        result = Cli([cluster.url("n1"), n2.address, n3.address])("cluster", "recover", "--accept-data-loss")
        assert result.code == 4
        assert f"a response came from {', '.join(sorted([n2.address, n3.address]))}," in result.err


@pytest.mark.extended
async def test_command_behind_a_path_finds_members_at_their_advertised_addresses_without_its_token(tmp_path):
    cluster = ProxiedCluster(tmp_path)
    with Relay(cluster.url("n2"), 1.0) as n2:
        cluster.node_flags["n2"] = ["--http-advertise", n2.address.removeprefix("http://")]
        with cluster, closing(Client(cluster.http_address("n1"))) as client:
            cluster.kill("n3")
            cluster.cut(["n1"], ["n2"])
            restart_n1(cluster)
            overview = ClusterOverview.from_json(client.call("GET", "/v1/cluster").json())
            async with Nodes(cluster.url("n1", "/kvstore"), Credentials(token="made-up-token")) as nodes:
                assert await find_running(nodes, [overview], ["n2", "n3"]) == ["n2"]
        assert b"made-up-token" not in n2.from_clients


@pytest.mark.extended
async def test_command_tries_the_peer_host_of_a_member_whose_address_the_node_has_forgotten(tmp_path):
    """As in production, n2 has the HTTP port of n1 on another host. The overview is that of a node on a new disk."""
    with ClusterHarness(tmp_path) as cluster, closing(Client(cluster.http_address("n1"))) as client:
        body = client.call("GET", "/v1/cluster").json()
        for member in body["members"][1:]:
            member.update(http=None, last_http=None, incarnation=None)
        body["members"][1]["peer"] = "127.0.0.2:7101"
        cluster.kill("n3")
        with Relay(cluster.url("n2"), at=("127.0.0.2", int(cluster.http_address("n1").rpartition(":")[2]))):
            async with Nodes(cluster.url("n1"), Credentials()) as nodes:
                assert await find_running(nodes, [ClusterOverview.from_json(body)], ["n2", "n3"]) == ["n2"]
