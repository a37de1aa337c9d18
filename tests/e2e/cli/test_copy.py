"""`kvstore copy` makes the target equal to the source, or reports the differences."""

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
from tests.support.tiers import extended


@pytest.fixture
def cli(tmp_path: Path) -> Cli:
    return Cli([], {"XDG_STATE_HOME": str(tmp_path / "state")})


@pytest.fixture
def files(tmp_path: Path) -> tuple[str, str]:
    return f"file:{tmp_path}/old.db", f"file:{tmp_path}/new.db"


def write(address: str, *operations: Put | Delete) -> None:
    with kvstore.connect(address, timeout=60) as client:
        for first in range(0, len(operations), 1000):
            assert all(isinstance(result, kvstore.Written) for result in client.batch(operations[first : first + 1000]))


def contents(address: str, prefix: str = "") -> dict[str, object]:
    """Return the value, the content type and the TTL in hours of each key."""
    with kvstore.connect(address, timeout=60) as client:
        entries = client.list(prefix, values=True)
        return {
            entry.key: (entry.value, entry.content_type, round((entry.expires_in or 0) / 3600)) for entry in entries
        }


@contextmanager
def following(cli: Cli, *arguments: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run `kvstore copy --follow`, and yield the process once it has caught up."""
    with cli.started("copy", *arguments, "--follow") as copy:
        try:
            assert any(line.startswith(b"caught up") for line in copy.stderr)
            yield copy
        finally:
            copy.kill()


def finish(copy: subprocess.Popen[bytes]) -> str:
    """Stop a running or paused `kvstore copy --follow`, assert that it succeeded, and return its stderr."""
    copy.terminate()
    copy.send_signal(signal.SIGCONT)
    stderr = copy.communicate(timeout=120)[1].decode()
    assert copy.returncode == 0, stderr
    return stderr


@pytest.mark.extended
def test_keys_pass_through_files_clusters_and_backups_unchanged(
    cli: Cli, files: tuple[str, str], cluster3: ClusterHarness, tmp_path: Path
) -> None:
    (old, new) = files
    nodes = ",".join(cluster3.endpoints)
    unusual = [
        Put("a/é ?%", b"", content_type="text/x"),
        Put("a/😀", b"\xff", ttl=7200),
        Put("a/large", bytes(1 << 20)),
    ]
    write(old, *unusual, Put("b", "outside"), *(Put(f"a/{number}", str(number)) for number in range(1100)))
    first, second, third = (f"{tmp_path}/{name}" for name in ("1.kvb", "2", "3.kvbackup"))
    for arguments in (
        (old, first),
        (first, nodes),
        (nodes, f"backup:{second}", "--prefix=a/"),
        (second, third),
        (third, new),
    ):
        result = cli("copy", *arguments)
        assert result.code == 0, result.err
    assert contents(new) == contents(old, "a/")
    assert cli("copy", old, nodes).json()["written"] == 0
    with ClusterHarness(tmp_path / "lone", 1, replicas=1) as single_node:
        assert cli("restore", first, "--endpoints", single_node.endpoints[0]).code == 0
        assert contents(single_node.endpoints[0]) == contents(old)


@pytest.mark.extended
def test_resumed_copy_deletes_only_the_keys_that_it_copied(cli: Cli, files: tuple[str, str]) -> None:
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
    assert contents(new).keys() == {"same", "changed", "taken over", "own"}
    assert cli("copy", old, new, "--delete").code == 0
    assert contents(new) == contents(old)


@pytest.fixture
def checkpoint(cli: Cli, files: tuple[str, str], tmp_path: Path) -> Path:
    """The checkpoint file of a killed copy of the key `gone`, which the source has deleted since."""
    write(files[0], Put("gone", "1"))
    with following(cli, *files) as copy:
        copy.kill()
    write(files[0], Delete("gone"), Put("later", "1"))
    (path,) = (tmp_path / "state/kvstore/copies").iterdir()
    return path


@pytest.mark.parametrize("header", [extended(b""), b"KVCOPYCP0000001\n"], ids=["unnumbered", "version 1"])
def test_copy_resumes_from_the_checkpoint_of_an_earlier_release(
    cli: Cli, files: tuple[str, str], checkpoint: Path, header: bytes
) -> None:
    gone = bytes.fromhex("c9ac6f6c027f6833")
    assert checkpoint.read_bytes().startswith(b"KVCOPYCP0000001\n" + gone)
    checkpoint.write_bytes(header + gone + b"cut")
    assert cli("copy", *files).code == 0
    assert contents(files[1]).keys() == {"later"}


def test_newer_checkpoint_is_rejected_and_left_unchanged(cli: Cli, files: tuple[str, str], checkpoint: Path) -> None:
    checkpoint.write_bytes(newer := b"KVCOPYCP0000002\nodd")
    result = cli("copy", *files)
    assert (result.code, f"{checkpoint} has format version 2" in result.err) == (1, True), result.err
    assert (checkpoint.read_bytes(), contents(files[1]).keys()) == (newer, {"gone"})


def test_check_reports_each_kind_of_difference(cli: Cli, files: tuple[str, str]) -> None:
    old, new = files
    write(old, *(Put(key, b"1") for key in "abcde"))
    write(
        new, Put("b", b"2"), Put("c", b"1", content_type="x/y"), Put("d", b"1", ttl=900), Put("e", b"1"), Put("f", b"")
    )
    before = contents(new)
    result = cli("copy", old, new, "--check")
    assert (result.code, [*result.json()["problems"]], contents(new)) == (9, [*"abcdf"], before)


def test_invalid_arguments_are_rejected_and_create_no_file(
    cli: Cli, files: tuple[str, str], cluster3: ClusterHarness, tmp_path: Path
) -> None:
    old, new = files
    write(old, Put("a", "1"))
    for arguments, message in (
        ((f"{tmp_path}/new-typo.db", new), "does not exist"),
        ((old, new, "--check"), "does not exist"),
        ((old, f"{tmp_path}/./old.db"), "are the same"),
        (cluster3.endpoints[:2], "are the same"),
        ((old, new, "--metrics=127.0.0.1:0"), "--metrics needs --follow"),
        ((old, new, "--follow", "--metrics=9701"), "Invalid value for '--metrics'"),
        ((old, f"{tmp_path}/new.kvb", "--follow"), "--follow cannot be used with a backup"),
    ):
        result = cli("copy", *arguments)
        assert (result.code, message in result.err) == (2, True)
    assert not [*tmp_path.glob("new*")]


def test_source_and_target_have_separate_tokens_and_rejected_keys_are_reported(
    cli: Cli, files: tuple[str, str], tmp_path: Path
) -> None:
    old = files[0]
    token = tmp_path / "token"
    token.write_text(os.urandom(24).hex())
    write(old, Put("fits", "1"), Put("large", bytes(5000)))
    flags = ["--root-token-file", str(token), "--value-bytes-max", "4096"]
    with ClusterHarness(tmp_path / "lone", 1, replicas=1, flags=flags) as single_node:
        assert cli("copy", old, *single_node.endpoints, "--from-token-file", str(token)).code == 7
        result = cli("copy", old, *single_node.endpoints, "--to-token-file", str(token), KVSTORE_TOKEN="another")
    assert (result.code, result.json()["written"]) == (9, 1)
    assert "refuses 'large'" in result.err


@pytest.mark.extended
@pytest.mark.parametrize("changes", [300, CHANGES_KEPT + 1])
def test_follow_copies_the_changes_that_it_missed_while_paused(cli: Cli, files: tuple[str, str], changes: int) -> None:
    old, new = files
    write(old, Put("deleted", "1"))
    with following(cli, old, new) as copy:
        with closing(sqlite3.connect(old.removeprefix("file:"), timeout=60)) as file:
            file.execute("BEGIN EXCLUSIVE")  # if the copy were paused inside a read, it would block all writers
            copy.send_signal(signal.SIGSTOP)
            os.waitpid(copy.pid, os.WUNTRACED)
        write(old, Delete("deleted"), *(Put(str(number % 300), str(number)) for number in range(changes)))
        assert ("comparing every key" in finish(copy)) == (changes > CHANGES_KEPT)
    assert contents(new) == contents(old)


@pytest.mark.extended
def test_migration_from_a_full_etcd_finishes(cli: Cli, files: tuple[str, str], tmp_path: Path) -> None:
    with EtcdCluster(tmp_path / "etcd", 1, ["--quota-backend-bytes=300000"]) as full:
        with following(cli, full.address, files[1]) as copy:
            with (
                kvstore.connect(full.address, timeout=60) as client,
                suppress(kvstore.DiskFull, kvstore.OutcomeUnknown),
            ):
                for number in itertools.count():
                    client.put(str(number), bytes(100_000))
            assert "comparing every key" in finish(copy)
        assert contents(files[1]) == contents(full.address) != {}


@pytest.mark.extended
def test_migration_to_etcd_and_back_survives_a_node_failure_on_each_side(
    cli: Cli, cluster3: ClusterHarness, etcd: EtcdCluster
) -> None:
    nodes = ",".join(cluster3.endpoints)
    write(nodes, *(Put(f"m/{number}", b"\xff", ttl=7200, content_type="x/y") for number in range(20)))
    with following(cli, nodes, etcd.address, "--prefix=m/") as copy:
        cluster3.kill("n1")
        etcd.kill(0)
        with kvstore.connect(nodes, timeout=60) as client:
            client.delete("m/0")
        wait_until(lambda: "m/0" not in contents(etcd.address), "the deletion to be copied")
        copy.send_signal(signal.SIGSTOP)
        write(nodes, Delete("m/1"), *(Put(f"m/{number}", "there") for number in range(10, 300)))
        finish(copy)
    assert contents(etcd.address) == contents(nodes, "m/")
    with following(cli, etcd.address, nodes, "--prefix=m/") as copy:
        copy.send_signal(signal.SIGSTOP)
        write(etcd.address, Delete("m/2"), *(Put(f"m/{number}", "back") for number in range(10, 300)))
        assert "comparing every key" not in finish(copy)
    assert contents(etcd.address) == contents(nodes, "m/")
    cluster3.restart("n1")
