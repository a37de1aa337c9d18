"""Tests of rolling upgrades from older releases under load, and of rollbacks to those releases."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

import kvstore
from tests.e2e.cluster.mixed_cluster import MixedCluster, unpack_release
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import clean_environment, wait_until
from tests.support.http_client import Client
from tests.support.repository import ROOT
from tests.support.steady_load import TIMEOUT_S, SteadyLoad

RELEASE = "4faefa2"
BEFORE_REQUEST_IDS = "4ccdb3c"


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[MixedCluster]:
    """Start three nodes that run the older release."""
    with MixedCluster(tmp_path, unpack_release(RELEASE, tmp_path)) as mixed:
        yield mixed


def test_rolling_upgrade_from_the_previous_release_and_its_rollback_keep_all_data(tmp_path: Path) -> None:
    with MixedCluster(tmp_path, unpack_release("5c0f149", tmp_path), "kvstore") as cluster:
        before = write_every_kind(cluster)
        for name in (*cluster.names, "n1"):
            cluster.switch_release(name)
            assert read_every_kind(cluster, name) == before


@pytest.mark.extended
@pytest.mark.timeout(300)
def test_upgrade_can_be_rolled_back_until_the_first_membership_change(cluster: MixedCluster) -> None:
    before = write_every_kind(cluster)
    # The older release does no handoff at shutdown, so requests may fail, and a lock may last until its lease ends.
    load = SteadyLoad(cluster, lease_s=1.0)
    with load.running():
        for name in [*cluster.names, *reversed(cluster.names)]:
            cluster.switch_release(name)
            load.wait_for_steps()
            assert read_every_kind(cluster, name) == before
    load.assert_nothing_is_lost()

    cluster.switch_release("n1")
    cluster.switch_release("n2")
    older_first = Cli(cluster.endpoints[::-1])
    assert older_first("backup", str(cluster.directory / "backup")).code == older_first("trace", "old/weak").code == 0
    touched = Cli([cluster.url("n3")])("touch", "old/weak", "--ttl", "1h")
    assert (touched.code, "older version" in touched.err) == (2, True), "exit code 3 would mean not found"
    joining = cluster.add("n3")
    wait_until(
        lambda: "does not support membership changes" in str(cluster.unready_reason(joining)),
        "the new node to report why it cannot join",
    )
    cluster.kill(joining)
    cluster.names.remove(joining)
    staged = cluster.call_cluster_api("POST", "replicas", replicas=2)
    rejected = cluster.call_cluster_api("POST", "commit") if staged.status == 200 else staged
    assert rejected.status == 409, rejected
    assert "n3" in rejected.json()["detail"]

    cluster.switch_release("n3")
    assert cluster.call_cluster_api("POST", "replicas", replicas=2).status == 200
    assert (committed := cluster.call_cluster_api("POST", "commit")).status < 300, committed
    wait_until(lambda: cluster.call_cluster_api("GET", "progress").json()["state"] == "done", "the change to be done")

    assert cluster.terminate("n3") == 0
    database = (cluster.data("n3") / "kvstore.db").read_bytes()
    earlier_log = cluster.log("n3")
    cluster.old.add("n3")
    cluster.spawn("n3")
    assert cluster.exit_code("n3") == 1
    log = cluster.log("n3").removeprefix(earlier_log)
    assert "schema" in log
    assert "Traceback" not in log
    assert (cluster.data("n3") / "kvstore.db").read_bytes() == database
    cluster.old.clear()
    cluster.restart("n3")
    assert read_every_kind(cluster, "n3") == before
    load.assert_nothing_is_lost()


@pytest.mark.extended
@pytest.mark.timeout(300)
def test_old_and_new_clients_see_no_error_during_an_upgrade_to_request_ids(tmp_path: Path) -> None:
    source = unpack_release(BEFORE_REQUEST_IDS, tmp_path)
    with (
        MixedCluster(tmp_path, source, "kvstore") as cluster,
        default_client_load(cluster, source) as old_errors,
        default_client_load(cluster, ROOT) as new_errors,
    ):
        for name in cluster.names:
            assert old_errors() == new_errors() == []
            cluster.switch_release(name)
        with closing(Client(cluster.http_address("n1"))) as client:
            wait_until(lambda: "kv-time" in client.call("GET", "/livez").headers, "the node to offer request ids")
        for _ in range(2):  # In the first round, the new client learns that it can use request ids.
            assert old_errors() == new_errors() == []
        # A write that is in doubt during a rollback may stay unknown, but the final check allows none to count twice.
        cluster.switch_release("n1")
        assert old_errors() == []
        assert {kind for _, kind, _ in new_errors()} <= {"OutcomeUnknown"}


@pytest.mark.extended
@pytest.mark.timeout(300)
@pytest.mark.parametrize("release", ["c600f83", "32bb0d1", "f5cd2a7", "d637f23", "ac93259", "5c0f149"])
def test_old_and_new_clients_see_no_error_during_an_upgrade_and_its_rollback(tmp_path: Path, release: str) -> None:
    source = unpack_release(release, tmp_path)
    with (
        MixedCluster(tmp_path, source, "kvstore") as cluster,
        default_client_load(cluster, source) as old_errors,
        default_client_load(cluster, ROOT) as new_errors,
    ):
        for name in (*cluster.names, "n1"):
            assert old_errors() == new_errors() == []
            cluster.switch_release(name)
        assert old_errors() == new_errors() == []


@contextmanager
def default_client_load(cluster: MixedCluster, source: Path) -> Iterator[Callable[[], list[list[str]]]]:
    """Run default_client_load.py with the client in `source`. Yield a function that returns its errors so far."""
    command = [sys.executable, "-P", str(Path(__file__).with_name("default_client_load.py")), *cluster.endpoints]
    environment = clean_environment(PYTHONPATH=str(source))
    with subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as load:

        def errors() -> list[list[str]]:
            print(file=load.stdin, flush=True)
            return json.loads(load.stdout.readline())

        yield errors
    assert load.returncode == 0


def write_every_kind(cluster: MixedCluster) -> list[object]:
    """Write one record of each kind, and return what read_every_kind() reads back."""
    with kvstore.connect(cluster.endpoints, timeout=TIMEOUT_S) as client:
        client.put("old/large", bytes(range(256)) * 1_000, content_type="image/png")
        client.put("old/weak", "v", consistency="weak", w="all")
        client.put("old/expiring", "v", ttl=3_600)
        client.put("old/deleted", "v")
        client.delete("old/deleted")
        client.vote("old/vote", "first")
    return read_every_kind(cluster, "n1")


def read_every_kind(cluster: MixedCluster, name: str) -> list[object]:
    """Return the records of write_every_kind() as read through the named node, after a write with w=all through it."""
    with kvstore.connect([cluster.url(name)], timeout=TIMEOUT_S) as client:
        client.put(f"through/{name}", "v", w="all")
        found = [client.get(entry.key) for entry in client.list("old/")]
        values = [
            (value.key, value.value, value.version, value.content_type, value.expires_in is None)
            for value in found
            if value
        ]
        assert len(values) == 3
        return [*values, client.vote("old/vote", "second").winner]
