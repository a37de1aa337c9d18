"""`kvstore usage` and its metrics, for the kinds of data, the permissions and the outages."""

import re
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import kvstore
from kvstore.cli.common.errors import ExitCode
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.etcd import EtcdCluster, put_with_long_lease
from tests.support.http_client import Client
from tests.support.tokens import ROOT_TOKEN, call_with_token

MANY = 2_500
"""More folders than fit into one page."""


def fill(store: kvstore.Client) -> None:
    for first in range(0, MANY, 500):
        store.batch([kvstore.Put(f"many/{number:04}/k", b"v") for number in range(first, first + 500)])
    for key in ("app", "app/é/k", "app/é/k", "apple/k"):
        store.put(key, b"x" * 1_000)
    with store.lock("app/é/lock"):
        pass


def counts(cli: Cli, *arguments: str) -> dict[str, int]:
    result = cli("usage", *arguments)
    assert result.code == ExitCode.DONE, result.err
    return {kind: amount["count"] for kind, amount in result.json()["kinds"].items() if amount["count"]}


def folders(report: Any) -> dict[str, tuple[int, int]]:
    return {folder["prefix"]: (folder["keys"], folder["bytes"]) for folder in report["folders"]}


def check_filled(cli: Cli, **other_kinds: int) -> None:
    assert cli("vote", "app/é/vote", "me").code == ExitCode.DONE
    expected = {"keys": 1, "locks": 1, "votes": 1, **other_kinds}
    wait_until(lambda: counts(cli, "app/é") == expected, "the measured replicas to have all writes")
    report = cli("usage", "--depth=2", "--limit=3").json()
    assert (report["keys"], report["folder_count"], report["outside_folders"]["bytes"]) == (MANY + 3, MANY + 4, 1_003)
    assert folders(report) == {"many/": (MANY, 12 * MANY), "app/": (1, 1_008), "app/é/": (1, 1_008)}


def as_root(cluster: ClusterHarness) -> Cli:
    return Cli(cluster.endpoints[:1], {"KVSTORE_TOKEN": ROOT_TOKEN})


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterHarness]:
    directory = tmp_path_factory.mktemp("usage")
    (directory / "root").write_text(ROOT_TOKEN)
    with ClusterHarness(directory, 4, flags=["--root-token-file", str(directory / "root")]) as nodes:
        assert as_root(nodes)("policy", "set", "app/", "--keep-versions=5").code == ExitCode.DONE
        with kvstore.connect(nodes.endpoints, token=ROOT_TOKEN) as store:
            fill(store)
        yield nodes


def test_file_reports_each_kind_and_escapes_names(tmp_path: Path) -> None:
    cli = Cli([f"file:{tmp_path}/store.db"])
    assert counts(cli) == {}
    assert cli("policy", "set", "app/", "--keep-versions=5").code == ExitCode.DONE
    with kvstore.open(tmp_path / "store.db") as store:
        fill(store)
        check_filled(cli, history=3)
        store.put("\x1b[2J:k", b"v", ttl=0.1)
    wait_until(lambda: counts(cli, "\x1b") == {"expired": 1}, "the value to expire")
    assert re.search(rb"\n\\x1b\[2J: +0 +- +- +7 bytes\n", cli("usage", "--delimiter=:", "-o", "table").out)


@pytest.mark.extended
def test_etcd_reports_each_kind(etcd: EtcdCluster) -> None:
    with kvstore.connect(etcd.address) as store:
        fill(store)
        with store.lock("app/é/lock"):  # The lock and its holder have one record each.
            check_filled(Cli([etcd.address]), locks=2)
    put_with_long_lease(etcd, "old")
    assert counts(Cli([etcd.address]), "old") == {"expired": 1}


@pytest.mark.extended
def test_cluster_with_more_nodes_than_replicas_counts_each_key_once(cluster: ClusterHarness) -> None:
    check_filled(as_root(cluster), history=3)


@pytest.mark.extended
def test_metrics_count_the_keys_of_every_replica(cluster: ClusterHarness) -> None:
    def stored_bytes(name: str) -> float:
        with closing(Client(cluster.http_address(name))) as client:
            text = client.call("GET", "/metrics", headers={"Authorization": f"Bearer {ROOT_TOKEN}"}).body
        return sum(map(float, re.findall(rb'kvstore_usage_bytes{kind="keys"} (.+)', text)))

    expected = 3 * (12 * MANY + 1_003 + 1_008 + 1_007)
    wait_until(lambda: sum(map(stored_bytes, cluster.names)) == expected, "each node to count its rows")


def test_token_learns_only_about_what_it_may_read(cluster: ClusterHarness) -> None:
    created = as_root(cluster)("token", "create", "app", "--allow=read:app", "-o", "json").json()
    cli = Cli(cluster.endpoints, {"KVSTORE_TOKEN": created["token"]})
    report = cli("usage").json()
    assert (list(folders(report)), report["is_restricted"]) == (["app/"], True)
    assert counts(cli) == {"keys": 2, "history": 3}
    assert "Permission denied" in cli("usage", "apple/").err


@pytest.mark.parametrize("query", ["depth=17", "depth=-1", "cursor=a", "cursor=%C3%A9"])
def test_invalid_parameter_is_rejected(cluster: ClusterHarness, query: str) -> None:
    assert call_with_token(cluster, "n1", ROOT_TOKEN, "GET", f"/v1/usage?{query}").status == 400


@pytest.mark.extended
def test_one_replica_suffices_and_members_that_hold_back_tombstones_are_named(cluster: ClusterHarness) -> None:
    cli = as_root(cluster)
    cluster.kill("n2")
    assert cli("put", "gone", "v").code == cli("delete", "gone").code == ExitCode.DONE
    wait_until(lambda: counts(cli, "gone") == {"tombstones": 1}, "the tombstone")
    cluster.kill("n3")
    assert counts(cli, "many/") == {"keys": MANY}
    wait_until(lambda: "return or removal frees them: bring back n2, n3" in cli("usage", "gone").err, "the advice")
    cluster.kill("n4")
    assert "stored only on n2, n3, n4" in cli("usage").err
    for name in cluster.others("n1"):
        cluster.spawn(name)
    cluster.wait_ready(*cluster.names)
