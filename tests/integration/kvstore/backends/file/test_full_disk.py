"""A file on a full disk, which is a small tmpfs, says when history prevents a delete, and leaves a way out."""

import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

import kvstore
from kvstore import Delete, DiskFull
from tests.support.requirements import cannot_run, require_program

LARGE = bytes(300_000)


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Path]:
    require_program("mount")
    command = ["mount", "-t", "tmpfs", "-o", "size=8m", "kvstore-test", str(tmp_path)]
    if (result := subprocess.run(command, capture_output=True, text=True, check=False)).returncode:
        cannot_run(f"a small disk can't be mounted here: {result.stderr.strip()}")
    yield tmp_path
    subprocess.run(["umount", str(tmp_path)], check=True)


def test_delete_names_the_history_and_its_advice_works(disk: Path) -> None:
    with kvstore.connect(f"file:{disk}/app.db") as client:
        for key in ("maps/a", "maps/b"):
            client.put(key, LARGE)  # The deletion must first copy this value into the history.
        client.set_policy("maps/", keep_versions=20)
        for _ in range(3):
            client.put("maps/c", "small")
        client.put("maps/d", LARGE)
        (disk / "ballast").write_bytes(bytes(shutil.disk_usage(disk).free))
        deletes = [Delete("maps/a"), Delete("maps/b")]
        for delete in (
            lambda: client.delete("maps/a"),
            lambda: client.batch(deletes),
            lambda: client.txn(deletes),
            lambda: client.delete_prefix("maps/"),
        ):
            with pytest.raises(DiskFull, match=r"history needs space.*--erase.*policy remove"):
                delete()
        with pytest.raises(DiskFull, match="no space left"):
            client.put("plain", LARGE)
        assert client.erase_history("maps/d") == 1
        assert client.remove_policy("maps/")
        assert client.delete_prefix("maps/") == 4
        client.put("plain", LARGE)
