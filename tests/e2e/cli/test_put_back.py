"""`kvstore put-back` returns a stopped node to a sound database that it has set aside, and to no other."""

from collections.abc import Iterator
from pathlib import Path

import pytest

import kvstore
from kvstore.storage.sqlite.data_directory import DataDirectory
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import ClusterHarness
from tests.support.data_files import read_data_files


@pytest.fixture
def node(tmp_path: Path) -> Iterator[ClusterHarness]:
    """Start a node that has set aside a database with the value "old" in its log, and now stores "new"."""
    with ClusterHarness(tmp_path, 1) as cluster:
        with kvstore.connect(cluster.endpoints, timeout=30) as db:
            db.put("key", "old")
        cluster.kill("n1")
        DataDirectory(cluster.data("n1")).set_aside()
        cluster.restart("n1")
        with kvstore.connect(cluster.endpoints, timeout=30) as db:
            db.put("key", "new")
        yield cluster


def value_after_restart(node: ClusterHarness) -> bytes:
    node.restart("n1")
    value = Cli(node.endpoints)("get", "key").out.strip()
    assert node.terminate("n1") == 0
    return value


def test_database_is_put_back_and_the_replaced_one_is_kept(node: ClusterHarness) -> None:
    cli, data = Cli(node.endpoints), node.data("n1")
    assert node.terminate("n1") == 0
    assert cli("put-back", str(data)).json() == {
        "source": str(data / "kvstore.db.damaged-1"),
        "replaced": str(data / "kvstore.db.damaged-2"),
    }
    assert value_after_restart(node) == b"old"
    ambiguous = cli("put-back", str(data))
    assert (ambiguous.code, "N = 1, 2" in ambiguous.err) == (2, True)
    assert cli("put-back", str(data), "2").code == 0
    assert value_after_restart(node) == b"new"


def test_nothing_changes_if_the_database_cannot_be_put_back(node: ClusterHarness) -> None:
    cli, data = Cli(node.endpoints), node.data("n1")
    running = cli("put-back", str(data))
    assert (running.code, "Stop the node first" in running.err) == (2, True)
    assert node.terminate("n1") == 0
    (data / "kvstore.db-wal.damaged-1").unlink()
    before = read_data_files(data)
    corrupt = cli("put-back", str(data))
    assert (corrupt.code, "is not sound" in corrupt.err) == (9, True)
    assert cli("put-back", str(data), "7").code == 2
    assert cli("put-back", str(data.parent)).code == 2
    assert read_data_files(data) == before
