"""`kvstore check` on the folders of real nodes: it names the damage, changes nothing, and its advice mends them."""

from __future__ import annotations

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
from tests.support.retrying import until_it_passes

VALUES = {f"key-{number:02}": b"value-%02d" % number * 20 for number in range(30)}
DATABASE = "kvstore.db"
LOG = "kvstore.db-wal"
Harm = Callable[[Path], object]


def fill(cluster: ClusterHarness) -> None:
    with closing(Client(cluster.http_address("n1"))) as client:
        for key, value in VALUES.items():
            until_ok(partial(client.put, key, value, w="all"))


def check(folder: Path, *endpoints: str) -> Any:
    def content() -> dict[Path, bytes]:
        return {file: file.read_bytes() for file in folder.iterdir() if file.is_file()}

    before = content()
    ended = Cli(endpoints)("check", str(folder))
    assert content() == before
    assert ended.out, ended.err
    assert ended.code == (9 if ended.json()["findings"] else 0)
    return ended.json()


def flip(name: str, text: bytes) -> Harm:
    def harm(folder: Path) -> None:
        (folder / name).write_bytes((folder / name).read_bytes().replace(text, bytes([text[0] ^ 1]) + text[1:]))

    return harm


def sql(statement: str) -> Harm:
    def harm(folder: Path) -> None:
        with closing(sqlite3.connect(folder / DATABASE, isolation_level=None)) as connection:
            connection.execute(statement)

    return harm


@pytest.fixture(scope="module")
def alone(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterHarness]:
    """A cluster of one that runs, with copies of its folder as it was when `killed` and when `stopped`."""
    with ClusterHarness(tmp_path_factory.mktemp("alone"), 1) as cluster:
        fill(cluster)
        for name, end in (("killed", cluster.kill), ("stopped", cluster.terminate)):
            end("n1")
            shutil.copytree(cluster.data("n1"), cluster.directory / name, ignore=shutil.ignore_patterns("reserve"))
            cluster.restart("n1")
        yield cluster


@pytest.mark.parametrize(
    ("ended", "harm", "part"),
    [
        ("killed", lambda folder: None, None),
        ("killed", lambda folder: (folder / "kvstore.db-shm").unlink(), None),
        ("killed", flip(LOG, VALUES["key-07"]), "log"),
        ("killed", lambda folder: os.truncate(folder / LOG, 50_000), "log"),
        ("killed", lambda folder: (folder / DATABASE).unlink(), "file"),
        ("stopped", lambda folder: os.truncate(folder / DATABASE, 20_000), "file"),
        ("stopped", flip(DATABASE, b"SQLite format"), "header"),
        ("stopped", sql("UPDATE records SET place = 1 WHERE rowid = 7"), "index"),
        ("stopped", sql("DELETE FROM records WHERE rowid = 7"), "row"),
        ("stopped", sql("UPDATE facts SET checksum = 1 WHERE name = 'member'"), "facts"),
        ("stopped", sql("INSERT INTO state_journal VALUES (99, x'00')"), "journal"),
    ],
)
def test_damage_is_named(alone: ClusterHarness, tmp_path: Path, ended: str, harm: Harm, part: str | None) -> None:
    folder = shutil.copytree(alone.directory / ended, tmp_path / "a ?#% folder")
    harm(folder)
    report = check(folder)
    assert next((one["part"] for one in report["findings"]), None) == part
    assert ("kvstore restore FILE" in str(report["steps"])) == (part is not None)


def test_what_is_no_stopped_nodes_folder_is_refused(alone: ClusterHarness, tmp_path: Path) -> None:
    cli = Cli(())
    cli("--file", str(tmp_path / "app.db"), "put", "key", "value")
    for path, words in (
        (alone.data("n1"), f"process {alone.pid('n1')}"),
        (alone.directory, f"kvstore check {alone.data('n1')}"),
        (tmp_path / "app.db", "embedded"),
        (tmp_path, "not a node's data directory"),
    ):
        ended = cli("check", str(path))
        assert (ended.code, words in ended.err) == (2, True), ended.err


def test_the_others_are_asked_and_the_advice_mends(cluster3: ClusterHarness, alone: ClusterHarness) -> None:
    fill(cluster3)
    cluster3.terminate("n3")
    folder = cluster3.data("n3")
    flip(DATABASE, VALUES["key-07"])(folder)
    with closing(Client(cluster3.http_address("n1"))) as client:
        version = until_ok(lambda: client.get("key-07")).version

        def ask_the_others() -> None:
            report = check(folder)
            assert report["keys"] == [{"key": "key-07", "replicas": {"n1": version, "n2": version}}]
            assert report["remedy"] == "start"
            shown = Cli(alone.endpoints)("check", str(folder), "-o", "table").out.decode()
            assert "another cluster" in shown
            assert "key-07  n1: not asked, n2: not asked" in shown

        until_it_passes(ask_the_others)

        flip(DATABASE, b"key-08")(folder)
        flip("reserve", bytes(4_096))(folder)
        reserve, *_, set_aside, start, _wait = check(folder, cluster3.url("n1"))["steps"]
        assert "reserve" in reserve["command"]
        for step in (reserve, set_aside):
            subprocess.run(["/bin/sh", "-c", step["command"]], check=True)
        assert start["do"].startswith("Start n3")
        cluster3.restart("n3")
        wait_until(lambda: all(len(set(client.replica_versions(key))) == 1 for key in VALUES), "n3 to have every key")
    cluster3.terminate("n3")
    assert check(folder)["state"] == "sound"
    cluster3.restart("n3")
