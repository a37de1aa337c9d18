"""A cluster whose restore was interrupted serves no data until an operator finishes the restore or accepts the loss."""

import json
import shutil
from base64 import b64encode
from contextlib import closing
from pathlib import Path

import pytest

from kvstore.cluster.model.snapshot_entries import SnapshotEntry
from kvstore.tools.backup.file import BackupHeader, BackupWriter
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.http_client import Client, HttpResponse

DATA_REQUESTS = (
    *(("GET", f"/v1/kv/a?consistency={level}") for level in ("strong", "weak", "eventual")),
    *(("GET", path) for path in ("/v1/kv", "/v1/count", "/v1/watch", "/v1/votes/v")),
    *(("POST", path) for path in ("/v1/batch", "/v1/txn", "/v1/incr/a", "/v1/locks/job")),
    ("PUT", "/v1/kv/a"),
)


def call(cluster: ClusterHarness, name: str, method: str, path: str, **body: object) -> HttpResponse:
    with closing(Client(cluster.http_address(name))) as client:
        encoded = json.dumps(body).encode() if body else None
        return client.call(method, path, encoded, {"Content-Type": "application/json"})


def backup_of_two_keys(path: Path) -> str:
    with BackupWriter(path, BackupHeader(path.name, 1)) as writer:
        for key in (b"a", b"b"):
            writer.add_block([SnapshotEntry(key, 1, b"saved", "text/plain")])
        writer.finish()
    return str(path)


def restore_only_the_first_key(cluster: ClusterHarness, backup: str) -> None:
    entry = [b64encode(b"a").decode(), 1, b64encode(b"saved").decode(), "text/plain"]
    for entries in ([], [entry]):
        wait_until(
            lambda entries=entries: (
                call(cluster, "n1", "POST", "/v1/restore", backup=backup, entries=entries).status == 200
            ),
            "the part to be written",
        )


def assert_rejects_data(cluster: ClusterHarness, *names: str) -> None:
    for name in names:
        wait_until(lambda name=name: "--accept-partial" in str(cluster.unready_reason(name)), f"{name} to be unready")
        for method, path in DATA_REQUESTS:
            response = call(cluster, name, method, path)
            assert (response.status, response.code) == (503, "restore-unfinished"), (name, path)
        assert call(cluster, name, "GET", "/livez").status == 200


@pytest.mark.extended
def test_every_node_rejects_data_requests_across_restarts_until_the_restore_is_repeated(tmp_path: Path) -> None:
    backup = backup_of_two_keys(tmp_path / "monday")
    other = backup_of_two_keys(tmp_path / "tuesday")
    with ClusterHarness(tmp_path, 4) as cluster:
        cli = Cli(cluster.endpoints)
        cluster.kill("n4")
        restore_only_the_first_key(cluster, "monday")
        assert_rejects_data(cluster, "n1", "n2", "n3")

        cluster.kill("n1", "n2", "n3")
        cluster.spawn("n1")
        assert_rejects_data(cluster, "n1")  # It has no peer to ask.
        cluster.spawn("n4")
        assert_rejects_data(cluster, "n4")  # It was down when the restore began.
        shutil.rmtree(cluster.data("n3"))
        cluster.spawn("n2")
        cluster.spawn("n3")
        assert_rejects_data(cluster, "n2", "n3")

        wait_until(
            lambda: "holds part of another backup" in cli("restore", other).err, "the other backup to be rejected"
        )
        wait_until(lambda: cli("restore", backup).code == 0, "the repeated restore")
        cluster.wait_ready()
        assert [call(cluster, name, "GET", "/v1/kv/b").body for name in cluster.names] == [b"saved"] * 4


@pytest.mark.extended
def test_restore_without_a_quorum_says_that_it_must_be_repeated(tmp_path: Path) -> None:
    backup = backup_of_two_keys(tmp_path / "monday")
    with ClusterHarness(tmp_path, 3) as cluster:
        restore_only_the_first_key(cluster, "monday")
        cluster.kill("n2", "n3")

        response = call(cluster, "n1", "POST", "/v1/restore", backup="monday")

        assert (response.status, response.code) == (503, "quorum-unavailable")
        assert b"may reject requests for data until a restore has finished" in response.body
        cluster.spawn("n2")
        assert_rejects_data(cluster, "n1", "n2")
        wait_until(lambda: Cli(cluster.endpoints)("restore", backup).code == 0, "the repeated restore")
        assert call(cluster, "n1", "GET", "/v1/kv/b").body == b"saved"


def test_operator_can_accept_the_partial_data(tmp_path: Path) -> None:
    with ClusterHarness(tmp_path, 1, replicas=1) as cluster:
        cli = Cli(cluster.endpoints)
        assert cli("restore", "--accept-partial").json() == {"accepted": False}
        restore_only_the_first_key(cluster, "monday")
        assert cli("restore", "--accept-partial", backup_of_two_keys(tmp_path / "monday")).code == 2
        assert (cli("get", "a").code, cli("health").code) == (5, 5)

        assert cli("restore", "--accept-partial").json() == {"accepted": True}
        assert call(cluster, "n1", "POST", "/v1/restore", backup="monday", is_last=True).code == "restore-refused"
        cluster.kill("n1")
        cluster.restart("n1")
        assert [call(cluster, "n1", "GET", f"/v1/kv/{key}").status for key in "ab"] == [200, 404]
