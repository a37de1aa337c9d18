"""`kvstore health --cluster` says whether all keys are served, and whether members may stop."""

import itertools
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from threading import Event
from typing import Any

import pytest

import kvstore
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.faulty_links import ProxiedCluster
from tests.support.http_client import Client
from tests.support.tokens import ROOT_TOKEN


def check(cluster: ClusterHarness, *arguments: str, at: str = "", token: str = "") -> Any:
    endpoints = [*map(cluster.url, at.split() or cluster.names)]
    return Cli(endpoints, {"KVSTORE_TOKEN": token} if token else {})("health", "--cluster", *arguments)


def wait_until_may_stop(cluster: ClusterHarness, name: str) -> None:
    wait_until(lambda: check(cluster, "--without", name).code == 0, f"permission to stop {name}")


def get(cluster: ClusterHarness, name: str, path: str) -> Any:
    with closing(Client(cluster.http_address(name))) as client:
        return client.call("GET", path)


def replica_sets(cluster: ClusterHarness) -> list[set[str]]:
    return [set(each["replicas"]) for each in get(cluster, "n1", "/v1/cluster/homes").json()["partitions"]]


def test_single_node_serves_all_keys_and_may_not_stop(tmp_path: Path) -> None:
    with ClusterHarness(tmp_path, 1) as cluster:
        assert (check(cluster).code, check(cluster, "--without", "n1").code) == (0, 5)
        for option, name in itertools.product(("--without", "--without-zone"), ("n2", "")):
            refused = check(cluster, option, name)
            assert (refused.code, f"named '{name}'" in refused.err) == (2, True)
        assert Cli(cluster.endpoints)("health", "--without", "n1").code == 2
        assert Cli([f"file:{tmp_path}/store.db"])("health", "--cluster").code == 2
        cluster.kill("n1")
        assert check(cluster).code == 5


@pytest.mark.extended
def test_command_route_problems_and_gauges_agree_on_the_keys_without_a_majority(tmp_path: Path) -> None:
    with ClusterHarness(tmp_path, 5) as cluster:
        sets = replica_sets(cluster)
        pairs = itertools.combinations(cluster.others("n1"), 2)
        lost, (first, second) = max((sum(set(pair) <= names for names in sets), pair) for pair in pairs)
        wait_until_may_stop(cluster, first)
        assert f" {lost} of 64 partitions" in check(cluster, "--without", first, "--without", second).err
        cluster.kill(first, second)
        wait_until(lambda: check(cluster).code == 5, "the check to fail")
        response = get(cluster, "n1", "/v1/cluster/health")
        assert (response.status, response.json()["partitions_without_majority"]) == (503, lost)
        problem = Cli([cluster.url("n1")])("status", "-o", "json").json()["problems"][0]
        assert (problem["kind"], problem["severity"]) == ("keys-without-majority", "critical")
        assert f" {lost} of 64 partitions" in problem["cause"]
        metrics = get(cluster, "n1", "/metrics").body.decode()
        degraded = sum(not names.isdisjoint((first, second)) for names in sets)
        assert f"\nkvstore_partitions_without_majority {lost}.0\n" in metrics
        assert f"\nkvstore_partitions_under_replicated {degraded}.0\n" in metrics


@pytest.mark.extended
@pytest.mark.parametrize("fault", ["kill", "pause", "terminate"])
def test_no_member_may_stop_right_after_another_has(tmp_path: Path, fault: str) -> None:
    with ClusterHarness(tmp_path, zones=("a", "a", "b")) as cluster:
        wait_until(lambda: check(cluster, "--without-zone", "b").code == 0, "permission to stop the zone b")
        assert check(cluster, "--without-zone", "a").code == 5
        assert "Zone holds a majority" in Cli(cluster.endpoints)("status").err
        getattr(cluster, fault)("n3")
        assert get(cluster, "n1", "/v1/cluster/health?without=n2").status == 503
        wait_until(lambda: check(cluster, at="n3 n1").code == 0, "the check to pass at the second endpoint")


@pytest.mark.extended
def test_cut_off_node_does_not_speak_for_the_cluster(tmp_path: Path) -> None:
    with ProxiedCluster(tmp_path) as cluster:
        cluster.cut(["n1"], ["n2", "n3"])
        wait_until(lambda: "This is the view from n1" in check(cluster, at="n1").err, "n1 to be cut off")
        wait_until_may_stop(cluster, "n1")
        assert (check(cluster).code, check(cluster, "--without", "n2").code) == (0, 5)


@pytest.mark.extended
@pytest.mark.parametrize(("access", "code_without_token"), [("open", 5), ("closed", 7)])
def test_check_fails_with_a_reason_if_tokens_cannot_be_verified(
    tmp_path: Path, access: str, code_without_token: int
) -> None:
    (tmp_path / "root").write_text(ROOT_TOKEN)
    flags = ["--root-token-file", str(tmp_path / "root"), "--health-access", access]
    cluster = ClusterHarness(tmp_path, flags=flags[:2], node_flags={"n1": flags[2:]})
    with closing(cluster):
        for name in cluster.names:
            cluster.spawn(name)
        cluster.wait_ready("n2", "n3")
        root = Cli([cluster.url("n2")], {"KVSTORE_TOKEN": ROOT_TOKEN})
        token = root("token", "create", "app", "--allow=read:app/", "-o", "json").json()["token"]
        wait_until(lambda: check(cluster, at="n1", token=token).code == 0, "the check to pass")
        assert check(cluster, at="n1").code == (0 if access == "open" else 7)
        assert check(cluster, "--without", "n2", at="n1").code == 7
        cluster.kill("n2", "n3")
        wait_until(
            lambda: "cannot verify tokens" in check(cluster, at="n1", token=token).err, "the check to give the reason"
        )
        assert check(cluster, at="n1", token=token).code == 5
        assert check(cluster, at="n1").code == code_without_token


@pytest.mark.extended
def test_relay_of_a_broken_link_may_not_stop(tmp_path: Path) -> None:
    with ProxiedCluster(tmp_path) as cluster:
        cluster.cut(["n2"], ["n3"])
        wait_until(lambda: "no direct link" in check(cluster, "--without", "n1").err, "n1 to learn of the link")
        assert check(cluster, "--without", "n1").code == 5
        wait_until_may_stop(cluster, "n2")


@pytest.mark.extended
def test_node_that_waits_to_join_gives_no_answer_and_no_gauge(tmp_path: Path) -> None:
    with ClusterHarness(tmp_path, 1) as cluster:
        name = cluster.add()
        result = check(cluster, at=name)
        assert (result.code, "not a serving member" in result.err) == (5, True)
        assert check(cluster, at=f"{name} n1").code == 0
        assert b"\nkvstore_partitions_without_majority " not in get(cluster, name, "/metrics").body
        assert get(cluster, name, "/v1/cluster?problems=true").status == 200


def keep_writing(endpoints: list[str], writer: int, stop: Event) -> dict[str, str]:
    """Write keys of all partitions until `stop` is set, and return the last values. Any failure raises an error."""
    written = {}
    with kvstore.connect(endpoints) as db:
        for number in itertools.takewhile(lambda _: not stop.is_set(), itertools.count()):
            db.put(key := f"load/{writer}/{number % 200}", str(number))
            written[key] = str(number)
    return written


@pytest.mark.extended
def test_script_that_asks_before_each_restart_never_takes_a_majority_away(tmp_path: Path) -> None:
    """The script waits neither for readiness nor between nodes, so only the command's answer protects the keys."""
    with ClusterHarness(tmp_path, 5) as cluster, ThreadPoolExecutor() as pool:
        sets = replica_sets(cluster)
        down = min(cluster.names, key=Counter(itertools.chain(*sets)).__getitem__)
        partners = {name for names in sets if down in names for name in names} - {down}

        def restart(name: str) -> None:
            wait_until_may_stop(cluster, name)
            serving = {each for each in running - {name} if cluster.unready_reason(each) is None}
            assert all(len(names & serving) >= 2 for names in sets), f"{name} may stop, but only {serving} serve"
            assert cluster.terminate(name) == 0
            cluster.spawn(name)

        cluster.kill(down)
        running, stop = set(cluster.others(down)), Event()
        load = [pool.submit(keep_writing, cluster.endpoints, writer, stop) for writer in range(2)]
        try:
            for name in sorted(running):
                if name in partners:
                    assert check(cluster, "--without", name).code == 5
                else:
                    restart(name)
            wait_until_may_stop(cluster, down)
            cluster.spawn(down)
            running.add(down)
            for name in (*sorted(partners), down):
                restart(name)
            cluster.wait_ready()
        finally:
            stop.set()
        written = load[0].result() | load[1].result()
        with kvstore.connect(cluster.endpoints) as db:
            assert written
            assert {key: db.get(key).text for key in written} == written
