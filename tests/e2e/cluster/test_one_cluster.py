"""Tests that new data directories found no second cluster, and that two clusters report each other and stay apart."""

import shutil
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest

from kvstore.tls.authority import Authority
from tests.e2e.cluster.mixed_cluster import PREVIOUS_RELEASE, MixedCluster, unpack_release
from tests.support.cli_runner import Cli, run_cluster_commands
from tests.support.cluster_harness import wait_until
from tests.support.http_client import JSON, Client, HttpResponse, until_ok
from tests.support.relay import Relay
from tests.support.tiers import extended
from tests.support.tls_cluster import enable_tls
from tests.support.tokens import ROOT_TOKEN

JOIN_ADVICE = "restart it with `--join "
SECRET = "a secret that all members know"


class Nodes(MixedCluster):
    """Nodes that the test starts one by one, each with the member list that it chooses."""

    def __init__(self, directory: Path, count: int = 3, old: tuple[str, ...] = ()) -> None:
        (directory / "secret").write_text(SECRET)
        source = unpack_release(PREVIOUS_RELEASE, directory) if old else directory
        super().__init__(directory, source, "kvstore", ["--cluster-secret-file", str(directory / "secret")])
        self.names = [f"n{number}" for number in range(1, count + 1)]
        self.old = set(old)
        self._bootstrap: dict[str, list[str]] = {}

    def launch(self, *names: str, listed: int = 0, join: str = "") -> None:
        """Start nodes that list the first `listed` nodes, or all, or that join through the node `join`."""
        members = ",".join(map(self._member, self.names[: listed or None]))
        for name in names:
            self._bootstrap[name] = ["--join", self.peer_address(join)] if join else ["--members", members]
            self.spawn(name)

    def _arguments(self, name: str) -> list[str]:
        own = ["--name", name, "--data", str(self.data(name)), "--http", self.http_address(name)]
        flags = [*self.flags, *self.node_flags.get(name, ())]
        return [*own, "--peer", self.peer_address(name), *self._bootstrap[name], *flags]

    def found(self, *names: str, listed: int = 0, value: bytes | None = b"old") -> None:
        """Start nodes, wait until they are ready, and store a value on all of them."""
        self.launch(*names, listed=listed)
        self.wait_ready(*names)
        if value is not None:
            with closing(Client(self.http_address(names[0]))) as client:
                until_ok(lambda: client.put("key", value, w=min(len(names), 3)))

    def found_second_cluster(self, value: bytes | None) -> None:
        """Found a cluster while n1 runs without its volume, and then stop n1 and give it the volume back."""
        volume = self.data("n1").rename(self.directory / "volume")
        self.found("n1", "n2", "n3", value=value)
        self.lose("n1")
        volume.rename(self.data("n1"))

    def lose(self, *names: str) -> None:
        self.kill(*names)
        for name in names:
            shutil.rmtree(self.data(name))

    def wait_unready(self, words: str, *names: str) -> None:
        for name in names:
            wait_until(lambda name=name: words in (self.unready_reason(name) or ""), f"{name} to say {words!r}")

    def get(self, name: str, **query: str) -> HttpResponse:
        with closing(Client(self.http_address(name))) as client:
            return client.get("key", timeout="1s", **query)

    def cli(self, *names: str) -> Cli:
        return Cli([self.url(name) for name in names])

    def problems(self, name: str, kind: str) -> list[dict[str, Any]]:
        with closing(Client(self.http_address(name))) as client:
            problems = client.call("GET", "/v1/cluster?problems=true").json()["problems"]
        return [problem for problem in problems if problem["kind"] == kind]

    def wait_for_two_clusters(self, *names: str) -> None:
        for name in names:
            wait_until(lambda name=name: "no response" not in str(self.unready_reason(name)), f"{name} to respond")
            wait_until(lambda name=name: self.problems(name, "two-clusters"), f"{name} to report two clusters")

    def grow_by_joining(self) -> None:
        """Grow from n1 to three members. A single node refuses that until it has --join."""
        self.found("n1", listed=1)
        self.launch("n2", "n3", join="n1")
        refusal = self.cli("n1")("cluster", "join", "n2", "n3", "--wait", "60s")
        assert f"Add `--join {self.peer_address('n2')}`" in refusal.err
        self.terminate("n1")
        self.launch("n1", join="n2")
        self.wait_ready("n1")
        run_cluster_commands(self.cli("n1"), "join n2", "join n3", "commit")
        self.wait_ready()


@contextmanager
def running(directory: Path, count: int = 3, old: tuple[str, ...] = ()) -> Iterator[Nodes]:
    nodes = Nodes(directory, count, old)
    try:
        yield nodes
    except BaseException:
        print(nodes.logs())
        raise
    finally:
        nodes.close()


# -- the first start -----------------------------------------------------------------------------------------


def test_new_nodes_say_for_whom_they_wait_and_accept_a_corrected_member_list(tmp_path: Path) -> None:
    with running(tmp_path, 4) as nodes:
        nodes.launch("n1", "n2")
        nodes.wait_unready(f"Waiting for: n3 (no valid answer from {nodes.peer_address('n3')}: ", "n1", "n2")
        assert nodes.get("n1").status == 503
        with closing(Client(nodes.http_address("n1"))) as client:
            refusal = client.put("key", b"early", consistency="eventual")
        assert (refusal.status, refusal.json().get("outcome")) == (503, "not-applied")
        advice = nodes.cli("n1")("status").err
        assert "Waiting for: n3 (no valid answer" in advice
        assert "Start every member that --members lists" in advice
        nodes.launch("n3", listed=3)
        nodes.wait_unready("n3 (it has other settings", "n1", "n2")
        wait_until(lambda: "n3 (it has other settings" in nodes.log("n1"), "n1 to log why it waits")

        nodes.kill("n1", "n2")
        nodes.found("n1", "n2", listed=3)
        nodes.wait_ready("n3")


@pytest.mark.extended
def test_new_nodes_wait_for_a_member_with_another_secret(tmp_path: Path) -> None:
    with running(tmp_path) as nodes:
        nodes.found("n1", "n2", "n3")
        nodes.lose("n2", "n3")
        (tmp_path / "other").write_text("a secret that n1 does not know")
        nodes.flags = ["--cluster-secret-file", str(tmp_path / "other")]
        nodes.launch("n2", "n3")
        nodes.wait_unready(f"n1 (no valid answer from {nodes.peer_address('n1')}: Authentication failed", "n2", "n3")
        assert [nodes.get(name).status for name in ("n2", "n3")] == [503, 503]


# -- an edited member list -----------------------------------------------------------------------------------


@pytest.mark.extended
@pytest.mark.parametrize(
    ("before", "after", "old"),
    [(1, 3, ()), extended(1, 2, ()), extended(2, 3, ()), extended(3, 7, ()), extended(1, 3, ("n1",))],
)
def test_new_nodes_in_a_longer_member_list_wait_and_can_join(
    tmp_path: Path, before: int, after: int, old: tuple[str, ...]
) -> None:
    with running(tmp_path, after, old) as nodes:
        added = nodes.names[before:]
        nodes.found(*nodes.names[:before], listed=before)
        nodes.launch(*added)
        nodes.wait_unready(JOIN_ADVICE, *added)
        assert {nodes.get(name).status for name in added} == {503}

        for name in added:  # A kill could come before the node has stored what it has learned.
            nodes.terminate(name)
        nodes.launch(*added, join="n1")
        if before == 1:
            nodes.terminate("n1")
            nodes.launch("n1", join="n2")
            nodes.wait_ready("n1")
        run_cluster_commands(nodes.cli("n1"), *(f"join {name}" for name in added), "commit")
        nodes.wait_ready()
        assert until_ok(lambda: nodes.get(added[-1])).body == b"old"


@pytest.mark.extended
def test_new_nodes_keep_waiting_after_a_restart_until_their_informant_has_no_cluster(tmp_path: Path) -> None:
    with running(tmp_path) as nodes:
        nodes.found("n1", listed=1)
        nodes.launch("n2", "n3")
        nodes.wait_unready(JOIN_ADVICE, "n2", "n3")
        nodes.lose("n1")
        for name in ("n2", "n3"):
            nodes.terminate(name)
            nodes.launch(name)
        nodes.wait_unready(JOIN_ADVICE, "n2", "n3")

        nodes.launch("n1")
        nodes.wait_ready()
        assert nodes.get("n2").status == 404


@pytest.mark.extended
def test_cluster_without_data_gives_way_to_a_listed_member_that_returns(tmp_path: Path) -> None:
    with running(tmp_path) as nodes:
        nodes.found("n1", listed=1)
        nodes.kill("n1")
        nodes.found_second_cluster(None)
        assert nodes.get("n2").status == 404
        nodes.launch("n1", listed=1)
        nodes.wait_unready(JOIN_ADVICE, "n2", "n3")
        assert nodes.get("n2", consistency="eventual").status == 503
        assert until_ok(lambda: nodes.get("n1")).body == b"old"


# -- lost data directories -----------------------------------------------------------------------------------


@pytest.mark.parametrize("old", [(), extended(("n1",))])
def test_two_new_directories_wait_for_a_member_that_rejects_them(tmp_path: Path, old: tuple[str, ...]) -> None:
    """The two listen where n1 does not look for them, as after a move that its DNS cache has missed."""
    with running(tmp_path, 5, old) as nodes:
        nodes.found("n1", "n2", "n3", listed=3)
        nodes.lose("n2", "n3")
        nodes.node_flags["n2"] = ["--peer-listen", nodes.peer_address("n4")]
        nodes.launch("n2", listed=3)
        nodes.wait_unready("n1 (it says that the cluster exists already", "n2")
        nodes.kill("n1")
        nodes.terminate("n2")
        del nodes.node_flags["n2"]
        nodes.launch("n2", "n3", listed=3)
        nodes.wait_unready("Waiting for: n1 (no valid answer", "n2", "n3")
        assert [nodes.get(name).status for name in ("n2", "n3")] == [503, 503]

        nodes.launch("n1", listed=3)
        nodes.wait_unready("has lost state", "n2", "n3")
        wait_until(lambda: "kvstore cluster recover" in str(nodes.problems("n2", "data-lost")), "the way out")


@pytest.mark.extended
def test_empty_cluster_with_the_same_members_recovers_from_the_member_that_returns(tmp_path: Path) -> None:
    with running(tmp_path) as nodes:
        nodes.found("n1", "n2", "n3")
        nodes.kill("n1")
        nodes.lose("n2", "n3")
        nodes.found_second_cluster(None)
        nodes.launch("n1")
        nodes.wait_unready("has lost state", "n2", "n3")
        wait_until(lambda: "kvstore cluster recover" in nodes.cli("n1")("status").err, "the way out")
        run_cluster_commands(nodes.cli("n1"), "recover --accept-data-loss")
        nodes.wait_ready()
        assert until_ok(lambda: nodes.get("n3")).body == b"old"


@pytest.mark.extended
def test_first_node_on_a_new_disk_waits_for_the_members_that_joined_later(tmp_path: Path) -> None:
    with running(tmp_path) as nodes:
        nodes.grow_by_joining()
        nodes.kill("n2", "n3")
        nodes.lose("n1")
        nodes.spawn("n1")
        nodes.wait_unready("it cannot reach any member", "n1")
        assert nodes.get("n1").status == 503
        nodes.launch("n2", "n3", join="n1")
        nodes.wait_ready()
        assert until_ok(lambda: nodes.get("n1")).body == b"old"


@pytest.mark.extended
def test_upgraded_first_node_without_join_serves_and_is_reported(tmp_path: Path) -> None:
    with running(tmp_path, old=("n1", "n2", "n3")) as nodes:
        nodes.found("n1", listed=1)
        nodes.launch("n2", "n3", join="n1")
        run_cluster_commands(nodes.cli("n1"), "join n2 n3 --wait 60s", "commit")
        nodes.terminate("n1")
        nodes.old.remove("n1")
        nodes.restart("n1")
        for name in ("n1", "n2"):
            wait_until(lambda name=name: nodes.problems(name, "join-missing"), f"{name} to list the problem")
        nodes.terminate("n1")
        nodes.launch("n1", join="n2")
        nodes.wait_ready()
        assert not nodes.problems("n1", "join-missing")
        assert until_ok(lambda: nodes.get("n1")).body == b"old"


@pytest.mark.extended
def test_removed_first_node_is_added_again_only_with_join(tmp_path: Path) -> None:
    with running(tmp_path) as nodes:
        nodes.grow_by_joining()
        run_cluster_commands(nodes.cli("n2"), "leave n1", "commit")
        nodes.terminate("n1")
        nodes.launch("n1", listed=1)
        nodes.wait_unready("restart it with --join", "n1")
        wait_until(lambda: not nodes.problems("n2", "waiting-to-join"), "the earlier request to join to expire")
        nodes.terminate("n1")
        nodes.launch("n1", join="n2")
        run_cluster_commands(nodes.cli("n2"), "join n1 --wait 60s", "commit")
        nodes.wait_ready()


@pytest.mark.extended
def test_first_node_on_a_new_disk_waits_for_distant_members_that_joined_later(tmp_path: Path) -> None:
    with running(tmp_path) as nodes:
        nodes.grow_by_joining()
        nodes.lose("n1")
        port = int(nodes.peer_address("n1").rpartition(":")[2])
        nodes.node_flags["n1"] = ["--peer-listen", f"127.0.0.2:{port}"]
        with Relay(f"127.0.0.2:{port}", 0.5, at=("127.0.0.1", port)):
            nodes.launch("n1", listed=1)
            nodes.wait_ready("n1")
            assert until_ok(lambda: nodes.get("n1")).body == b"old"
            assert "this node lists only itself, but is a member of a larger cluster" in nodes.log("n1")


@pytest.mark.extended
def test_founders_on_new_disks_give_way_to_the_members_that_joined_later(tmp_path: Path) -> None:
    with running(tmp_path, 5) as nodes:
        founders = nodes.names[:3]
        nodes.found(*founders, listed=3)
        nodes.launch("n4", "n5", join="n1")
        run_cluster_commands(nodes.cli("n1"), "join n4", "join n5", "commit")
        nodes.wait_ready()
        nodes.kill("n4", "n5")
        nodes.lose(*founders)
        nodes.found(*founders, listed=3, value=None)
        nodes.launch("n4", "n5", join="n1")
        nodes.wait_unready("has lost state", *founders)
        wait_until(
            lambda: all(len(nodes.cli(name)("status").json()["members"]) == 5 for name in founders), "one cluster"
        )
        assert 404 not in {nodes.get(name).status for name in founders}


@pytest.mark.extended
@pytest.mark.parametrize("old", [(), extended(("n2", "n3"))])
def test_first_node_on_a_new_disk_stops_when_its_old_peers_reach_it(tmp_path: Path, old: tuple[str, ...]) -> None:
    with running(tmp_path, old=old) as nodes:
        nodes.grow_by_joining()
        nodes.kill("n2", "n3")
        nodes.lose("n1")
        nodes.found("n1", listed=1, value=None)
        for command in ("get key", "list", "lock show job", "status"):
            nodes.cli("n1")(*command.split())
        nodes.launch("n2", "n3", join="n1")
        nodes.wait_unready(JOIN_ADVICE, "n1")
        assert nodes.get("n1").status == 503
        with closing(Client(nodes.http_address("n1"))) as client:
            assert client.call("POST", "/v1/locks/job?timeout=1s", b'{"owner": "a", "ttl": "1m"}', JSON).status == 503

        nodes.terminate("n1")
        nodes.launch("n1", join="n2")
        nodes.wait_ready()
        assert until_ok(lambda: nodes.get("n1")).body == b"old"


@pytest.mark.extended
@pytest.mark.parametrize("stranger", ["", "authority", "name"])
def test_only_a_peer_with_its_certificate_authority_and_cluster_name_stops_a_node(
    tmp_path: Path, stranger: str
) -> None:
    """The nodes have TLS and tokens, but no cluster secret. n2 and n3 list n1, and create a token while it is down."""
    with running(tmp_path) as nodes:
        (tmp_path / "root").write_text(ROOT_TOKEN)
        nodes.flags = ["--root-token-file", str(tmp_path / "root")]
        authority = Authority(tmp_path / "ca")
        enable_tls(nodes, authority)
        nodes.found("n1", "n2", "n3", value=None)
        nodes.lose("n1")
        with closing(Client(nodes.http_address("n2"), nodes.tls)) as client:
            headers = {"Authorization": f"Bearer {ROOT_TOKEN}", **JSON}
            assert client.call("POST", "/v1/tokens", b'{"name": "a", "allow": ["read:*"]}', headers).status == 201
        if stranger == "authority":
            enable_tls(nodes, Authority(tmp_path / "other-ca"), "n1")
        if stranger == "name":
            nodes.node_flags["n1"] = [*nodes.node_flags["n1"], "--cluster-name", "other"]
        nodes.launch("n1", listed=1)
        if stranger:
            sign = "a TLS connection failed" if stranger == "authority" else "Two clusters"
            wait_until(lambda: sign in nodes.log("n1"), "a peer to reach n1")
            nodes.wait_ready("n1")
        else:
            nodes.wait_unready(JOIN_ADVICE, "n1")


@pytest.mark.extended
def test_node_with_another_secret_cannot_stop_a_node_without_data(tmp_path: Path) -> None:
    with running(tmp_path) as nodes:
        nodes.grow_by_joining()
        nodes.lose("n1")
        (tmp_path / "other").write_text("a secret that the old peers do not know")
        nodes.node_flags["n1"] = ["--cluster-secret-file", str(tmp_path / "other")]
        nodes.found("n1", listed=1, value=None)
        wait_until(lambda: "wrong cluster secret" in nodes.log("n2"), "n2 to reach n1")
        assert nodes.get("n1").status == 404
        assert not nodes.problems("n1", "two-clusters")


# -- two clusters with data ----------------------------------------------------------------------------------


@pytest.mark.extended
@pytest.mark.parametrize("listed", [3, extended(1)])
def test_two_clusters_report_each_other_and_keep_their_data(tmp_path: Path, listed: int) -> None:
    with running(tmp_path) as nodes:
        nodes.found(*nodes.names[:listed], listed=listed)
        nodes.terminate("n1")
        nodes.lose(*nodes.names[1:listed])
        nodes.found_second_cluster(b"new")
        nodes.launch("n1", listed=listed)
        nodes.wait_for_two_clusters("n1", "n2", "n3")

        # Until n2 has found the other cluster itself, it lists the report of n3.
        wait_until(lambda: nodes.problems("n2", "two-clusters")[0]["member"] == "n2", "n2 to find the other cluster")
        for name in ("n1", "n2"):
            advice = nodes.cli(name)("status").err
            assert advice.count(f"Two clusters have formed: {name} ") == 1
            assert "--join" in advice
            assert "Start it" not in advice
        assert until_ok(lambda: nodes.get("n1", consistency="eventual")).body == b"old"
        assert until_ok(lambda: nodes.get("n2")).body == b"new"

        nodes.lose("n1")
        nodes.launch("n1", join="n2")
        wait_until(lambda: not nodes.problems("n2", "two-clusters"), "the problem to end")
        nodes.wait_ready("n1")
        assert until_ok(lambda: nodes.get("n1")).body == b"new"


@pytest.mark.extended
def test_first_node_that_has_taken_a_write_on_a_new_disk_stays_apart(tmp_path: Path) -> None:
    with running(tmp_path) as nodes:
        nodes.grow_by_joining()
        nodes.kill("n2", "n3")
        nodes.lose("n1")
        nodes.found("n1", listed=1, value=b"new")
        nodes.launch("n2", "n3", join="n1")
        nodes.wait_for_two_clusters("n1", "n2", "n3")
        assert nodes.get("n1").body == b"new"
        assert until_ok(lambda: nodes.get("n2")).body == b"old"


@pytest.mark.extended
def test_member_that_was_down_while_all_other_disks_were_replaced_is_no_second_cluster(tmp_path: Path) -> None:
    with running(tmp_path, 5) as nodes:
        nodes.flags += ["--replicas=5", "--clock-offset-max-s=1"]
        nodes.found(*nodes.names)
        with closing(Client(nodes.http_address("n1"))) as client:
            until_ok(lambda: client.put("key", b"old", w="all"))
        nodes.terminate("n5")
        for name in nodes.names[:4]:
            nodes.lose(name)
            nodes.launch(name)
            nodes.wait_ready(name)
        nodes.launch("n5")
        nodes.wait_ready("n5")
        assert nodes.get("n5").body == b"old"
        assert not nodes.problems("n1", "two-clusters")
