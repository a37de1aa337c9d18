"""Encrypted backups with `kvstore backup`, `restore` and `copy`."""

import base64
import codecs
from collections.abc import Iterator
from pathlib import Path

import pytest

import kvstore
from kvstore.tools.backup.encryption import create_key_file, read_key_file
from kvstore.tools.backup.file import Backup
from tests.support.cli_runner import Cli, CommandResult
from tests.support.cluster_harness import ClusterHarness, wait_until

OPTION = "--encryption-key-file"


@pytest.fixture(scope="module")
def source(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cli]:
    """Run one node that has a key, and yield a command-line runner for it."""
    with ClusterHarness(tmp_path_factory.mktemp("source"), 1, replicas=1) as cluster:
        cli = Cli(cluster.endpoints)
        assert cli("put", "first", "1").code == 0
        yield cli


def new_key(path: Path) -> str:
    create_key_file(path)
    return str(path)


def assert_rejected(result: CommandResult, words: str, code: int = 2) -> None:
    assert (result.code, words in result.err) == (code, True), result.err


def test_encrypted_chain_is_restored_only_intact_and_with_its_key(source: Cli, tmp_path: Path) -> None:
    key, full, changes = (str(tmp_path / name) for name in ("key", "full", "changes"))
    assert source("backup", "create-key", key).code == 0
    assert Path(key).stat().st_mode & 0o777 == 0o600
    assert_rejected(source("backup", "create-key", key), "File exists")
    assert_rejected(source("backup", full, "--key", key), OPTION)
    assert_rejected(source("backup", full, OPTION, ""), "is empty")
    assert_rejected(source("backup", full, OPTION, __file__), "Invalid encryption key file")
    secret = Path(key).read_text().strip()
    assert_rejected(result := source("backup", full, OPTION, secret), "Cannot read the encryption key file")
    assert secret not in result.err

    assert source("backup", full, OPTION, key).json()["encrypted"] is True
    assert_rejected(source("backup", full), "was not replaced")
    source("put", "second", "2")
    assert_rejected(source("backup", changes, "--since", full), "Missing encryption key")
    assert source("backup", changes, "--since", full, KVSTORE_ENCRYPTION_KEY_FILE=key).json()["keys"] == 1
    assert source("backup", "check", changes, OPTION, key).json()["restorable"] is True

    with ClusterHarness(tmp_path / "target", 1, replicas=1) as cluster, kvstore.connect(cluster.endpoints) as client:
        target = Cli(cluster.endpoints)
        assert_rejected(target("restore", changes, OPTION, new_key(tmp_path / "other")), "Wrong encryption key")
        intact = Path(changes).read_bytes()
        Path(changes).write_bytes(intact[:-1])
        assert_rejected(target("restore", changes, OPTION, key), "truncated", code=9)
        assert client.count("") == 0
        Path(changes).write_bytes(intact)
        assert target("restore", changes, OPTION, key).code == 0
        assert [entry.key for entry in client.list()] == ["first", "second"]


def test_create_key_alone_is_the_name_of_a_backup(source: Cli, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    assert source("backup", "create-key").code == 0
    assert not Backup(tmp_path / "create-key").is_encrypted


@pytest.mark.extended
def test_rotation_keeps_backups_that_have_another_key(source: Cli, tmp_path: Path) -> None:
    directory = tmp_path / "backups"
    old_key, key = new_key(tmp_path / "old"), new_key(tmp_path / "new")
    rotate = ("backup", "--to", str(directory), "--since", str(directory), "--keep", "2")
    unencrypted = Path(source(*rotate).json()["file"])
    old = Path(source(*rotate, OPTION, old_key).json()["file"])
    assert_rejected(source(*rotate), "Missing encryption key")
    assert_rejected(source(*rotate, "--every", "24"), "a number and a unit")
    assert_rejected(source(*rotate, "--every", "1d"), "Missing encryption key")

    results = [source(*rotate, OPTION, key) for _ in range(2)]
    assert [("since" in result.json(), result.json()["removed"]) for result in results] == [
        (False, []),
        (True, [unencrypted.name]),
    ]
    assert old.name in results[-1].err
    with source.started(*rotate, "--every", "50ms", OPTION, key) as schedule:
        try:
            wait_until(lambda: b'"removed": ["' in schedule.stdout.readline(), "an old backup to be removed")
        finally:
            schedule.kill()
    assert old.exists()
    assert all(Backup(path).is_encrypted for path in directory.glob("kvstore-*"))


def test_copy_encrypts_decrypts_and_changes_the_key(source: Cli, tmp_path: Path) -> None:
    key, other = new_key(tmp_path / "key"), new_key(tmp_path / "other")
    first, second, third, plain = (str(tmp_path / f"{number}.kvbackup") for number in range(4))
    store = str(tmp_path / "store.db")
    assert_rejected(source("copy", source.endpoints[0], store, OPTION, key), "only backups can be encrypted")
    for arguments in (
        (source.endpoints[0], first, OPTION, key),
        (first, second, OPTION, key, "--to-encryption-key-file", other),
        (second, store, OPTION, other),
        (store, third, OPTION, key),
        (third, plain, "--from-encryption-key-file", key),
        (plain, first, "--check", "--to-encryption-key-file", key),
    ):
        assert (result := source("copy", *arguments)).code == 0, result.err
    assert [Backup(Path(path)).is_encrypted for path in (first, second, third, plain)] == [True, True, True, False]
    assert_rejected(source("copy", plain, store, OPTION, key), "Not encrypted")


def test_key_file_is_read_as_people_save_it(tmp_path: Path) -> None:
    secret = bytes(range(224, 256))
    path = tmp_path / "key"
    for text in (secret.hex(), secret.hex().upper(), base64.b64encode(secret).decode()):
        for content in (
            text.encode(),
            codecs.BOM_UTF8 + f"{text}\r\n\r\n".encode(),
            f'# backups\n "{text}" \n'.encode(),
            f"{text}\r\n".encode("utf-16"),
            text.encode("utf-16-be"),
        ):
            path.write_bytes(content)
            assert read_key_file(path).secret == secret
    for content in (b"", b"a password", secret, secret.hex()[1:].encode(), f"{secret.hex()}\n".encode() * 2):
        path.write_bytes(content)
        with pytest.raises(ValueError, match="key"):
            read_key_file(path)
