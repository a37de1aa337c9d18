"""Tests import and export with a corrupt value, with concurrent changes and with a full disk."""

from __future__ import annotations

import errno
import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import kvstore
from kvstore.cli.common.terminal.progress import ProgressDisplay
from kvstore.client.async_client import AsyncClient
from kvstore.tools.errors import ToolFailed
from kvstore.tools.transfer.directory_import import import_files

pytest.importorskip("fcntl", reason="export does not run on Windows")

from kvstore.tools.transfer.directory_export import export_keys
from kvstore.tools.transfer.target_directory import TargetDirectory


async def test_import_overwrites_a_corrupt_value(db: AsyncClient, path: Path, tmp_path: Path) -> None:
    await db.put("a", "1")
    with closing(sqlite3.connect(path)) as connection, connection:
        connection.execute("UPDATE entries SET value = x'39'")
    (tmp_path / "in").mkdir()
    (tmp_path / "in" / "a").write_text("new")
    report = await import_files(tmp_path / "in", db, ProgressDisplay(), "", 1)
    assert report.counts["stored"] == 1
    assert [entry.value async for entry in db.list(values=True)] == [b"new"]


async def test_new_keys_do_not_hide_deleted_keys_in_an_export(
    db: AsyncClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.tools.transfer.spool.MEMORY_BYTES_MAX", 1)
    await db.batch([kvstore.Put(key, "") for key in "bdfh"])
    changes = [kvstore.Delete("b"), kvstore.Delete("h"), *(kvstore.Put(key, "") for key in "aceg")]

    class ChangingClient:
        def pages(self, prefix: str, values: bool = False) -> Any:
            pager = db.pages(prefix, values=values)

            class Pager:
                is_over = False

                async def next_page(self) -> Any:
                    if values:
                        await db.batch(changes)  # type: ignore[arg-type]
                    self.is_over = True
                    return await pager.next_page()

            return Pager()

    client: Any = ChangingClient()
    progress = ProgressDisplay()
    with TargetDirectory(tmp_path / "out") as target:
        report = await export_keys(target, client, progress, "", 2, False)
    assert report.counts == {"written": 2, "unchanged": 0, "gone": 2}
    assert (progress.done, progress.total) == (4, 4)


async def test_export_stops_writing_when_the_disk_is_full(db: AsyncClient, tmp_path: Path) -> None:
    await db.batch([kvstore.Put(key, "") for key in "abcd"])

    class FullDirectory(TargetDirectory):
        def store(self, key: str, stored: Any) -> bool:
            if key == "c":
                raise OSError(errno.ENOSPC, "No space left on device")
            return super().store(key, stored)

    with FullDirectory(tmp_path / "out") as target, pytest.raises(ToolFailed, match="At least 2 of 4 keys"):
        await export_keys(target, db, ProgressDisplay(), "", 2, False)
    assert sorted(file.name for file in (tmp_path / "out").iterdir()) == ["a", "b"]
