"""`kvstore copy` ends with a target that is like its source, or says that it is not."""

from __future__ import annotations

import itertools
import os
import signal
import sqlite3
import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import pytest

import kvstore
from kvstore import Delete, Put
from kvstore.storage.shared_file.changes import CHANGES_KEPT
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.etcd import EtcdCluster


@pytest.fixture
def cli(tmp_path: Path) -> Cli:
    return Cli([], {"XDG_STATE_HOME": str(tmp_path / "state")})


@pytest.fixture(scope="module")
def etcd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EtcdCluster]:
    with EtcdCluster(tmp_path_factory.mktemp("etcd")) as cluster:
        yield cluster


@pytest.fixture
def files(tmp_path: Path) -> tuple[str, str]:
    return f"file:{tmp_path}/old.db", f"file:{tmp_path}/new.db"


def write(address: str, *operations: Put | Delete) -> None:
    with kvstore.connect(address, timeout=60) as client:
        for first in range(0, len(operations), 1000):
            assert all(isinstance(one, kvstore.Written) for one in client.batch(operations[first : first + 1000]))


def held(address: str, prefix: str = "") -> dict[str, object]:
    """With times to live in hours."""
    with kvstore.connect(address, timeout=60) as client:
        entries = client.list(prefix, values=True)
        return {one.key: (one.value, one.content_type, round((one.expires_in or 0) / 3600)) for one in entries}


@contextmanager
def following(cli: Cli, *words: str) -> Iterator[subprocess.Popen[bytes]]:
    with cli.started("copy", *words, "--follow") as copy:
        try:
            assert any(line.startswith(b"caught up") for line in copy.stderr)
            yield copy
        finally:
            copy.kill()


def finish(copy: subprocess.Popen[bytes]) -> str:
    copy.terminate()
    copy.send_signal(signal.SIGCONT)
    said = copy.communicate(timeout=120)[1].decode()
    assert copy.returncode == 0, said
    return said


def test_keys_go_through_clusters_and_backups_unchanged(
    cli: Cli, files: tuple[str, str], cluster3: ClusterHarness, tmp_path: Path
) -> None:
    (old, new) = files
    nodes = ",".join(cluster3.endpoints)
    odd = [Put("a/é ?%", b"", content_type="text/x"), Put("a/😀", b"\xff", ttl=7200), Put("a/large", bytes(1 << 20))]
    write(old, *odd, Put("b", "outside"), *(Put(f"a/{number}", str(number)) for number in range(1100)))
    first, second, third = (f"{tmp_path}/{name}" for name in ("1.kvb", "2", "3.kvbackup"))
    for way in (
        (old, first),
        (first, nodes),
        (nodes, f"backup:{second}", "--prefix=a/"),
        (second, third),
        (third, new),
    ):
        ended = cli("copy", *way)
        assert ended.code == 0, ended.err
    assert held(new) == held(old, "a/")
    assert cli("copy", old, nodes).json()["written"] == 0
    with ClusterHarness(tmp_path / "lone", 1, replicas=1) as lone:
        assert cli("restore", first, "--endpoints", lone.endpoints[0]).code == 0
        assert held(lone.endpoints[0]) == held(old)


def test_a_resumed_copy_deletes_what_it_brought_and_nothing_else(cli: Cli, files: tuple[str, str]) -> None:
    old, new = files
    write(old, *(Put(key, "1") for key in ("same", "changed", "deleted", "taken over")))
    write(new, Put("own", "1"))
    with following(cli, old, new) as copy:
        copy.kill()
    write(old, Put("changed", "2"), Delete("deleted"), Delete("taken over"))
    write(new, Put("taken over", "2"))
    assert cli("copy", old, new).json().items() >= {"written": 1, "deleted": 1, "kept": 2}.items()
    write(old, Delete("same"))
    assert cli("copy", old, new).code == 0
    assert held(new).keys() == {"same", "changed", "taken over", "own"}
    assert cli("copy", old, new, "--delete").code == 0
    assert held(new) == held(old)


@pytest.fixture
def checkpoint(cli: Cli, files: tuple[str, str], tmp_path: Path) -> Path:
    """The checkpoint file of a killed copy of the key `gone`, which the source has deleted since."""
    write(files[0], Put("gone", "1"))
    with following(cli, *files) as copy:
        copy.kill()
    write(files[0], Delete("gone"), Put("later", "1"))
    (path,) = (tmp_path / "state/kvstore/copies").iterdir()
    return path


@pytest.mark.parametrize("header", [b"", b"KVCOPYCP0000001\n"], ids=["unnumbered", "version 1"])
def test_a_copy_resumes_from_the_checkpoint_of_an_earlier_release(
    cli: Cli, files: tuple[str, str], checkpoint: Path, header: bytes
) -> None:
    gone = bytes.fromhex("c9ac6f6c027f6833")
    assert checkpoint.read_bytes().startswith(b"KVCOPYCP0000001\n" + gone)
    checkpoint.write_bytes(header + gone + b"cut")
    assert cli("copy", *files).code == 0
    assert held(files[1]).keys() == {"later"}


def test_a_newer_checkpoint_is_refused_and_left_alone(cli: Cli, files: tuple[str, str], checkpoint: Path) -> None:
    checkpoint.write_bytes(newer := b"KVCOPYCP0000002\nodd")
    ended = cli("copy", *files)
    assert (ended.code, f"{checkpoint} has format version 2" in ended.err) == (1, True), ended.err
    assert (checkpoint.read_bytes(), held(files[1]).keys()) == (newer, {"gone"})


def test_a_check_names_each_kind_of_difference(cli: Cli, files: tuple[str, str]) -> None:
    old, new = files
    write(old, *(Put(key, b"1") for key in "abcde"))
    write(
        new, Put("b", b"2"), Put("c", b"1", content_type="x/y"), Put("d", b"1", ttl=900), Put("e", b"1"), Put("f", b"")
    )
    before = held(new)
    ended = cli("copy", old, new, "--check")
    assert (ended.code, [*ended.json()["problems"]], held(new)) == (9, [*"abcdf"], before)


def test_slips_are_refused_and_make_no_file(
    cli: Cli, files: tuple[str, str], cluster3: ClusterHarness, tmp_path: Path
) -> None:
    old, new = files
    write(old, Put("a", "1"))
    for words, why in (
        ((f"{tmp_path}/new-typo.db", new), "does not exist"),
        ((old, new, "--check"), "does not exist"),
        ((old, f"{tmp_path}/./old.db"), "are the same"),
        (cluster3.endpoints[:2], "are the same"),
        ((old, f"{tmp_path}/new.kvb", "--follow"), "--follow cannot be used with a backup"),
    ):
        ended = cli("copy", *words)
        assert (ended.code, why in ended.err) == (2, True)
    assert not [*tmp_path.glob("new*")]


def test_a_side_has_its_own_token_and_what_it_refuses_is_named(
    cli: Cli, files: tuple[str, str], tmp_path: Path
) -> None:
    old = files[0]
    token = tmp_path / "token"
    token.write_text(os.urandom(24).hex())
    write(old, Put("fits", "1"), Put("large", bytes(5000)))
    flags = ["--root-token-file", str(token), "--value-bytes-max", "4096"]
    with ClusterHarness(tmp_path / "lone", 1, replicas=1, flags=flags) as lone:
        assert cli("copy", old, *lone.endpoints, "--from-token-file", str(token)).code == 7
        ended = cli("copy", old, *lone.endpoints, "--to-token-file", str(token), KVSTORE_TOKEN="another")
    assert (ended.code, ended.json()["written"]) == (9, 1)
    assert "refuses 'large'" in ended.err


@pytest.mark.parametrize("changes", [300, CHANGES_KEPT + 1])
def test_what_a_follower_has_not_heard_of_arrives(cli: Cli, files: tuple[str, str], changes: int) -> None:
    old, new = files
    write(old, Put("deleted", "1"))
    with following(cli, old, new) as copy:
        with closing(sqlite3.connect(old.removeprefix("file:"), timeout=60)) as file:
            file.execute("BEGIN EXCLUSIVE")  # stopped in the middle of a read, it would keep all writers out
            copy.send_signal(signal.SIGSTOP)
            os.waitpid(copy.pid, os.WUNTRACED)
        write(old, Delete("deleted"), *(Put(str(number % 300), str(number)) for number in range(changes)))
        assert ("comparing every key" in finish(copy)) == (changes > CHANGES_KEPT)
    assert held(new) == held(old)


def test_a_move_away_from_a_full_etcd_ends(cli: Cli, files: tuple[str, str], tmp_path: Path) -> None:
    with EtcdCluster(tmp_path / "etcd", 1, ["--quota-backend-bytes=300000"]) as full:
        with following(cli, full.address, files[1]) as copy:
            with (
                kvstore.connect(full.address, timeout=60) as client,
                suppress(kvstore.DiskFull, kvstore.OutcomeUnknown),
            ):
                for number in itertools.count():
                    client.put(str(number), bytes(100_000))
            assert "comparing every key" in finish(copy)
        assert held(files[1]) == held(full.address) != {}


def test_a_move_to_etcd_and_back_outlasts_a_death_on_each_side(
    cli: Cli, cluster3: ClusterHarness, etcd: EtcdCluster
) -> None:
    ours = ",".join(cluster3.endpoints)
    write(ours, *(Put(f"m/{number}", b"\xff", ttl=7200, content_type="x/y") for number in range(20)))
    with following(cli, ours, etcd.address, "--prefix=m/") as copy:
        cluster3.kill("n1")
        etcd.kill(0)
        with kvstore.connect(ours, timeout=60) as client:
            client.delete("m/0")
        wait_until(lambda: "m/0" not in held(etcd.address), "the deletion follows")
        copy.send_signal(signal.SIGSTOP)
        write(ours, Delete("m/1"), *(Put(f"m/{number}", "there") for number in range(10, 300)))
        finish(copy)
    assert held(etcd.address) == held(ours, "m/")
    with following(cli, etcd.address, ours, "--prefix=m/") as copy:
        copy.send_signal(signal.SIGSTOP)
        write(etcd.address, Delete("m/2"), *(Put(f"m/{number}", "back") for number in range(10, 300)))
        assert "comparing every key" not in finish(copy)
    assert held(etcd.address) == held(ours, "m/")
    cluster3.restart("n1")
