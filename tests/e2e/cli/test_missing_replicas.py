"""Commands say when a cluster that still serves requests has fewer usable replicas than it should."""

from pathlib import Path

import pytest

import kvstore
from kvstore.cluster.model.snapshot_entries import SnapshotEntry
from kvstore.tools.backup.file import BackupHeader, BackupWriter
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.http_client import clients_for


def test_restore_names_a_member_that_is_down(tmp_path: Path) -> None:
    with BackupWriter(tmp_path / "backup", BackupHeader("monday", 1)) as writer:
        writer.add_block([SnapshotEntry(b"k", 1, b"v", "text/plain")])
        writer.finish()
    with ClusterHarness(tmp_path / "nodes", 3) as cluster:
        cluster.kill("n3")
        with clients_for(cluster) as http:
            wait_until(lambda: http["n1"].states()["n3"] == "down", "n1 to notice that n3 is down")
        result = Cli([cluster.url("n1")])("restore", str(tmp_path / "backup"))
    assert (result.code, "members that are down: n3;" in result.err) == (0, True), result.err


@pytest.mark.extended
def test_corrupt_page_is_reported_as_soon_as_a_request_has_met_it(tmp_path: Path) -> None:
    with ClusterHarness(tmp_path, 2, replicas=2) as cluster, kvstore.connect(cluster.endpoints, timeout=30) as client:
        client.batch([kvstore.Put(f"k{number}", f"value {number};" * 50) for number in range(100)])
        cluster.terminate("n1")  # A clean stop moves the rows from the write-ahead log into the database file.
        cluster.spawn("n1")
        cluster.wait_ready("n1")
        with (cluster.data("n1") / "kvstore.db").open("r+b") as database:
            content = database.read()
            page_bytes = int.from_bytes(content[16:18])
            for offset in range(0, len(content), page_bytes):
                if b"value 50;" in content[offset : offset + page_bytes]:
                    database.seek(offset)
                    database.write(bytes(page_bytes))
        with clients_for(cluster) as http:
            error = http["n1"].get("k50").body.decode()
            wait_until(lambda: b"n1: disk reads fail" in http["n2"].get("k50").body, "n2 to name the disk of n1")
        assert ("n1: disk reads fail" in error, "too busy" in error) == (True, False), error
        assert "disk-reads-fail" in {problem["kind"] for problem in Cli(cluster.endpoints)("status").json()["problems"]}
