"""`kvstore check` on real data directories: it reports corruption, changes nothing, and its advice repairs a node."""

import os
import shutil
import sqlite3
import subprocess
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from tests.support.cli_runner import Cli
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.http_client import Client, until_ok

VALUES = {f"key-{number:02}": b"value-%02d" % number * 20 for number in range(30)}
DATABASE = "kvstore.db"
LOG = "kvstore.db-wal"
Corruption = Callable[[Path], object]


def fill(cluster: ClusterHarness) -> None:
    with closing(Client(cluster.http_address("n1"))) as client:
        for key, value in VALUES.items():
            until_ok(partial(client.put, key, value, w="all"))


def check(directory: Path, *endpoints: str) -> Any:
    """Run `kvstore check`, assert that it changed no file, and return its report."""

    def content() -> dict[Path, bytes]:
        return {file: file.read_bytes() for file in directory.iterdir() if file.is_file()}

    before = content()
    result = Cli(endpoints)("check", str(directory))
    assert content() == before
    assert result.out, result.err
    assert result.code == (9 if result.json()["findings"] else 0)
    return result.json()


def flip_bit(name: str, text: bytes) -> Corruption:
    """Return a function that flips one bit in every occurrence of `text` in the named file."""

    def corrupt(directory: Path) -> None:
        (directory / name).write_bytes((directory / name).read_bytes().replace(text, bytes([text[0] ^ 1]) + text[1:]))

    return corrupt


def run_sql(statement: str) -> Corruption:
    def corrupt(directory: Path) -> None:
        with closing(sqlite3.connect(directory / DATABASE, isolation_level=None)) as connection:
            connection.execute(statement)

    return corrupt


@pytest.fixture(scope="module")
def single_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterHarness]:
    """Run a single node, with copies of its data directory after a crash (`killed`) and a shutdown (`stopped`)."""
    with ClusterHarness(tmp_path_factory.mktemp("alone"), 1) as cluster:
        fill(cluster)
        for name, end in (("killed", cluster.kill), ("stopped", cluster.terminate)):
            end("n1")
            shutil.copytree(cluster.data("n1"), cluster.directory / name, ignore=shutil.ignore_patterns("reserve"))
            cluster.restart("n1")
        yield cluster


@pytest.mark.parametrize(
    ("state", "corrupt", "part"),
    [
        ("killed", lambda directory: None, None),
        ("killed", lambda directory: (directory / "kvstore.db-shm").unlink(), None),
        ("killed", flip_bit(LOG, VALUES["key-07"]), "log"),
        ("killed", lambda directory: os.truncate(directory / LOG, 50_000), "log"),
        ("killed", lambda directory: (directory / DATABASE).unlink(), "file"),
        ("stopped", lambda directory: os.truncate(directory / DATABASE, 20_000), "file"),
        ("stopped", flip_bit(DATABASE, b"SQLite format"), "header"),
        ("stopped", run_sql("UPDATE records SET place = 1 WHERE rowid = 7"), "index"),
        ("stopped", run_sql("DELETE FROM records WHERE rowid = 7"), "row"),
        ("stopped", run_sql("UPDATE facts SET checksum = 1 WHERE name = 'member'"), "facts"),
        ("stopped", run_sql("INSERT INTO state_journal VALUES (99, x'00')"), "journal"),
    ],
)
def test_report_names_the_corrupt_part(
    single_node: ClusterHarness, tmp_path: Path, state: str, corrupt: Corruption, part: str | None
) -> None:
    directory = shutil.copytree(single_node.directory / state, tmp_path / "a ?#% directory")
    corrupt(directory)
    report = check(directory)
    assert next((finding["part"] for finding in report["findings"]), None) == part
    assert ("kvstore restore FILE" in str(report["steps"])) == (part is not None)


def test_path_that_is_not_the_data_directory_of_a_stopped_node_is_rejected(
    single_node: ClusterHarness, tmp_path: Path
) -> None:
    cli = Cli(())
    cli("--file", str(tmp_path / "app.db"), "put", "key", "value")
    for path, message in (
        (single_node.data("n1"), f"process {single_node.pid('n1')}"),
        (single_node.directory, f"kvstore check {single_node.data('n1')}"),
        (tmp_path / "app.db", "embedded"),
        (tmp_path, "not a node's data directory"),
    ):
        result = cli("check", str(path))
        assert (result.code, message in result.err) == (2, True), result.err


@pytest.mark.extended
def test_check_consults_the_other_replicas_and_its_advice_repairs_the_node(
    cluster3: ClusterHarness, single_node: ClusterHarness
) -> None:
    fill(cluster3)
    cluster3.terminate("n3")
    directory = cluster3.data("n3")
    flip_bit(DATABASE, VALUES["key-07"])(directory)
    with closing(Client(cluster3.http_address("n1"))) as client:
        version = until_ok(lambda: client.get("key-07")).version

        report = check(directory)
        assert report["keys"] == [{"key": "key-07", "replicas": {"n1": version, "n2": version}}]
        assert report["remedy"] == "start"
        table = Cli(single_node.endpoints)("check", str(directory), "-o", "table").out.decode()
        assert "another cluster" in table
        assert "key-07  n1: not asked, n2: not asked" in table

        flip_bit(DATABASE, b"key-08")(directory)
        flip_bit("reserve", bytes(4_096))(directory)
        reserve, *_, set_aside, start, _wait = check(directory, cluster3.url("n1"))["steps"]
        assert "reserve" in reserve["command"]
        for step in (reserve, set_aside):
            subprocess.run(["/bin/sh", "-c", step["command"]], check=True)
        assert start["do"].startswith("Start n3")
        cluster3.restart("n3")
        wait_until(lambda: all(len(set(client.replica_versions(key))) == 1 for key in VALUES), "n3 to have every key")
    cluster3.terminate("n3")
    assert check(directory)["state"] == "sound"
    cluster3.restart("n3")
