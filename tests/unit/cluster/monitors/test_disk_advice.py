"""Tests the message about a full disk."""

import subprocess
from pathlib import Path

import pytest

from kvstore.cluster.monitors.disk_advice import advise, describe_shortage
from kvstore.storage.disk_usage import DiskUsage
from kvstore.storage.sqlite.data_directory import DataDirectory

MIB = 1 << 20


def test_shortage_never_shows_as_much_free_space_as_is_needed() -> None:
    assert "3.9 MiB free, and accepts writes again when 4.0 MiB" in describe_shortage(4 * MIB - 1, 4 * MIB)
    assert "too little for the writes that are waiting" in describe_shortage(MIB, 0)


@pytest.mark.parametrize(
    ("database", "set_aside", "can_delete", "is_log_held", "is_advised"),
    [
        (90, 0, True, False, True),
        (90, 1, True, False, True),
        (90, 0, False, False, False),
        (90, 0, True, True, False),
        (10, 0, True, False, False),
        (60, 30, True, False, False),
    ],
)
def test_deleting_keys_is_advised_only_if_they_fill_the_disk(
    database: int, set_aside: int, can_delete: bool, is_log_held: bool, is_advised: bool
) -> None:
    usage = DiskUsage(database * MIB, {Path("/data/damaged-1"): set_aside * MIB} if set_aside else {})
    advice = advise(usage, 100 * MIB, 2 * MIB, can_delete=can_delete, is_log_held=is_log_held)
    assert ("Delete keys" in advice) == is_advised
    assert ("`rm -r /data/damaged-1`" in advice) == bool(set_aside)


def test_commands_remove_all_corrupt_files_and_nothing_else(tmp_path: Path) -> None:
    data = tmp_path / "it's $HOME"
    (data / "damaged-1").mkdir(parents=True)
    directory = DataDirectory(data)
    for _ in range(5):
        directory.database.write_bytes(bytes(MIB))
        directory.set_aside()
    kept = {"kvstore.db", "lock", "reserve", "notes.damaged-1.txt"}
    for name in (*kept, "reserve.damaged", "damaged-1/kvstore.db"):
        (data / name).write_bytes(bytes(MIB))
    assert "take 7.0 MiB" in directory.disk_usage().describe_set_aside()
    for _ in range(2):  # The first message names only the largest files.
        subprocess.run(["sh", "-c", directory.disk_usage().describe_set_aside().split("`")[1]], check=True)
    assert {path.name for path in data.iterdir()} == kept
