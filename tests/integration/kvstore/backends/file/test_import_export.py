"""Tests import and export with a corrupt value, with concurrent changes and with a full disk."""

import errno
import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import kvstore
from kvstore.backends.file import snapshots
from kvstore.backends.file.store import FileStore
from kvstore.cli.common.terminal.progress import ProgressDisplay
from kvstore.client.async_client import AsyncClient
from kvstore.tools.errors import ToolFailed
from kvstore.tools.transfer.directory_import import import_files
from kvstore.tools.transfer.export_source import open_source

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
    db: AsyncClient, path: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.tools.transfer.spool.MEMORY_BYTES_MAX", 1)
    await db.batch([kvstore.Put(key, "") for key in "bdfh"])
    changes = [kvstore.Delete("b"), kvstore.Delete("h"), *(kvstore.Put(key, "") for key in "aceg")]

    class ChangingStore(FileStore):
        async def page(self, prefix: str, after: str | None, limit: int, options: Any) -> Any:
            if options.with_values:
                await db.batch(changes)  # type: ignore[arg-type]
            return await super().page(prefix, after, limit, options)

    progress = ProgressDisplay()
    async with AsyncClient(ChangingStore(str(path))) as client:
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


@pytest.mark.extended
async def test_export_of_several_pages_shows_one_moment_of_a_busy_file(db: AsyncClient, path: Path) -> None:
    filler = {f"app/m{number:02}": bytes(1 << 20) for number in range((snapshots.VALUE_BYTES_MAX >> 20) + 1)}
    for key, value in filler.items():
        await db.put(key, value)
    await db.put_many({"app/a": "100", "app/z": "0", "other": ""})

    class BusyStore(FileStore):
        async def page(self, *arguments: Any) -> Any:
            page = await super().page(*arguments)
            await db.txn([kvstore.Incr("app/a", -1), kvstore.Incr("app/z", 1)])
            return page

    async with (
        AsyncClient(BusyStore(str(path))) as client,
        open_source(client, ProgressDisplay(), "app/", True) as read,
    ):
        values = {f"app/{key}": stored.value async for page in read(True) for key, stored in page}
    assert int(values.pop("app/a")) + int(values.pop("app/z")) == 100
    assert values == filler
