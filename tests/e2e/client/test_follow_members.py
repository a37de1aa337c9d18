"""A client with `follow_members=True`, on real nodes that join and leave."""

import multiprocessing
import pickle
from contextlib import closing
from pathlib import Path

import pytest

import kvstore
from kvstore.tls.authority import Authority
from tests.support.cli_runner import Cli, run_cluster_commands
from tests.support.client_helpers import get_existing
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.http_client import Client
from tests.support.start_methods import START_METHODS
from tests.support.tls_cluster import client_context
from tests.support.tokens import ROOT_TOKEN


def endpoints_of(client: kvstore.Client) -> set[str]:
    return set(client._async._store._nodes.endpoints)


def wait_for_endpoints(client: kvstore.Client, *urls: str) -> None:
    wait_until(lambda: endpoints_of(client) == set(urls), f"the client to use {urls}")


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
@pytest.mark.extended
def test_client_keeps_working_after_its_only_configured_node_is_replaced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The nodes require TLS and a token even for /livez. The new node listens on a port that it picks itself."""
    authority = Authority(tmp_path / "tls")
    certificate = authority.node("n1")
    (tmp_path / "root.token").write_text(ROOT_TOKEN)
    flags = ["--tls-cert", str(certificate.cert), "--tls-key", str(certificate.key), "--health-access", "closed"]
    cluster = ClusterHarness(tmp_path, 1, replicas=1, flags=[*flags, "--root-token-file", str(tmp_path / "root.token")])
    cluster.tls = client_context(authority.cert)
    cluster.unready_reason = lambda name: None if '"serving"' in cluster.log(name) else "no response yet"
    settings = {"KVSTORE_CA": str(authority.cert), "KVSTORE_TOKEN": ROOT_TOKEN}
    for name, value in {**settings, "KVSTORE_ENDPOINTS": cluster.url("n1"), "KVSTORE_FOLLOW_MEMBERS": "yes"}.items():
        monkeypatch.setenv(name, value)

    with (
        cluster,
        kvstore.connect(timeout=30) as busy,
        kvstore.connect(timeout=30) as idle,
        kvstore.connect(follow_members=False) as fixed,
    ):
        for client in (busy, idle, fixed):
            client.put("before", "1")
        with busy.lock("job", ttl=600) as lock, busy.watch("watched/") as watch:
            cluster.add("n1", "--http", "127.0.0.1:0")
            run_cluster_commands(Cli([cluster.url("n1")], settings), "replace n1 n2", "commit")
            for client in (busy, idle):
                wait_until(lambda client=client: cluster.url("n1") not in endpoints_of(client), "n1 to be dropped")
            cluster.kill("n1")

            idle.put("watched/after", "2")
            assert next(iter(watch)).key == "watched/after"
            assert idle.lock_info("job").fence == lock.fence
        assert idle.lock_info("job") is None
        assert endpoints_of(fixed) == {cluster.url("n1")}

        with pickle.loads(pickle.dumps(idle)) as copy:
            assert get_existing(copy, "before").text == "1"
        for method in START_METHODS:
            child = multiprocessing.get_context(method).Process(target=idle.put, args=(method, "3"))
            child.start()
            child.join()
            assert get_existing(idle, method).text == "3"


def test_client_with_one_address_finds_all_members(cluster3: ClusterHarness) -> None:
    with kvstore.connect(cluster3.url("n2"), follow_members=True) as client:
        client.get("k")
        wait_for_endpoints(client, *cluster3.endpoints)
    with closing(Client(cluster3.http_address("n1"))) as plain:
        assert "KV-Identity" not in plain.call("GET", "/livez").headers
