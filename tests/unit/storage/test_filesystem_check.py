"""Tests of recognising the file systems on which a node warns at its start."""

from pathlib import Path

import pytest

from kvstore.storage.filesystem_check import copy_on_write_file_system_of


@pytest.mark.parametrize("kind", ["btrfs", "zfs", "bcachefs", "nilfs2"])
def test_copy_on_write_file_system_is_recognised(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str) -> None:
    mounts = tmp_path / "mountinfo"
    monkeypatch.setattr("kvstore.storage.filesystem_check._MOUNTS", mounts)
    mounts.write_text(f"21 1 8:1 / / rw - {kind} /dev/sda1 rw\n22 21 8:2 / /data rw - ext4 /dev/sdb rw\n")
    assert copy_on_write_file_system_of("/not/yet/created") == kind
    assert copy_on_write_file_system_of("/data/n1") is None
